"""Arguments and paths that the locale could not decode reach logs and records as UTF-8."""

import json

from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.printable import printable
from atoll.protocol.wire.peer_records import check_name

UNDECODED = "Zoë".encode().decode("ascii", "surrogateescape")


def test_names_and_messages_are_decoded():
    assert check_name(UNDECODED) == printable(UNDECODED) == "Zoë"


def test_the_event_log_is_utf8(tmp_path):
    log = EventLog(tmp_path / "events")
    log.write("started", folder=UNDECODED, more={"paths": [UNDECODED, "\udcff", "\ud800"]})
    log.close()
    event = json.loads((tmp_path / "events").read_text("utf-8"))
    assert (event["folder"], event["more"]) == ("Zoë", {"paths": ["Zoë", "\ufffd", "?"]})
