"""``atoll verify`` compares a history with the anchor, and with the heads of the run's peers."""

import asyncio

import pytest
from msgspec.structs import replace

from atoll.organiser import verify
from atoll.protocol.archive.reader import ReadOnlyDisk
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.archive.verifier import Verifier
from atoll.protocol.chains.census import read_records
from atoll.protocol.storage.anchor_proofs import Lineage
from atoll.protocol.storage.store import read_head
from atoll.protocol.wire.anchor import Anchor, sign_anchor

from ...sim.signer import FastSigner
from ..steered import SIGNER
from ..support.served_run import ServedRun, simulated_signatures  # noqa: F401


class Writable(ReadOnlyDisk):
    def write(self, name, pieces):
        (self.path / name).write_bytes(b"".join(pieces))


def test_a_folder_is_checked_against_its_anchor(tmp_path):
    run = ServedRun(tmp_path)
    run.play(lambda: run.train(3))
    disk = Writable(tmp_path / "store")
    head = read_head(disk)

    def anchored(head, signer=SIGNER):
        anchor, lineage = Anchor(run.manifest.run_id, 1, head), Lineage(disk, list, print)
        lineage.adopt(anchor, sign_anchor(anchor, signer))
        lineage.save()
        verified = run.verified()
        return verified.exit_code(complete=True), verified.to_json(), verify.render(verified, replay=True)

    assert run.verified().to_json()["anchor"] is None
    code, fields, text = anchored(head)
    assert (code, fields["anchor"]["held"], "this copy agrees" in text) == (0, True, True)
    code, fields, _ = anchored(replace(head, id=b"x" * 32, height=2))
    assert (code, fields["anchor"]["held"], [one["part"] for one in fields["problems"]]) == (9, False, ["anchor"])
    code, fields, text = anchored(replace(head, id=b"x" * 32, height=head.height + 5))
    assert (code, fields["anchor"]["held"], fields["missing"]) == (10, None, [[head.height + 1, head.height + 5]])
    assert "the newest rounds are missing" in text
    code, fields, _ = anchored(head, FastSigner("sim-p0"))
    assert (code, fields["anchor"], "did not sign" in fields["problems"][0]["message"]) == (9, None, True)


def test_the_text_shows_real_tokens(tmp_path):
    run = ServedRun(tmp_path)
    run.play(lambda: run.train(2))
    verified = run.verified()
    verified.manifest = verified.manifest.replace(data={"fill": 0.25})
    text = verify.render(verified, replay=True)
    assert f" {round(verified.report.tokens / 4):,}, of which" in text
    assert all(f" {round(row['tokens'] / 4):,} " in text for row in verified.to_json()["credits"])


@pytest.mark.slow
def test_an_archive_that_lacks_the_newest_commits_is_noticed(tmp_path):
    run = ServedRun(tmp_path)

    async def main():
        await run.train(2)
        await asyncio.sleep(10)
        assert (await run.verify_remotely()).to_json()["later_head"] is None
        run.network.cut(["archive"], ["p0", "p1"])
        await run.train(3)
        await asyncio.sleep(11)
        verified = await run.verify_remotely()
        fields = verified.to_json()
        assert (fields["ok"], fields["later_head"]["confirmed"], verified.exit_code(complete=True)) == (True, True, 10)
        assert fields["missing"] == [[fields["head"]["height"] + 1, fields["later_head"]["height"]]]

    run.play(main)


@pytest.mark.parametrize("is_reachable", [True, False])
def test_a_mere_claim_of_a_later_head_leaves_the_history_complete(tmp_path, is_reachable):
    run = ServedRun(tmp_path)

    async def audit(transport):
        records, _ = await read_records(transport, SIGNER, run.manifest.run_id)
        honest = next(record for record in records if record.peer == "sim-p0")
        head = replace(honest.head, id=b"x" * 32, height=10**6, weight=10**12)
        history = RemoteHistory(transport, run.manifest, run.peer, is_archive=True)
        report = await Verifier(run.manifest, SIGNER, history).run(replay=False)
        claim = replace(honest, head=head, reachable=is_reachable)
        await verify._look_beyond(transport, run.manifest, history, [claim], report)
        assert (report.is_complete, report.later) == (True, (head, "sim-p0", False))

    async def main():
        await run.train(2)
        await run.visit(audit)

    run.play(main)
