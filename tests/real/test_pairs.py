"""Several devices and the relay together with every other feature, on real nodes behind NAT. This needs root."""

import json
import os
import sys
from pathlib import Path

import pytest
from bench.support.network import Unavailable

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.ticket import LATEST, Invitation

from ..pairs import GROUPS, Organiser, cover
from ..simulated.tickets import OWNER
from .harness import Process, place
from .namespaces import Internet

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs namespaces")]
AROUND = {"several GPUs", "relay"}
WHOLE = [("whole model",) if "stages" in group else group for group in GROUPS]
RUNS = [
    *cover([*WHOLE, *((feature,) for feature in sorted(AROUND))], AROUND),
    # With stages, a node's devices hold one stage each instead of sharding the model.
    ("Hugging Face", "int4", "LoRA", "stages", "overlap", "fragments", "tickets", "phases", "checks"),
]
LOOP = """
import os, sys, torch, atoll
from tests.support.api_models import learn
from tests.pairs import BATCH, own_module

address, state, *features = sys.argv[1:]
model = own_module(features)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam([one for one in model.parameters() if one.requires_grad], 0.01)
with atoll.join(address, model, state=state, log="quiet") as run:
    while not run.finished:
        run.step(BATCH, loss=learn(model, optimizer))
"""
TORCHRUN = ("torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1")


def have_trained(nodes, manifest, phase):
    """Return whether both nodes have the same state after a commit of both, in every chain and fragment."""
    reached = []
    for node in nodes:
        logs = [path.read_bytes().split(b"\n")[:-1] for path in node.state.rglob("events.jsonl")]
        events = [event for lines in logs for event in map(json.loads, lines) if event.get("phase", 0) == phase]
        digests = {event["commit"]: event["digest"] for event in events if event["event"] == "digest"}
        commits = [event for event in events if event["event"] == "commit"]
        shared = [event for event in commits if list(event["contributors"].values()) == [1, 1]]
        reached.append({(event.get("stage"), event["fragment"], digests.get(event["id"])) for event in shared})
        assert node.code is None, node.story()
    parts = {(stage, fragment) for stage, fragment, digest in set.intersection(*reached) if digest}
    return len(parts) == len(manifest.chains) * manifest.round.fragments


@pytest.mark.long
@pytest.mark.parametrize("features", RUNS, ids=", ".join)
def test_a_node_with_two_devices_trains_with_another_through_the_relay(features, tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    organiser, path = Organiser(tmp_path), tmp_path / "run.toml"
    assert organiser.create(features, path, inner_steps=10)
    manifest = Manifest.load(path)
    (tmp_path / "loop.py").write_text(LOOP)
    try:
        with Internet(["public", "symmetric", "symmetric"]) as internet, place(tmp_path) as here:
            # The nodes share the organiser's cache, or each would import transformers once more to fill its own.
            environment = here.environment() | {"GLOO_SOCKET_IFNAME": "lo", "ATOLL_CACHE": str(tmp_path / "cache")}
            environment["PYTHONPATH"] = os.pathsep.join([str(tmp_path), str(Path(__file__).parents[2]), *sys.path])
            here.environment = lambda: environment

            def start(host, name, *arguments, module=("atoll",)):
                return Process(here, name, map(str, arguments), network=internet.names[host], module=module)

            def join(host, devices):
                run, name = RunAddress.parse(address), f"node{host}"
                ticket = Invitation.issue(run.run_id, OWNER, run.peer_ids, uses=1, expires=LATEST)
                invitation = RunAddress(run.run_id, run.peers, ticket).with_secret() if has_tickets else address
                if "own module" in features:
                    module = (*TORCHRUN, "-m", "loop") if devices > 1 else ("loop",)
                    return start(host, name, invitation, tmp_path / name, *features, module=module)
                options = "--state", tmp_path / name, "--device", "cpu", "--threads", 1, "--processes", devices
                return start(host, name, "node", invitation, *options, "--data", organiser.text)

            listen = "--listen", f"/ip4/{internet.addresses[0]}/tcp/31337", "--state", tmp_path / "bootstrap"
            bootstrap = start(0, "bootstrap", "bootstrap", "-m", path, *listen, "--relay", "--archive")
            address = bootstrap.wait("the address", lambda: bootstrap.out.read_text().strip())
            has_tickets = "tickets" in features
            nodes = [join(1, 2), join(2, manifest.stages.count)]
            nodes[0].wait("a round of both nodes", lambda: have_trained(nodes, manifest, 0))
            if "own module" not in features and "stages" not in features:
                assert nodes[0].last("trainer")["ranks"] == 2
            if "phases" in features:
                owner = "--key", organiser.key, "--yes", "--wait", 0
                change = start(0, "owner", "run", "set", address, *owner, "outer.lr=0.5")
                assert change.ended(120) == 0, change.story()
                nodes[0].wait("a round in the new phase", lambda: have_trained(nodes, manifest, 1))
    except Unavailable as error:
        pytest.skip(str(error))
