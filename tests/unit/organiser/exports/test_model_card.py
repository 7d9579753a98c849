"""A model card is fit to publish: it has results, its data in words, and the licences of what the export contains."""

import json
import shutil
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import yaml
from huggingface_hub import ModelCard

from atoll.__main__ import run
from atoll.bootstrap.monitor.history import History
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.export import EarlierData, Provenance, save
from atoll.node.runtime.contributors import audited
from atoll.node.runtime.data_history import with_data_history
from atoll.organiser.drafts.model_pins import pin_model
from atoll.organiser.exports.licenses import Terms, own_terms, write_terms
from atoll.organiser.exports.model_card import _commits, _contributors, _license_header
from atoll.organiser.exports.model_export import export_model
from atoll.organiser.exports.state_folders import known_results
from atoll.protocol.archive.restore_points import Segment
from atoll.protocol.archive.stated_license import StatedLicense
from atoll.protocol.audit.records import TrackRecord
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.stored import HISTORY_FILE
from tests.unit.bootstrap.monitor.audit_books import named
from tests.unit.node.data.inputs import put
from tests.unit.node.models.hf_models import checkpoint, pinned
from tests.unit.node.models.model_hub import NAME, hub, move_to  # noqa: F401

TERMS = {
    "README.md": "---\nlicense: other\nlicense_name: reef-1.0\n---\n# Reef\n",
    "LICENSE.txt": "Use it on reefs only.\n",
    "NOTICE": "Made by the reef.\n",
}


def exported(config, folder, license=None, **provenance):
    export_model(checkpoint(config, spec_of(config).initial(), **provenance), folder, license=license)
    return ModelCard.load(folder / "README.md")


@pytest.mark.slow
def test_the_card_names_each_data_with_its_outer_steps_and_no_local_path(tmp_path):
    earlier = [EarlierData({"source": "hub", "path": "hf://org/web"}, 1), EarlierData({"path": "/home/me/books"}, 2)]
    card = exported(pinned(), tmp_path / "out", data={"source": "files", "path": "chats"}, earlier_data=earlier)
    assert card.data.datasets == ["org/web"]
    for step, origin in enumerate(("Hub data set `org/web`", "organiser's `books`", "organiser's `chats`"), 1):
        assert f"### Outer step {step}\n\nThe model was trained on the {origin}." in card.text
    assert "/home" not in (tmp_path / "out/atoll.json").read_text()


def test_a_later_phase_can_withdraw_the_system_prompt_of_the_same_data():
    data = {"source": "files", "path": "chats", "system_prompt": "Secret"}
    base = Mock(head=Mock(outer_step=3))
    chains = [
        Segment(Mock(generation=14, data=data, inner={}, start=Mock(head=Mock(outer_step=0))), base),
        Segment(Mock(generation=14, data=data | {"system_prompt": ""}, start=base), base),
        Segment(Mock(generation=14, data=data | {"path": "other", "system_prompt": "Other"}, start=base), None),
    ]
    with patch("atoll.node.runtime.data_history.segments", return_value=chains):
        assert with_data_history(Provenance(), Mock(), 2).data == data | {"system_prompt": ""}


@pytest.mark.parametrize(
    ("is_upgrade", "path", "earlier"), [(True, "chats", 0), (True, "other", 1), (False, "chats", 1)]
)
def test_data_that_an_upgrade_has_pinned_again_is_named_once(is_upgrade, path, earlier):
    start, base = (Mock(head=Mock(outer_step=step)) for step in (0, 3))
    old, new = {"path": "chats", "files": "a"}, {"path": path, "files": "b", "packing": "best-fit"}
    chains = [
        Segment(Mock(data=old, start=start, generation=13 if is_upgrade else 14), base),
        Segment(Mock(data=new, inner={}, start=base, generation=14), None),
    ]
    with patch("atoll.node.runtime.data_history.segments", return_value=chains):
        assert len(with_data_history(Provenance(), Mock(), 5).earlier_data) == earlier


