"""The judge of the chaos runs finds what is wrong, when something is."""

import asyncio
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from bench.support.network import Unavailable, round_trip
from blake3 import blake3

from atoll.node.runtime.contribution_log import FOLDER
from atoll.protocol.wire.messages import Commit, hash_of

from ..chaos import judge, moments
from ..chaos.__main__ import parse, repeating
from ..chaos.field import Life, Slot, Strike, keep_export
from ..chaos.hosts import Hosts
from ..chaos.schedule import KINDS, NAMED, schedule
from ..sim.signer import FastSigner
from ..simulated.swarm import Swarm, manifest, start_params
from ..soak.payload import late
from ..time_until_round import BUSY


def life(events: list[dict[str, Any]], peer: str, began: float = 0.0, ended: float | None = None) -> Life:
    process: Any = SimpleNamespace(events=events, peer=peer, began=began, state=Path(f"/{peer}"))
    return Life(process, ended)


def slot(name: str, *lives: Life) -> Slot:
    return Slot(name, 1, Path(name), list(lives))


def seal(t: float, number: int, members: str) -> dict[str, Any]:
    return {"t": t, "event": "seal", "round": number, "members": list(members), "bound": 17.0, "roster": str(number)}


def commit(t: float, number: int, members: str, *, without: str = "") -> dict[str, Any]:
    shares = {member: 0.0 if member in without else 1.0 for member in members}
    return {
        "t": t,
        "event": "commit",
        "round": number,
        "members": list(members),
        "id": f"{number:02x}",
        "contributors": shares,
    }


def test_a_schedule_follows_from_its_seed() -> None:
    first, again = (list(schedule(7, 3600, 20, 10)) for _ in range(2))
    assert first == again != list(schedule(8, 3600, 20, 10))
    assert 120 < len(first) < 240
    assert {fault.kind for fault in first} == set(KINDS)
    assert {fault.kind for fault in islice(schedule(7, 3600, 20, 10, ["stop"]), 5)} == {"stop"}
    assert list(schedule(7, 3600, 20, 10, [])) == []
    assert not set(KINDS) & set(NAMED), "a seed's faults stay what they were"
    assert {fault.kind for fault in islice(schedule(7, 3600, 20, 10, NAMED), 5)} == set(NAMED)


def test_the_command_that_repeats_a_run_is_one_whatever_its_arguments_are() -> None:
    given = ["--minutes", "1", "--faults", "", "--keep", "/tmp/a folder"]
    printed = shlex.split(repeating(given))
    assert printed[:3] == ["python", "-m", "tests.chaos"]
    assert parse(printed[3:]) == parse(given)
    assert parse(given).faults == []


