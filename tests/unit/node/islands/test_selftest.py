"""The self-test passes on the CPU, and notices a device that computes wrongly."""

import pytest
import torch

from atoll.node.islands.encoding import codecs_torch, selftest
from atoll.node.training.learner import Learner

CPU = torch.device("cpu")


@pytest.mark.slow
def test_the_cpu_passes():
    seen = []
    result = selftest.self_test("cpu", seconds=0, on_check=seen.append)
    assert result.ok, str(result)
    assert tuple(seen) == result.checks
    assert torch.__version__ in str(result).splitlines()[0]
    assert "12 of 12 checks passed" in str(result)


@pytest.mark.long
@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
def test_the_tolerances_admit_half_precision(precision):
    assert precision in selftest._like_the_cpu(CPU, "muon", precision=precision, checkpointing=True, optimizer_bits=8)


@pytest.mark.slow
def test_a_device_whose_weights_do_not_reach_the_host_fails(monkeypatch):
    store = Learner.store
    monkeypatch.setattr(Learner, "store", lambda self: None if self.settings.checkpointing else store(self))
    check = selftest._checked("step", lambda: selftest._like_the_cpu(CPU, "adamw", checkpointing=True))
    assert str(check).startswith("FAILED step: ")
    assert "cosine 0.0000" in check.detail


def test_wrong_bytes_and_errors_are_reported(monkeypatch):
    encode = codecs_torch.encode_rows
    monkeypatch.setattr(codecs_torch, "encode_rows", lambda name, x: encode(name, x + (x.shape[1] == selftest.CHUNK)))
    monkeypatch.setattr(codecs_torch, "defect", lambda *_: "")
    assert "differs from the reference" in selftest._checked("int8", lambda: selftest._encodes(CPU, "int8")).detail
    failed = selftest._checked("sum", lambda: 1 / 0)
    assert (failed.ok, failed.detail) == (False, "ZeroDivisionError: division by zero")
    assert not selftest.SelfTest("", (failed,), 0).ok
