"""What peers must agree on is the same on every Python."""

import re
import subprocess
import sys
import unicodedata

import pytest
from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.printable import AFTER_UNICODE_14, UNPRINTABLE, harmless, is_printable
from atoll.protocol.watch.named_metrics import is_metric_name
from atoll.protocol.wire.address import is_multiaddr
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, encode
from atoll.protocol.wire.peer_records import Record, check_name, open_record, record_bytes, sign_record
from atoll.protocol.wire.transition import Announcement, open_signed, sign_transition

from ....releases.released import TREE
from ....support.unsigned_manifest import unsigned_manifest

SIGNER = Ed25519Signer.from_seed(bytes(range(32)))
RUN = bytes(32)
NAMES = ["reef \U0001fabc", "reef \U0001fae9", "reef \U0001faff"]
"""They have a character of Unicode 15, one of Unicode 16, and one that no supported Python knows."""


@pytest.fixture(scope="module")
def everything():
    return "".join(map(chr, range(sys.maxunicode + 1)))


def record_of(name):
    return Record(RUN, SIGNER.peer_id, 1.0, 2.0, (), "training", GENESIS, name=name)


def name_in(sealed):
    return open_record(sealed, SIGNER, RUN, 1.0, SIGNER.peer_id).name


def test_what_this_python_prints_is_valid_and_what_it_knows_to_be_invisible_is_not(everything):
    assert is_printable("".join(filter(str.isprintable, everything)))
    categories = {unicodedata.category(character) for character in re.sub(f"[{UNPRINTABLE} ]+", "", everything)}
    assert not categories & {"Cc", "Cf", "Co", "Cs", "Zl", "Zp", "Zs"}


def test_the_specification_lists_the_unprintable_characters(everything):
    listing = (TREE / "docs/spec/records.md").read_text("utf-8").partition("of these code points:")[2].partition(",")[0]
    listed = {plane << 16 | last for plane in range(17) for last in (0xFFFE, 0xFFFF)}
    for span in listing.split():
        ends = [int(end, 16) for end in span.split("-")]
        listed.update(range(ends[0], ends[-1] + 1))
    assert set(map(ord, re.findall(f"[{UNPRINTABLE}]", everything))) == listed


def test_without_the_newer_characters_this_python_has_the_tables_of_python_3_11(everything):
    older = re.sub(f"[{AFTER_UNICODE_14}]+", "", "".join(filter(str.isprintable, everything)))
    classes = ["".join(re.findall(pattern, older)) for pattern in (r"\d", r"\w")]
    classes += ["".join(filter(str.isdigit, older)), older.lower()]
    spaces = ["".join(re.findall(r"\s", everything)), str(len(everything.splitlines()))]
    digest = blake3("\0".join([older, *classes, *spaces]).encode()).hexdigest(8)
    assert digest == "9d0ca5bc5ebb43ab", "add this Python's new characters to AFTER_UNICODE_14"


@pytest.mark.parametrize("name", NAMES, ids=ascii)
def test_a_name_may_be_newer_than_python(name):
    body = encode(record_of(name))
    assert name_in(encode((body, SIGNER.sign(record_bytes(body))))) == name
    assert unsigned_manifest(name, parameters=10, theta0="00" * 32).name == name
    assert check_name(name) == harmless(name) == name
    assert is_metric_name(name)


@pytest.mark.parametrize("name", NAMES, ids=ascii)
def test_a_peer_publishes_its_name_whatever_its_python_knows(name):
    assert name_in(sign_record(record_of(f"{name} \U0001fab8 礁"), SIGNER)) == f"{name} \U0001fab8 礁"


def test_an_announcement_may_have_the_digits_of_any_python():
    def opened(version):
        return open_signed(
            sign_transition(Announcement(RUN, 1, "", version), SIGNER), SIGNER, RUN, SIGNER.peer_id
        ).content

    for version in ("", "0.8.0", "٣.\U00011f50", "\U00010d40"):
        assert opened(version).min_version == version
    for version in ("v1", "1..2", "1\n", "1\x9b", "1\u202e"):
        with pytest.raises(PeerMisbehaved):
            opened(version)


def test_an_ipv4_mapped_address_counts_as_ipv6():
    for host in ("ip6/::ffff:0.0.0.0", "ip6/::ffff:224.0.0.1", "ip4/223.255.255.255", "ip4/240.0.0.1"):
        assert is_multiaddr(f"/{host}/tcp/1")
    for host in ("ip6/::", "ip6/ff02::1", "ip4/0.0.0.0", "ip4/224.0.0.0", "ip4/239.255.255.255"):
        assert not is_multiaddr(f"/{host}/tcp/1")


@pytest.mark.slow
def test_importing_hivemind_leaks_no_semaphore_with_the_start_method_of_python_3_14():
    program = """
import multiprocessing, os
multiprocessing.set_start_method("forkserver")
import atoll.protocol.libp2p.transport
os._exit(multiprocessing.get_start_method() != "forkserver")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
