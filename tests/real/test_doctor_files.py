"""``atoll doctor`` asks a real bootstrap peer for the files, and a bootstrap peer warns if it does not share them."""

import asyncio
import contextlib
import hashlib
import json
import os
import re
import shutil
import tempfile
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.hosting.second import copy_run
from atoll.bootstrap.peer.entry import run_bootstrap
from atoll.bootstrap.peer.options import BootstrapOptions, load_run
from atoll.node.islands.device_survey import Survey
from atoll.node.runtime.checks import doctor
from atoll.node.runtime.options import NodeOptions
from atoll.protocol.wire.address import RunAddress
from tests.support.tiny_models import write_model

from ..support.hosting import corpus
from .harness import LOOPBACK
from .network.transports import until

pytestmark = [pytest.mark.real, pytest.mark.slow]
DIGEST = re.compile("[0-9a-f]{64}")
"""The name of a file that the run pins. The others in ``run.files`` stay with the organiser."""


@pytest.mark.long
def test_the_doctor_fails_like_a_node_that_cannot_get_the_files(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(doctor, "survey_devices", lambda _: Survey(build="CPU"))
    monkeypatch.setattr(doctor, "prepare_kernels", lambda state: None)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "organiser"))
    file, data, model = tmp_path / "run.toml", corpus(tmp_path / "corpus"), write_model(tmp_path / "model", "llama")
    options = "--data", data, "--model", str(model), "--lora", "2", "--context", "16", "--admit", "open"
    assert run(["manifest", "new", "-o", str(file), *options]) == 0
    assert run(["manifest", "sign", str(file), "--key", str(tmp_path / "owner.key")]) == 0
    saved = tmp_path / "saved"
    assert run(["data", "show", data, "--save", str(saved)]) == 0
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "volunteer"))
    wrong = shutil.copytree(saved, tmp_path / "wrong")
    next(wrong.iterdir()).write_text(json.dumps({"text": "other words"}))

    @contextlib.asynccontextmanager
    async def served(name, share_data):
        options = BootstrapOptions(load_run(file, tmp_path / name), (LOOPBACK,), share_data=share_data)
        serving = asyncio.create_task(run_bootstrap(options))
        try:
            await until((tmp_path / name / "address").exists, 30)
            yield (tmp_path / name / "address").read_text()
        finally:
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)

    async def examine(address, copy=None):
        options, report = NodeOptions(address, tmp_path / "node", data=copy, listen=(LOOPBACK,)), doctor.Report()
        await doctor.examine(options, Path(tempfile.mkdtemp(dir=tmp_path)), report)
        assert report.exit_code or report.needs is not None
        return report.exit_code

    async def main():
        async with served("keeping", None) as address:
            assert [await examine(address, copy) for copy in (None, saved, wrong)] == [5, 0, 5]
            assert "volunteers cannot get" in capsys.readouterr().err
        async with served("sharing", ()) as address:
            assert (await examine(address), "volunteers cannot get" in capsys.readouterr().err) == (0, False)
            (second := HostFolder(tmp_path / "second")).path.mkdir()
            scratch = Path(tempfile.mkdtemp(dir=tmp_path))
            await copy_run(RunAddress.parse(address), second, scratch, None, lambda manifest: None, print)
            assert set(os.listdir(second.files)) == set(filter(DIGEST.fullmatch, os.listdir(tmp_path / "run.files")))
            weights = hashlib.sha256((model / "model.safetensors").read_bytes()).hexdigest()
            (tmp_path / "run.files" / weights).unlink()
            assert await examine(address) == 4

    asyncio.run(main())
    assert not (tmp_path / "node").exists()
