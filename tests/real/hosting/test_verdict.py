"""The guide's fine-tuning with a tiny chat model: its page shows wrong answers, the verdict, and then right answers."""

import json
import re
import shlex
import signal
import sys

import pytest

from tests.support.browser import CHROMIUM, chromium, fetch, open_page
from tests.support.hosting import free_port
from tests.support.tiny_chat import FACTS, write_chat_model, write_conversations

from ...support.slowness import scaled
from ..harness import LEAVE, Process, place
from .owner_commands import atoll

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(CHROMIUM is None or not sys.platform.startswith("linux"), reason="needs chromium and /proc"),
]


@pytest.mark.timeout(900)
def test_the_page_shows_wrong_answers_the_verdict_and_right_answers_after_the_extension(tmp_path, monkeypatch):
    def succeed(words, *more):
        done = atoll(here, *(str(host.state / word) if word == "owner.key" else word for word in words), *more)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def train():
        joining = ["node", served["address"], "--device", "cpu", "--threads", "1", "--state"]
        nodes = [Process(here, name, [*joining, str(tmp_path / name)]) for name in "ab"]
        assert [node.ended(400) for node in nodes] == [0, 0]
        return nodes[0].last("commit")["outer_step"]

    def answers_at(step):
        page.wait_for_selector(f"#answers dt:text-is('At outer step {step}')", timeout=180_000)
        host.wait("the verdict", lambda: f"has finished at outer step {step}." in host.err.read_text())
        page.wait_for_selector(f"#verdict:has-text('at outer step {step}.')")
        page.screenshot(path=tmp_path / f"step-{step}.png", full_page=True)
        assert page.inner_text("#verdict") in host.err.read_text()
        print(page.inner_text("#result"), page.inner_text("#answers"), sep="\n")
        return page.locator("#answers .current").all_inner_texts()

    model, data = write_chat_model(tmp_path / "model"), write_conversations(tmp_path / "corpus")
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text("\n".join(json.dumps({"prompt": key, "reference": text}) for key, text in FACTS.items()))
    rows = [{"question": f"the, {question}", "answer": answer} for question, answer in FACTS.items()]
    (data / "validation.jsonl").write_text("\n".join(map(json.dumps, rows)))
    words = ["host", "--model", str(model), "--data", str(data), "--prompts", str(prompts), "--json"]
    words += ["--gpu", "cpu", "--nodes", "2", "--batch", "2", "--inner-steps", "8", "--overlap", "0", "--epochs", "3"]
    words += ["--set=inner.adamw_lr=7e-3", f"--set=round.silence={scaled(10.0)}"]
    words += ["--observer", "--no-audit", "--state", str(tmp_path / "host")]
    words += ["--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", "127.0.0.1:0"]
    with place(tmp_path) as here:
        host = Process(here, "host", words)
        served = json.loads(host.wait("its address", host.out.read_text, 300))
        host.wait(
            "the first loss", lambda: json.loads(fetch(f"{served['url']}api/curve", served["link"]))["validation"]
        )
        first_end = train()
        with chromium() as browser:
            page, problems = open_page(browser, served["link"])
            assert answers_at(first_end) != list(FACTS.values())
            assert "still falling" in page.inner_text("#verdict")
            assert float(page.inner_text("#drift")) > 0
            assert f"nats per token at outer step {first_end}" in page.inner_text("#verdict")
            assert page.is_visible("#drift-meaning")
            before = page.locator("#answers .first").all_inner_texts()

            extension = shlex.split(page.inner_text("#next-command"))[1:]
            rounds = int(extension[extension.index("--rounds") + 1])
            assert rounds > first_end / 3, "few examples may have more than four epochs"
            for _ in range(4):  # A model that starts from random weights needs more epochs than the verdict advises.
                assert "nodes exited when the run ended" in succeed(extension, "--yes")
                if (answers := answers_at(train())) == list(FACTS.values()):
                    break
                extension[extension.index("--rounds") + 1] = str(first_end)
            assert answers == list(FACTS.values())
            assert page.locator("#answers .first").all_inner_texts() == before != list(FACTS.values())

            succeed(["run", "prompts", served["address"], "--key", "owner.key", "off"])
            page.wait_for_selector("#answers", state="hidden")
            succeed(shlex.split(page.inner_text("#export"))[1:], "-o", str(tmp_path / "exported"))
            assert problems == []
        card = (tmp_path / "exported" / "README.md").read_text()
        assert "alidation loss" in card
        assert "drift_from_base" in card
        laptop = here.environment() | {"ATOLL_CACHE": str(tmp_path / "laptop")}  # It has no index of the data.
        monkeypatch.setattr(here, "environment", lambda: laptop)
        epoch = re.search(r"of (\S+ tokens) each", host.err.read_text())[1]
        assert f"an epoch has {epoch}" in succeed([*extension[:5], "--epochs", "2", "--dry-run"])
        host.signal(signal.SIGTERM)
        assert host.ended(LEAVE) == 0
