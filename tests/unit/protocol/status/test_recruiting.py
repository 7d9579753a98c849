"""What the page tells visitors, and the limits of the texts and metrics that users give it."""

import json
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.protocol.base.errors import UsageError
from atoll.protocol.status import recruiting
from atoll.protocol.status.recruiting import describe_hardware, install_command
from atoll.protocol.status.service import describe_run
from atoll.protocol.watch.about import Recruiting
from atoll.protocol.watch.named_metrics import check_metrics
from tests.simulated.swarm import manifest
from tests.simulated.tickets import with_tickets
from tests.unit.protocol.wire.invitations import ADDRESS

PLAIN = str(ADDRESS)


@pytest.mark.parametrize(
    ("url", "command"),
    [
        ("https://example.org/me/atoll", "uv tool install --python 3.15 git+https://example.org/me/atoll"),
        ("git+https://example.org/atoll.git@v1", "uv tool install --python 3.15 git+https://example.org/atoll.git@v1"),
        (
            "https://example.org/a.tar.gz?x=1&y=$(z)",
            "uv tool install --python 3.15 'https://example.org/a.tar.gz?x=1&y=$(z)'",
        ),
    ],
)
def test_the_install_command(url, command):
    Recruiting(install=url).check()
    assert install_command(url) == command


@pytest.mark.parametrize(
    ("origin", "command"),
    [
        (
            {"url": "https://example.org/a.git", "vcs_info": {"commit_id": "ab"}},
            "uv tool install --python 3.15 git+https://example.org/a.git@ab",
        ),
        ({"url": "https://me:secret@example.org/a.zip"}, None),
        ({"url": "https://example.org/a.zip?token=secret"}, None),
        ({"url": "file:///home/me/atoll"}, None),
    ],
)
def test_the_own_source_is_shown_only_if_it_is_public(origin, command, monkeypatch):
    found = SimpleNamespace(read_text=lambda name: json.dumps(origin))
    monkeypatch.setattr(recruiting.metadata, "distribution", lambda name: found)
    monkeypatch.setattr(recruiting, "_own_source", recruiting._own_source.__wrapped__)
    assert install_command() == command


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"description": "x" * 2001}, "at most 2,000 characters"),
        ({"install": "https://me:secret@example.org/atoll.git"}, "without a user name"),
        ({"install": "/home/me/atoll"}, "http"),
        ({"invitation": PLAIN}, "admits no node"),
        ({"invitation": ADDRESS.with_secret()}, "belongs to another run"),
    ],
)
def test_unusable_options_are_refused(options, words):
    with pytest.raises(UsageError, match=words):
        Recruiting(**options).check(with_tickets(manifest()))


@pytest.mark.parametrize("state", ["valid", "full", "revoked", None])
def test_an_invitation_is_shown_only_while_it_admits(state):
    run = describe_run(with_tickets(manifest()), ADDRESS.with_secret(), invitation=state)
    assert run.join == (f"atoll node {ADDRESS.with_secret()}" if state == "valid" else None)


def test_no_local_path_is_shown_and_texts_cannot_hold_control_codes():
    run = manifest().replace(
        model={"source": "hf", "name": "/home/me/tiny/", "lora_rank": 8}, data={"source": "files", "path": "/home/me/d"}
    )
    shown = describe_run(run, PLAIN, recruiting=Recruiting("a\r\nb\x1b", "me\n@x\udcff"))
    assert "/home" not in str(shown)
    assert shown.about.model.startswith("tiny, LoRA of rank 8")
    assert (shown.about.description, shown.about.contact) == ("a\nb\ufffd", "me @x\ufffd")
    assert (shown.join, describe_run(run, PLAIN, True).join) == (
        f"atoll node {PLAIN} --data PATH",
        f"atoll node {PLAIN}",
    )


def test_a_run_with_an_own_loop_counts_samples_and_is_joined_with_its_script():
    run = manifest().replace(model={"source": "module", "name": "Net"})
    shown = describe_run(run, PLAIN, recruiting=Recruiting(install="https://example.org/a.zip"))
    assert (shown.unit, shown.join) == ("samples", f"atoll node {PLAIN} -- python train.py")
    assert (shown.about.script, shown.about.data) == ("Ask the organiser for it", "Whatever the training script loads")
    assert shown.about.install == shown.about.install_tested == "pip install https://example.org/a.zip"
    assert shown.about.install_archive == "pip install ./atoll.zip"


def test_an_own_loop_says_where_its_script_is_and_what_its_data_is():
    model = {"source": "module", "script": "https://example.org/mnist.py", "data_description": "MNIST\x1b"}
    shown = describe_run(manifest().replace(model=model), PLAIN)
    assert (shown.about.script, shown.about.data) == ("https://example.org/mnist.py", "MNIST\ufffd")
    assert shown.join == f"atoll node {PLAIN} -- python mnist.py"
    assert describe_run(manifest(), PLAIN).about.script is None


def test_the_page_has_the_released_install_command_beside_the_tested_one():
    about = describe_run(manifest(), PLAIN, recruiting=Recruiting(install="https://example.org/a.zip")).about
    assert about.install == "uv tool install --python 3.15 https://example.org/a.zip"
    assert about.install_tested == "uv tool install --python 3.15 'atoll[tested] @ https://example.org/a.zip'"
    assert about.install_archive == "uv tool install --python 3.15 './atoll.zip[tested]'"


def test_metrics_are_finite_numbers_with_short_printable_names():
    assert check_metrics({"a/b,c": np.float32(2), "nan": float("nan"), "huge": 10**400}) == {"a/b,c": 2.0}
    for values in ({"": 1}, {"x" * 65: 1}, {"a\n": 1}, {"a": "1"}, {"a": np.ones(2)}, {str(n): n for n in range(65)}):
        with pytest.raises(UsageError):
            check_metrics(values)


def test_the_ram_without_a_gpu_is_named_only_if_it_is_given():
    assert "2.0 GB of RAM (4.0 GB without a GPU) and" in describe_hardware(1e9, 2e9, 3e9, 4e9)
    assert "without" not in describe_hardware(1e9, 2e9, 3e9)