def test_members_that_failed_audits_keep_only_their_checked_credit_until_they_are_pardoned():
    names = {"a": "honest", "b": "faulty", "c": "cheat", "d": "uncounted cheat"}
    counted = Provenance(contributors=names, credits={"a": 300, "b": 500, "c": 8000})
    records = {"a": TrackRecord("a", 1, 50), "b": named("b", checked_tokens=100), "c": named("c"), "d": named("d")}
    provenance = audited(counted, records)
    table, notes, others = _contributors(asdict(provenance) | {"model": {}, "tokens": 8800})
    assert table[2:] == ["| `honest` | `a` | 300 | 75.0% |", "| `faulty` | `b` | 100 | 25.0% |"]
    assert "3 nodes that audits have not found (8,400 tokens) is not credited" in notes[0]
    assert others == []
    assert audited(provenance, records) == audited(provenance, {}) == provenance
    assert audited(provenance, {peer: TrackRecord(peer) for peer in names}) == counted


def test_results_come_from_a_history_or_else_from_an_observers_log(tmp_path):
    history = History(tmp_path / HISTORY_FILE, "run")
    for step, loss in enumerate([3.0, 2.0, 1.0, 0.5]):
        history.set_loss(True, step, loss)
        history.set_loss(False, step, 9.0)
    history.curves.set("metrics/piqa/acc", 2, 0.6)
    history.flush()
    assert known_results([tmp_path], 0, 2) == {"loss/validation": [(0, 3.0), (2, 1.0)], "metrics/piqa/acc": [(2, 0.6)]}
    history.close()
    (tmp_path / HISTORY_FILE).write_bytes(b"damaged" * 100)
    events = [
        *({"event": "evaluation", "outer_step": step, "val_loss": 3.0 - step / 2} for step in range(4)),
        {"event": "phase", "outer_step": 1},
        {"event": "evaluation", "outer_step": 2, "val_loss": None},
    ]
    put(tmp_path, {"observer/events.jsonl": "".join(json.dumps(event | {"time": 1}) + "\n" for event in events)})
    assert known_results([tmp_path], 0, 9) == {"loss/validation": [(0, 3.0), (1, 2.5)]}


@pytest.mark.slow
def test_the_card_has_results_and_the_data_in_words(tmp_path):
    data = {"source": "hub", "path": "hf://org/chats", "packing": "best-fit", "reader": 4, "examples": True}
    results = {"loss/validation": [(0, 3.13), (3, 0.3)], "metrics/<b>|acc": [(3, 0.5)]}
    card = exported(pinned(), tmp_path / "out", data=data, results=results)
    assert "| Validation loss | 3.13 (outer step 0) | 0.3 (outer step 3) |" in card.text
    assert "| `<b>/acc` |  | 0.5 (outer step 3) |" in card.text
    assert "trained on the Hub data set `org/chats`" in card.text
    assert "only the answers were trained" in card.text
    assert not [word for word in ("best-fit", "reader") if word in card.text]
    assert (card.data.datasets, card.data.license) == (["org/chats"], None)
    assert "records no licence from the organiser" in card.text


@pytest.mark.slow
def test_the_terms_of_a_hub_base_are_carried_and_a_failure_is_named(hub, tmp_path, capsys):  # noqa: F811
    hub.files |= {name: text.encode() for name, text in TERMS.items()}
    config = pinned(NAME, lora_rank=2)
    hub.is_gated = True
    assert "a licence that could not be read" in exported(config, tmp_path / "gated").text
    assert f"lacks the licence of {NAME}" in capsys.readouterr().err
    hub.is_gated = False
    card = exported(config, tmp_path / "a")
    assert (card.data.license, card.data.license_name) == ("other", "reef-1.0")
    assert card.data.license_link == f"https://huggingface.co/{NAME}"
    assert [(tmp_path / "a" / name).read_text() for name in ("LICENSE.txt", "NOTICE")] == list(TERMS.values())[1:]
    hub.is_gated = True  # The terms of a commit are asked for only once.
    card = exported(config, tmp_path / "b", own_terms("Apache 2.0"))
    assert card.data.license == "apache-2.0"
    assert "Apache License" in (tmp_path / "b/LICENSE").read_text()
    assert (tmp_path / "b/LICENSE-base.txt").read_text() == TERMS["LICENSE.txt"]


