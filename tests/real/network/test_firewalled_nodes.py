"""Nodes behind NAT: real processes on hosts that refuse all incoming connections."""

import sys
from pathlib import Path

import pytest
from bench.support.network import Network, Unavailable, _run

from ..harness import Process, disagreements, lies_at, place, small_manifest, text_folder

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]

ROUNDS = 6


@pytest.mark.long
def test_three_firewalled_nodes_join_every_round_through_one_reachable_node(tmp_path: Path) -> None:
    manifest = small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 100_000})
    try:
        with Network([1000.0] * 5, 0.0) as network, place(tmp_path) as here:
            (tmp_path / "run.toml").write_text(manifest.to_toml())

            def start(host: int, name: str, *arguments: str) -> Process:
                listen = [] if "--client" in arguments else ["--listen", f"/ip4/{network.addresses[host]}/tcp/0"]
                arguments = (*arguments, *listen, "--state", str(tmp_path / name))
                return Process(here, name, list(arguments), network=network.names[host])

            bootstrap = start(0, "bootstrap", "bootstrap", "--manifest", str(tmp_path / "run.toml"))
            address = bootstrap.wait("the printed address", lambda: bootstrap.out.read_text().strip())
            nodes = []
            for host, name in enumerate(("open", "b", "c", "d"), 1):
                hidden = name != "open"
                if hidden:
                    _run(
                        "ip",
                        "netns",
                        "exec",
                        network.names[host],
                        "iptables",
                        "-A",
                        "INPUT",
                        "-i",
                        "eth0",
                        "-p",
                        "tcp",
                        "--syn",
                        "-j",
                        "DROP",
                    )
                client = ["--client"] if hidden else []
                common = ["--device", "cpu", "--threads", "1", "--log", "quiet", *lies_at(manifest)]
                nodes.append(start(host, name, "node", address, "--name", name, *common, *client))

            def together() -> bool:
                last = [event["contributors"].values() for event in nodes[0].all("commit", averaged=True)[-ROUNDS:]]
                return [sum(share > 0 for share in shares) for shares in last] == [len(nodes)] * ROUNDS

            nodes[0].wait(f"{ROUNDS} commits in a row to which all have contributed", together)
            assert disagreements(nodes) == []
    except Unavailable as error:
        pytest.skip(str(error))