@pytest.mark.parametrize(
    ("given", "word"),
    [
        ("--against {}/none.json", "No such file"),
        ("--against {}/list.json", "no result"),
        ("--against {}/bare.json", "with losses"),
        ("--against {}/good.json --baseline 5", "leave one out"),
        ("--json {}/none/result.json", "there is no folder"),
        ("--every 0", "more than 0"),
        ("--core 9999", "invalid choice"),
        ("--faults all,flood", "unknown kinds of fault: flood;"),
    ],
)
def test_files_and_options_are_looked_at_before_a_long_run(
    given: str, word: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    good = {"curve": [[4096, 5.5]], "violations": []}
    for name, content in {"list": [], "bare": good | {"curve": []}, "good": good}.items():
        (tmp_path / f"{name}.json").write_text(json.dumps(content))
    assert parse(["--against", str(tmp_path / "good.json")]).against == good
    with pytest.raises(SystemExit) as ended:
        parse(given.format(tmp_path).split())
    assert ended.value.code == 2
    assert word in capsys.readouterr().err


RULES = manifest(round={"inner_steps": 10, "grace": 0.25}).round
"""Of a second a step: inner steps for 10 s, and 2.5 s of grace."""


def trains(until: float, steps: int) -> list[dict[str, Any]]:
    """What a node says that makes a step a second: it has made so many at 100 s, since its last contribution."""
    return [
        {
            "t": t,
            "event": "progress",
            "state": "training",
            "steps": steps + t - 100,
            "tokens": 40 * (steps + t - 100),
            "contributed": 0,
            "trained": float(t),
        }
        for t in range(100 - steps, int(until) + 1)
    ]


def test_a_commit_that_comes_too_late_is_found() -> None:
    strike = Strike(0, "kill", "n1", 100.0, "b", until=130.0)

    def look(at: float, members: str = "ac", bound: float = 17.0, **known: float) -> list[str]:
        before = [commit(50 + 10 * number, number, "abc") for number in range(1, 5)]
        events = [*before, {**seal(at - 1, 5, members), "bound": bound}, commit(at, 5, members)]
        return judge.waits([slot("n0", life(events, "a")), slot("n1", life([], "b"))], [strike], known, RULES)[0]

    assert look(110) == []
    assert len(look(150)) == 1, "(v + 1)·17 s, and a round of 10 s"
    assert look(170, "abc") != []
    assert look(110, "abc") == [], "it had come back"
    assert look(150, bound=100.0) == []
    assert len(look(150, bound=100.0, **{"5": 17.0})) == 1, "what its roster allows counts, not what its log says"
    assert len(look(150, bound=100.0, **{"4": 17.0})) == 1, "nor more than any roster allowed"


def test_only_the_inner_steps_that_were_due_at_the_fault_are_allowed() -> None:
    """On top of the bound, 17 s here, and of what a busy machine may take. Three inner phases were, whatever had been
    done, so that each of these waits passed."""
    strike = Strike(0, "kill", "n1", 100.0, "b", until=130.0)
    before = [commit(50 + 10 * number, number, "abc") for number in range(1, 5)]

    def look(took: float, *steps: int, more: Sequence[dict[str, Any]] = (), again: float = 100.0) -> list[str]:
        """The next commit of a and c, which had made so many steps at the fault, comes after so many seconds."""
        at = again + took
        slots = [slot("n1", life([], "b"))]
        for name, done in zip("ac", steps, strict=True):
            events = [*before, *trains(at, done), *more, seal(at - 1, 6, "ac"), commit(at, 6, "ac")]
            events = [{**event, "peer": name} for event in sorted(events, key=lambda event: event["t"])]
            slots.append(slot(name, life(events, name)))
        return judge.waits(slots, [strike], {}, RULES)[0]

    grace = 2.5
    assert look(17 + grace + BUSY - 0.1, 10, 10) == []
    assert len(look(17 + grace + BUSY + 0.1, 10, 10)) == 1, "all had been done"
    assert look(17 + 6 + grace + BUSY - 0.1, 9, 4) == []
    assert len(look(17 + 6 + grace + BUSY + 0.1, 9, 4)) == 1, "two are a quorum, and the second lacked six"
    # With the victim a round in flight comes to its end, and the next one has all of its inner steps.
    flight = [seal(99, 5, "abc"), commit(110, 5, "abc")]
    assert look(17 + 10 + grace + BUSY - 0.1, 9, 9, more=flight, again=110) == []
    assert len(look(17 + 10 + grace + BUSY + 0.1, 9, 9, more=flight, again=110)) == 1
    late = [seal(99, 5, "abc"), commit(123, 5, "abc")]
    assert len(look(5, 9, 9, more=late, again=123)) == 1, "nothing was due but that round itself"


def test_a_commit_that_a_node_only_catches_up_with_ends_no_wait() -> None:
    strike = Strike(0, "kill", "n1", 100.0, "b", until=130.0)
    made = [commit(50 + 10 * number, number, "abc") for number in range(1, 5)]
    replayed = [commit(105 + number, number, "ac") for number in range(1, 5)]
    late = [seal(149, 5, "ac"), commit(150, 5, "ac")]
    slots = [slot("n0", life([*made, *late], "a")), slot("n1", life([], "b")), slot("n2", life(replayed, "c"))]
    wrong, found = judge.waits(slots, [strike], {}, RULES)
    assert found["all"]["max"] == 50
    assert len(wrong) == 1


def test_an_export_is_kept_when_its_two_files_belong_together(tmp_path: Path) -> None:
    """Of two nodes on two forks, or of one that is just writing, the files of one step must not be mixed."""
    source, kept = tmp_path / "n0", tmp_path / "kept"
    source.mkdir()
    kept.mkdir()

    def write(step: int, data: bytes, said: bytes) -> Path:
        path = source / f"step-{step:08d}.json"
        path.write_text(json.dumps({"blake3": blake3(said).hexdigest(), "step": step}))
        path.with_suffix(".safetensors").write_bytes(data)
        return path

    keep_export(write(1, b"new", b"old"), kept)
    assert not list(kept.iterdir())
    for _ in range(2):
        keep_export(write(1, b"one", b"one"), kept)
    for path in source.glob("*"):
        path.unlink()
    keep_export(write(1, b"other", b"other"), kept)
    pairs = sorted(kept.glob("*.json"))
    assert len(pairs) == 2
    for path in pairs:
        data = path.with_suffix(".safetensors").read_bytes()
        assert json.loads(path.read_text())["blake3"] == blake3(data).hexdigest()


def test_commits_and_contributions_are_kept_where_the_judge_looks_for_them(tmp_path: Path) -> None:
    for name in ("store/log/1.commit", f"{FOLDER}/1-a.kept"):
        path = tmp_path / "n0" / name
        path.parent.mkdir(parents=True)
        path.write_text(name)
    for _ in range(2):
        moments.keep([Slot("n0", 1, tmp_path / "n0")], tmp_path)
    shutil.rmtree(tmp_path / "n0")
    assert (tmp_path / "commits" / "1.commit").read_text() == "store/log/1.commit"
    assert (tmp_path / FOLDER / "1-a.kept").read_text() == f"{FOLDER}/1-a.kept"


def test_data_of_the_dead_is_found() -> None:
    strike = Strike(0, "kill", "n1", 100.0, "b", until=130.0)
    for sealed, without, count in ((99.0, "", 0), (101.0, "b", 0), (101.0, "", 1), (131.0, "", 0)):
        events = [seal(sealed, 3, "abc"), commit(sealed + 1, 3, "abc", without=without)]
        assert len(judge.dead_contributors([slot("n0", life(events, "a"))], [strike])) == count


def test_who_begins_at_nothing_again_is_found() -> None:
    def digest(number: int, text: str = "d") -> dict[str, Any]:
        return {"t": 1.0, "event": "digest", "round": number, "commit": f"{number:02x}", "digest": text}

    good = slot("n0", life([digest(0), digest(5)], "a"), life([digest(5), digest(6)], "a"))
    bad = slot("n1", life([digest(0), digest(5)], "b"), life([digest(0), digest(6)], "b"))
    assert judge.back_to_nothing([good]) == []
    assert len(judge.back_to_nothing([bad])) == 1
    assert judge.disagreements([*good.lives, *bad.lives], {}) == []
    assert len(judge.disagreements([*good.lives, life([digest(5, "e")], "c")], {})) == 1
    assert len(judge.disagreements(good.lives, {b"\5": "other"})) == 1


def test_the_time_is_divided_without_a_rest() -> None:
    def progress(t: float, state: str, steps: int) -> dict[str, Any]:
        return {"t": t, "event": "progress", "state": state, "steps": steps, "tokens": steps, "contributed": 0}

    first = [progress(t, "training" if t < 40 else "averaging", int(min(t, 40))) for t in range(51)]
    first.append(commit(50.5, 1, "ab"))
    again = life([{"t": 62.0, "event": "state"}, *(progress(70 + t, "training", t) for t in range(31))], "a", 60.0)
    slots = [slot("n0", life(first, "a", 0.0, 50.6), again)]
    slots[0].lives[1].stopped.append((80.0, 85.0))
    spent = judge.account(slots, {"01"}, 0.0, 100.0)
    shares = spent.goodput, spent.averaging, spent.joining, spent.lost, spent.down
    assert shares == pytest.approx((0.40, 0.10, 0.10, 0.25, 0.15), abs=0.011)
    assert spent.goodput + spent.lost + spent.averaging + spent.waiting + spent.joining + spent.down == pytest.approx(1)
    assert judge.account(slots, set(), 0.0, 100.0).goodput == 0, "a commit that is not in the chain counts for nothing"
    # In a round from 40 s on, killed at 50.6 s, trains again at 70 s, is stopped from 80 to 85 s.
    assert spent.pauses == [(40.0, 30.0, {"no sign": 1}), (80.0, 5.0, {"no sign": 1})]
    other = slot("n1", life([progress(t, "waiting", 0) for t in range(101)], "b", 0.0, 101.0))
    assert judge.account([*slots, other], {"01"}, 0.0, 100.0).pauses[0] == (40.0, 30.0, {"waiting": 1, "no sign": 1})
    assert spent.uptime == pytest.approx(0.65)


def test_what_is_averaged_later_counts_too() -> None:
    """By a commit after the end; and by the process that went on with what the dead one had saved."""

    def progress(t: float, steps: int) -> dict[str, Any]:
        return {"t": t, "event": "progress", "state": "training", "steps": steps, "tokens": steps, "contributed": 0}

    def account(steps: int, *more: dict[str, Any]) -> float:
        dead = life([progress(t, t) for t in range(41)], "a", 0.0, 40.0)
        events = [{"t": 50.0, "event": "restored"}, *(progress(50 + t, steps + t) for t in range(51))]
        again = life([*events, *more], "a", 50.0, 120.0)
        return judge.account([slot("n0", dead, again)], {"01"}, 0.0, 100.0).goodput

    late = commit(110.0, 1, "ab")
    assert account(30) == 0
    assert account(30, progress(105.0, 85), late) == pytest.approx(0.30 + 0.50, abs=0.011), "of 40 steps 30 were saved"
    assert account(0, progress(105.0, 55), late) == pytest.approx(0.50, abs=0.011)


def test_with_overlap_a_commit_brings_what_was_trained_before_its_seal() -> None:
    def progress(t: int) -> dict[str, Any]:
        state = "averaging" if 40 <= t < 60 else "training"
        return {"t": float(t), "event": "progress", "state": state, "steps": t, "tokens": t, "contributed": 0}

    events = [progress(t) for t in range(101)]
    events = [*events[:41], seal(40.5, 1, "ab"), *events[41:61], commit(60.5, 1, "ab"), *events[61:]]
    slots = [slot("n0", life(events, "a", 0.0, 100.0))]
    spent = judge.account(slots, {"01"}, 0.0, 100.0, overlap=True)
    assert (spent.goodput, spent.lost, spent.averaging) == pytest.approx((0.40, 0.60, 0.0), abs=0.011)
    events += [seal(100.1, 2, "ab"), commit(100.2, 2, "ab")]
    slots = [slot("n0", life(events, "a", 0.0, 100.3))]
    spent = judge.account(slots, {"01", "02"}, 0.0, 100.3, overlap=True)
    assert spent.goodput == pytest.approx(1, abs=0.011), "the rest, once"


def restarted(commit: Commit) -> Commit:
    """The same, with other nonces."""
    seal = commit.body.roster
    members = [msgspec.structs.replace(member, nonce=bytes(len(member.nonce))) for member in seal.members]
    body = msgspec.structs.replace(commit.body, roster=msgspec.structs.replace(seal, members=members))
    return msgspec.structs.replace(commit, body=body)


def finished() -> Swarm:
    """Two peers that have made four outer steps."""
    swarm = Swarm(manifest(budget={"rounds": 4}))
    for name in ("p0", "p1"):
        swarm.add(name)

    async def main() -> None:
        while not all(swarm.life(name).done for name in ("p0", "p1")):  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    return swarm


def test_a_replay_finds_every_change() -> None:
    swarm = finished()
    peer = swarm.life("p0").peer
    commits = swarm.chain(peer.head.id)
    ids = [commit.body.parent for commit in commits[1:]] + [peer.head.id]
    chunks = [peer.store.chunks(commit_id) for commit_id in ids]
    signer = FastSigner("judge")

    def replay(chunks: list[list[bytes]], commits: Any = commits) -> list[str]:
        return judge.replay(swarm.manifest, judge.Chain(ids, commits, chunks), start_params(), signer)[0]

    assert replay(chunks) == []
    assert judge.samples(swarm.manifest, judge.Chain(ids, commits, chunks), 10)[0] == []
    assert judge.samples(swarm.manifest, judge.Chain(ids, commits, chunks), 5)[0] != [], "twice as many samples"
    changed = [list(row) for row in chunks]
    changed[2][0] = changed[2][0][:-1] + bytes([changed[2][0][-1] ^ 1])
    assert len(replay(changed)) == 1
    assert len(replay(chunks, [*commits[:-1], commits[-2]])) == 1
    # A node that starts again goes on with the lease of the process before it, and with no more.
    again = [*commits[:2], *(restarted(commit) for commit in commits[2:])]
    assert judge.samples(swarm.manifest, judge.Chain(ids, again, chunks), 10)[0] == []
    assert judge.samples(swarm.manifest, judge.Chain(ids, [*again, again[-1]], chunks), 10)[0] != []
    doubled = [*commits, commits[-1]]
    assert judge.samples(swarm.manifest, judge.Chain(ids, doubled, chunks), 10)[0] != []


def ledger(
    swarm: Swarm, *changes: tuple[int, Any], events: dict[str, list[dict[str, Any]]] | None = None, restart: int = 0
) -> list[str]:
    """What the ledger says of the chain of a swarm, with some of its commits changed; ``restart``: p0 began a new
    process after so many of them. events: of p0's processes, by name; ``at``: between
    the seal and the commit of which round."""
    commits = swarm.chain(swarm.best_head().id)
    nonce = bytes(16)

    def again(commit: Commit) -> Commit:
        members = [
            msgspec.structs.replace(member, nonce=nonce) if member.peer == "sim-p0" else member
            for member in commit.body.roster.members
        ]
        return edited(commit, members=members)

    if restart:
        commits = [*commits[:restart], *(again(commit) for commit in commits[restart:])]
    for index, change in changes:
        commits[index] = change(commits[index])
    parts = (commits[:restart], commits[restart:]) if restart else (commits,)
    lives = []
    for number, part in enumerate(parts):
        told, more = list[dict[str, Any]](), (events or {}).get(f"p0-{number}", [])
        for index, commit in enumerate(part):
            told.append({"event": "seal", "roster": hash_of(commit.body.roster).hex()})
            told += [event for event in more if event.get("at", 0) == index]
            told.append({"event": "commit", "id": hash_of(commit.body).hex()})
        lives.append(life(told, "sim-p0"))
        lives[-1].process.name = f"p0-{number}"
    chain = judge.Chain([b""] * len(commits), commits, [[]] * len(commits))
    # Tokens along the chain do not follow any more where weights were changed; that is another test's.
    said = judge.samples(swarm.manifest, chain, 10, [slot("p0", *lives)])[0]
    return [what for what in said if "the chain says" not in what]


def edited(commit: Commit, **seal: Any) -> Commit:
    body = commit.body
    body = msgspec.structs.replace(body, roster=msgspec.structs.replace(body.roster, **seal))
    return msgspec.structs.replace(commit, body=body)


def test_a_process_that_brings_what_its_forerunner_was_leased_must_have_saved_it() -> None:
    swarm = finished()
    assert ledger(swarm) == []
    assert ledger(swarm, restart=3, events={"p0-1": [{"event": "restored"}]}) == []
    assert "had brought" in ledger(swarm, restart=3)[0], "it began with nothing"


def widen(count: int) -> Any:
    """p0 is leased more than it needs, as if it had dropped what it held."""

    def change(commit: Commit) -> Commit:
        leases = [
            msgspec.structs.replace(lease, span=msgspec.structs.replace(lease.span, count=lease.span.count + count))
            if commit.body.roster.members[lease.member].peer == "sim-p0"
            else lease
            for lease in commit.body.leases
        ]
        return msgspec.structs.replace(commit, body=msgspec.structs.replace(commit.body, leases=leases))

    return change


def test_leases_that_are_lost_are_found() -> None:
    swarm = finished()

    def lost(counts: dict[int, int], *events: dict[str, Any], restart: int = 0) -> list[str]:
        told = {"p0-0": list(events), "p0-1": [{"event": "restored"}]}
        said = ledger(swarm, *((at, widen(count)) for at, count in counts.items()), events=told, restart=restart)
        return [what for what in said if "overlap" not in what]

    def died(samples: int) -> dict[str, Any]:
        return {"event": "ended", "lost_units": samples, "at": 2}

    assert lost({}) == []
    (said,) = lost({2: 40})
    assert said == "p0-0 had 200 samples to lose at its death or change of head, where one lease is 160"
    assert lost({2: 160}, died(160)) == [], "the end of a trainer costs what its node said …"
    assert "p0-0 had 316 samples" in lost({2: 160}, died(4))[0], "… and not another lease"
    # Each change of head is held against one lease, and so is the death after it.
    left: dict[str, Any] = {"event": "resync", "at": 2}
    assert lost({1: 80, 2: 80}, left) == []
    assert len(lost({1: 80, 2: 80})) == 1
    for counts in ({1: 240, 2: 80}, {1: 80, 2: 240}):
        (said,) = lost(counts, left)
        assert int(said.removeprefix("p0-0 had ").split()[0]) == pytest.approx(320, abs=8)  # It varies with the run id.
    # So is that of a process which went on from what another had saved: that one's death excuses nothing.
    assert lost({}, restart=2) == []
    (said,) = lost({3: 160}, restart=2)
    assert said.startswith("p0-1 had 320 samples")


@pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid() != 0, reason="network namespaces need root")
def test_hosts_are_built_hurt_mended_and_gone() -> None:
    try:
        with Hosts(2) as hosts:
            names = list(hosts.names)
            hosts.cut(0)
            hosts.mute(1, hears=True)
            hosts.slow(1, 5.0)
            for host in range(2):
                hosts.mend(host)
            assert reaches(hosts)
            assert all(Path("/run/netns", name).exists() for name in names)
    except Unavailable as error:
        pytest.skip(f"no network namespaces here: {error}")
    assert not any(Path("/run/netns", name).exists() for name in names)


LISTEN = """
import socket, sys
with socket.create_server((sys.argv[1], 0)) as server:
    print(server.getsockname()[1], flush=True)
    server.settimeout(10)
    for _ in range(5):
        server.accept()[0].close()
"""


def reaches(hosts: Hosts) -> bool:
    """Whether host 0 can connect to host 1."""
    within = ["ip", "netns", "exec"]
    command = [*within, hosts.names[1], sys.executable, "-c", LISTEN, hosts.addresses[1]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        port = int(server.stdout.readline())
        return round_trip(hosts, 0, f"/ip4/{hosts.addresses[1]}/tcp/{port}") < 5


def test_heartbeats_that_are_late_or_missing_beside_a_payload() -> None:
    delays = [0.1] * 97
    assert late("a", 100, delays, 5.0) == []
    assert late("a", 101, delays, 5.0) == ["4 of 101 heartbeats of a did not arrive"]
    assert late("a", 98, [*delays, 5.1], 5.0) == ["a heartbeat of a took 5.1 s"]
    assert late("a", 100, [], 5.0) == ["100 of 100 heartbeats of a did not arrive"]