@pytest.mark.slow
@pytest.mark.parametrize(("option", "notice"), [("--model", "NOTICE"), ("--tokenizer", "NOTICE-tokenizer")])
def test_the_terms_of_a_folder_are_pinned_and_not_read_from_its_path(llama, tmp_path, monkeypatch, option, notice):
    monkeypatch.chdir(tmp_path)
    base = put(shutil.copytree(llama, tmp_path / "base"), TERMS)
    assert run(["manifest", "new", option, "base", "--context", "16", "--rounds", "2"]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    config = read_model_table(Manifest.load(tmp_path / "run.toml").model)
    assert (tmp_path / "run.files" / config.license_hash).exists()
    put(base, {"NOTICE": "changed"})
    card = exported(config, tmp_path / "out")
    assert (tmp_path / "out" / notice).read_text() == TERMS["NOTICE"]
    assert "`base`, which is under the licence `reef-1.0`" in card.text
    assert card.data.license == ("other" if option == "--model" else None)


@pytest.mark.slow
def test_the_tokenizer_of_a_preset_brings_its_licence(llama, tmp_path):
    folder = shutil.copytree(llama, tmp_path / "HuggingFaceTB--SmolLM2-135M")
    config = read_model_table(pin_model({"tokenizer": str(folder), "context": 16}))
    found = checkpoint(config, spec_of(config).initial())
    save(tmp_path / "weights", found.params, found.metadata)
    put(tmp_path, {"terms.txt": "Mine, ©.".encode("utf-16")})
    words = ["export", str(tmp_path / "weights"), "-o", str(tmp_path / "out"), "--license", str(tmp_path / "terms.txt")]
    assert run(words) == 0
    assert (tmp_path / "out/LICENSE").read_text("utf-8") == "Mine, ©."
    assert "Apache License" in (tmp_path / "out/LICENSE-tokenizer").read_text()
    assert ModelCard.load(tmp_path / "out/README.md").data.license_link == "LICENSE"


@pytest.mark.parametrize("given", ["LICENSE", "missing/terms", "terms.txt", "mit\nbase_model: x:", ""])
def test_a_licence_that_is_no_name_and_no_file_is_refused(tmp_path, monkeypatch, given):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match="--license takes a name"):
        own_terms(given)


@pytest.mark.parametrize("content", [b" \n", b"%PDF-1.4", b"a" * 300_000], ids=["empty", "pdf", "long"])
def test_a_licence_file_without_usable_text_is_refused(tmp_path, content):
    with pytest.raises(UsageError, match="as a text file"):
        own_terms(str(put(tmp_path, {"terms": content}) / "terms"))


@pytest.mark.parametrize(
    ("stated", "files", "expected"),
    [
        ("mit", ["LICENSE"], ["mit"]),
        ("proprietary", [], ["other", "proprietary"]),
        ("gpl-3.0+", ["COPYING", "LICENSE.md"], ["other", "gpl-3.0-plus", "LICENSE.md"]),
        ("1.0", ["NOTICE"], ["other", "1.0"]),
        (None, ["LICENSE"], ["other", "custom", "LICENSE"]),
        (None, ["NOTICE"], []),
    ],
)
def test_the_header_follows_the_hubs_rules_whatever_the_base_states(tmp_path, stated, files, expected):
    licenses = write_terms([Terms("base", "reef", stated, texts={name: name for name in files})], tmp_path)
    header = yaml.safe_load("\n".join(_license_header({"licenses": licenses}))) or {}
    assert header == dict(zip(("license", "license_name", "license_link"), expected, strict=False))


def test_the_apache_text_needs_no_package_metadata(tmp_path, monkeypatch):
    monkeypatch.setattr("importlib.metadata.Distribution.discover", lambda **query: iter(()))
    write_terms([own_terms("apache-2.0")], tmp_path)
    assert (tmp_path / "LICENSE").read_text() == (Path(__file__).parents[4] / "LICENSE").read_text()


def test_the_card_shows_the_whole_commit_of_each_stage_and_never_zeros():
    assert _commits({"commit": ",".join(["ab" * 32] * 4), "outer_step": 3}).count("ab" * 32) == 4
    assert "not recorded" in _commits({"commit": "0" * 64, "outer_step": 3})
    assert "initial weights" in _commits({"commit": "0" * 64, "outer_step": 0})


@pytest.mark.slow
def test_the_servers_licence_is_the_default_of_an_export(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = pinned()
    found = checkpoint(config, spec_of(config).initial(), license=StatedLicense("mit"))
    save(tmp_path / "weights", found.params, found.metadata, provenance=found.provenance)
    for name, words in {"mit": [], "isc": ["--license", "isc"]}.items():
        assert run(["export", "weights", "-o", name, *words]) == 0
        card = ModelCard.load(tmp_path / name / "README.md")
        assert card.data.license == name
        assert "no licence from the organiser" not in card.text
