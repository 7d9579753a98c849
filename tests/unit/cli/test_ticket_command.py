"""``atoll ticket`` and ``manifest new --admit``, as far as they need no network."""

import asyncio
from types import SimpleNamespace

import pytest

from atoll.cli.commands.ticket import _table, parse_duration
from atoll.organiser.tickets import TicketOffice
from atoll.protocol.base.errors import ManifestError, NetworkError, UsageError
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.status.service import describe_run
from atoll.protocol.wire.address import RunAddress
from tests.simulated.swarm import manifest
from tests.simulated.tickets import OWNER, with_tickets
from tests.unit.protocol.wire.invitations import ADDRESS, INVITATION

RUN = with_tickets(manifest())


@pytest.mark.parametrize(
    ("text", "seconds"), [("45s", 45), ("90m", 5400), ("1.5H", 5400), (" 30 days", 2_592_000), ("2 mins", 120)]
)
def test_durations(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "30", "0d", "-1d", "2 months", "2027-01-01", "never", "5ms", "1M"])
def test_an_unclear_duration_is_refused(text):
    with pytest.raises(UsageError, match="such as 90m"):
        parse_duration(text)


def test_tickets_need_rosters_that_fit_a_message():
    with pytest.raises(ManifestError, match="128 at most"):
        manifest(access={"admit": "ticket"}, round={"max_group": 129})


def test_the_web_page_shows_no_address():
    assert describe_run(RUN, ADDRESS.with_secret()).join is None


def admission_of(book, is_up=lambda: True):
    async def exchange(timeout):
        return {"server": True} if is_up() else {}

    def is_full(ticket):
        return len(book.pages[ticket.id].badges) >= ticket.uses

    return SimpleNamespace(book=book, add=book.add, now=lambda: 1000.0, exchange=exchange, is_full=is_full)


def test_the_owner_names_a_ticket_by_id_or_label():
    async def run():
        nonlocal is_down
        first, second, _ = [await office.issue(uses=1, seconds=60, label=label) for label in ("lab", "lab", "")]
        assert RunAddress.parse(first["invitation"]).invitation.ticket.id == first["id"]
        for name, message in [("lab", "fits 2 invitations"), ("", "no invitation has"), ("zzzz", "no invitation has")]:
            with pytest.raises(UsageError, match=message):
                await office.revoke(name)
        assert (await office.revoke(first["id"][:8].upper()))["id"] == first["id"]
        assert (await office.revoke("lab"))["id"] == second["id"]
        assert sorted(line.split()[1] for line in _table(office.rows()).splitlines()[1:]) == 2 * ["revoked"] + ["valid"]
        is_down = True
        with pytest.raises(NetworkError, match="no server confirmed"):
            await office.revoke(first["id"])

    book, is_down = TicketBook(RUN.run_id, RUN.owner), False
    admission = admission_of(book, lambda: not is_down)
    office = TicketOffice(RunAddress(RUN.run_id, ADDRESS.peers), RUN, OWNER, admission, 1.0)
    asyncio.run(run())


def test_a_name_is_listed_and_revokes_its_ticket_unless_it_is_ambiguous_or_shared():
    async def run():
        ids = [(await office.issue(uses=2, seconds=60, label=label))["id"] for label in ("alice", "", "")]
        for ticket, names in zip(ids, (["reef", "twin"], ["alice", ids[0]], ["twin", "kelp"]), strict=True):
            for name in names:
                office.names[peer := f"peer-{len(office.names)}"] = name
                book.pages[ticket].badges.append(SimpleNamespace(claim=SimpleNamespace(peer=peer)))
        assert "reef (peer-0), twin (peer-1)" in _table(office.rows())
        for name in ("twin", "alice"):
            with pytest.raises(UsageError, match="fits 2 invitations"):
                await office.revoke(name)
        with pytest.raises(UsageError, match=f"one of 2 nodes of invitation {ids[2]}"):
            await office.revoke("kelp")
        assert "revoked" not in [row["state"] for row in office.rows()]
        del book.pages[ids[2]].badges[0]
        assert [(await office.revoke(name))["id"] for name in ("kelp", ids[0])] == [ids[2], ids[0]]

    book = TicketBook(RUN.run_id, RUN.owner)
    admission = admission_of(book)
    office = TicketOffice(RunAddress(RUN.run_id, ADDRESS.peers), RUN, OWNER, admission, 1.0)
    asyncio.run(run())


def test_a_speed_is_granted_and_listed_with_a_warning_if_nothing_bounds_it():
    def issue(run):
        book = TicketBook(run.run_id, run.owner)
        admission = admission_of(book)
        office = TicketOffice(RunAddress(run.run_id, ADDRESS.peers), run, OWNER, admission, 1.0)
        return asyncio.run(office.issue(uses=1, seconds=60, label="", speed=3))

    row = issue(RUN.replace(round={"robust": True, "allowance": 1}).sign(OWNER))
    assert RunAddress.parse(row["invitation"]).invitation.ticket.speed == row["speed"] == 3
    assert [line.split()[3] for line in _table([row]).splitlines()] == ["speed", "3"]
    assert "far too long" in row["warnings"][0]
    divided = RUN.replace(round={"robust": True, "allowance": 1, "nodes": 4}, inner={"batch": 1})
    assert issue(divided.sign(OWNER))["warnings"] == []


def test_errors_and_crash_reports_do_not_quote_an_invitation(tmp_path, capsys, monkeypatch):
    from atoll.__main__ import _defect, run

    text, secret = ADDRESS.with_secret(), INVITATION.token()[-40:]
    assert run(["ticket", "list", text, text]) == 2
    monkeypatch.setattr("sys.argv", ["atoll", "node", text])
    _defect(ValueError(text), tmp_path)
    (report,) = tmp_path.glob("crash-*")
    for output in (capsys.readouterr().err, report.read_text()):
        assert "+…@" in output
        assert secret not in output
