"""Checks that an ARM processor computes the same bits as this one. `make test-arm` provides ``ARM_PYTHON``."""

import json
import os
import subprocess
from pathlib import Path

import numpy as np

from atoll.protocol.diloco.selftest import KNOWN, answers

from ..attested_merges import FORMATS, Attested, Chunk, updates
from ..real.harness import LOOPBACK, Process, Swarm, disagreements, lies_at, place, small_manifest, text_folder

PYTHON = os.environ["ARM_PYTHON"]
KERNEL_CACHE = Path(PYTHON).parents[1] / "kernels"
PATIENCE = 3600
"""Seconds for any step. They only catch a hang, because emulated code is many times slower."""
ROUNDS = 3

PRINT_ANSWERS = """
import json, platform, sys
from pathlib import Path
from atoll.protocol.codecs import kernels
from atoll.protocol.diloco.selftest import answers

if sys.argv[1] == "numba":
    kernels.configure(cache_dir=Path(sys.argv[2]))
    kernels.warm_up()
digests = {name: digest.hex() for name, digest in answers().items()}
print(json.dumps([platform.machine(), kernels.backend(), digests]))
"""
CONTRIBUTIONS = updates(8) * np.float32([[-3], [2], [1], [1], [1], [1], [1], [1]])
"""Two of them are clipped, so the coefficients depend on the machine's matrix products."""
CHECK_AND_ATTEST = """
import json, sys
import numpy as np
from tests.attested_merges import Attested, Chunk

values, sent = json.load(sys.stdin)
answers = {}
for kind, frames in sent.items():
    average, *evidence = map(bytes.fromhex, frames)
    chunk = Chunk(kind, np.float32(values))
    own = chunk.attest()
    answers[kind] = chunk.lie_in(Attested(average, evidence)), [part.hex() for part in (own.average, *own.evidence)]
print(json.dumps(answers))
"""


def hexed(attested):
    return [part.hex() for part in (attested.average, *attested.evidence)]


def check_vectors(backend):
    command = [PYTHON, "-c", PRINT_ANSWERS, backend, KERNEL_CACHE]
    machine, used, digests = json.loads(subprocess.check_output(command, timeout=PATIENCE))
    assert (machine, used) == ("aarch64", backend)
    assert {name: digests[name][:16] for name in KNOWN} == KNOWN
    assert digests == {name: digest.hex() for name, digest in answers().items()}


def test_the_numpy_kernels_give_the_test_vectors():
    check_vectors("numpy")


def test_an_arm_node_and_a_native_one_average_their_work_and_hold_the_same_state(tmp_path):
    """The model is so small that both nodes use the numpy kernels."""
    rules = {"quorum": 2, "silence": 60.0, "inner_steps": 4}
    manifest = small_manifest(text_folder(tmp_path / "text"), rounds=10_000, round=rules)
    with place(tmp_path) as here:
        swarm = Swarm(here, manifest)
        words = ["node", swarm.address, "--state", str(tmp_path / "arm"), "--listen", LOOPBACK, *lies_at(manifest)]
        words += ["--device", "cpu", "--threads", "1", "--timeout", str(PATIENCE)]
        arm = Process(here, "arm", words, python=PYTHON)
        arm.wait_for("progress", PATIENCE, state="waiting")
        native = swarm.start("native")

        def shared_rounds(node):
            """Return the rounds with work of both nodes, after which ``node`` has computed the state itself."""
            commits = node.all("commit", averaged=True, took_part=True)
            both = [event for event in commits if all(event["contributors"].get(one.peer) for one in (arm, native))]
            return {event["round"] for event in both} & node.digests().keys()

        arm.wait("shared rounds", lambda: len(shared_rounds(arm) & shared_rounds(native)) >= ROUNDS, PATIENCE)
        assert Path(f"/proc/{arm.trainer()}/exe").resolve().name == "qemu"
        assert disagreements([arm, native]) == []


def test_an_arm_peer_and_a_native_one_accept_each_others_averages():
    """A check compares bytes, which ``int2`` would change at the least difference in rounding."""
    root = Path(__file__).parents[2]
    ours = {kind: Chunk(kind, CONTRIBUTIONS) for kind in FORMATS}
    sent = {kind: hexed(chunk.attest()) for kind, chunk in ours.items()}
    given = json.dumps([CONTRIBUTIONS.tolist(), sent]).encode()
    output = subprocess.check_output([PYTHON, "-c", CHECK_AND_ATTEST], input=given, cwd=root, timeout=PATIENCE)
    for kind, (lie, frames) in json.loads(output).items():
        average, *evidence = map(bytes.fromhex, frames)
        assert lie is None, kind
        assert ours[kind].lie_in(Attested(average, evidence)) is None, kind


def test_the_compiled_kernels_give_the_test_vectors():
    """ARM has a fused multiply-add, which a compiler must not use here."""
    check_vectors("numba")
