"""A run with a retired merge rule or outer optimizer opens and continues after its upgrade, and no new one starts."""

import asyncio
import re
from pathlib import Path

import numpy as np
import pytest

from atoll.organiser.drafts.stored_drafts import as_current
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.retired_choices import RETIRED_CHOICES
from tests.sim.host import EPOCH
from tests.support.manifests import new_manifest

from ...releases.stored_run import StoredRun
from ...simulated.support.threads import no_threads  # noqa: F401
from .upgrading import new_key, no_daemon_threads  # noqa: F401

SETTINGS = {
    "mix": {"round": {"overlap": 2, "merge": "mix", "mix": 0.3}},
    "overwrite": {"round": {"overlap": 2, "merge": "overwrite"}},
}
MODEL = {"width": 16, "layers": 1, "heads": 2, "kv_heads": 2, "ffn": 32, "context": 16}
each_choice = pytest.mark.parametrize("choice", RETIRED_CHOICES, ids=lambda choice: choice.value)


@pytest.fixture(scope="module")
def today():
    return new_manifest("retired", model=MODEL, inner_steps=5, quorum=2, budget={"rounds": 100})


def stored(today, choice):
    return today.replace(protocol=12, access={"steerable": True}, **SETTINGS[choice.value])


@each_choice
def test_a_new_draft_is_refused_with_the_replacement(today, choice):
    with pytest.raises(ManifestError, match=re.escape(f"is retired; use {choice.advice}")):
        today.replace(**SETTINGS[choice.value])


@each_choice
def test_a_stored_draft_gets_the_replacement_and_says_so(today, choice):
    tables, (note,) = as_current(stored(today, choice).written())
    assert choice.replacement.items() <= Manifest.from_dict(tables).model_dump()[choice.table].items()
    assert f'replaces the retired "{choice.value}"' in note


@pytest.mark.slow
@each_choice
def test_a_stored_run_verifies_exports_and_continues_after_its_upgrade(today, choice, tmp_path, monkeypatch, atoll):
    monkeypatch.chdir(tmp_path)
    owner, server, pinned = new_key(50), Path("server"), Path("run.files")
    pinned.mkdir()
    first = stored(today, choice).sign(owner)

    def started(now):
        run = StoredRun(first, owner, pinned, now)
        run.serve(server, new_key(99))
        for number in range(2):
            run.join(Path(f"node-{number}"), new_key(number))
        return run

    # Today's peers write the history. A merge rule leaves no trace in it, and they still have every outer step.
    with monkeypatch.context() as patch:
        patch.setattr(Phase, "needs_upgrade", False)
        earlier = started(EPOCH)
        earlier.play(lambda: earlier.until("three rounds", lambda: earlier.archived_step() >= 3))
    assert atoll("verify", "server")["ok"]
    atoll("export", "server", "-o", "model")
    assert Path("model/model.safetensors").exists()
    before = read_weights(server)

    run = started(EPOCH + 3600)

    async def main():
        await run.until("the server has the last weights", lambda: run.archived_step() >= before.metadata.outer_step)
        await asyncio.sleep(3 * first.round.silence)
        assert run.islands == []
        step = run.archived_step()
        proposal = await run.steer(lambda steering: steering.upgrade())
        await run.until("a round", lambda: not run.phase.needs_upgrade and run.archived_step() > step)
        return proposal

    proposal = run.play(main)
    assert any(choice.note in line for line in proposal.describe())
    assert choice.replacement.items() <= run.phase.manifest.model_dump()[choice.table].items()
    assert atoll("verify", "server")["ok"]
    assert not np.array_equal(read_weights(server).params, before.params)
