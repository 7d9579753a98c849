"""A new run gets the newest converters if it has a file for them, and an earlier run keeps its own."""

import json
import shutil

import pytest

from atoll.node.data.conversion import store
from atoll.node.data.conversion.output import SECOND, THIRD, VERSION, Output
from atoll.node.data.pinning import open_index
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.organiser.drafts.manifest_draft import build_manifest
from atoll.node.organiser.drafts.run_settings import RunSettings
from atoll.node.organiser.steering.changes import revise
from atoll.protocol.base.errors import UsageError

from .chats import config
from .inputs import TEXT, put
from .originals import CHATGPT, FAQ, workbook


@pytest.fixture(autouse=True)
def telling_converter(tmp_path, monkeypatch):
    """The text of a PDF starts with the version that has converted it."""
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    kind = store.PDF._replace(read=lambda path, version: Output({"": [f"{version} {path.stem} {TEXT * 8}"]}))
    kind = kind._replace(revised=VERSION)
    monkeypatch.setitem(store._BY_SUFFIX, ".pdf", kind)


def pdf_at(folder, name="a"):
    return str(put(folder / name, {f"{name}.pdf": name}))


def new_run(path, **values):
    table = RunSettings({"data.path": [path], **values}).data_table(is_bytes=True)
    return build_manifest({"data": table}, digest=False)


def versions(table, *known):
    _, paths = open_index(config(**table), ByteTokenizer(), *known)
    return [int(path.read_text("utf-8").split()[0]) for path in paths]


@pytest.mark.parametrize(
    ("name", "content", "converters"),
    [
        ("a.pdf", "a", 4),
        ("conversations.json", json.dumps([CHATGPT]), 4),
        ("a.html", "<p>a", 4),
        ("faq.xlsx", workbook(A=FAQ), None),
        ("a.txt", TEXT, None),
    ],
    ids=["PDF", "export", "page", "workbook", "text"],
)
def test_only_a_file_for_the_newest_converters_keeps_older_nodes_out(tmp_path, name, content, converters):
    folder = str(put(tmp_path / "in", {name: content}))
    assert RunSettings({"data.path": [folder]}).data_fields().get("converters") == converters
    assert (
        RunSettings({"data.path": ["hf://a/b"], "data.val_path": [folder]}).data_fields().get("converters")
        == converters
    )


@pytest.mark.parametrize(
    ("values", "protocol", "version"),
    [
        ({}, 12, VERSION),
        ({"protocol": 11}, 11, THIRD),
        ({"protocol": 10}, 10, SECOND),
        ({"data.converters": 2, "data.reader": 4}, 10, SECOND),
    ],
)
def test_a_node_derives_the_pinned_text_without_the_cache(tmp_path, values, protocol, version):
    manifest = new_run(pdf_at(tmp_path), **values)
    assert manifest.protocol == protocol
    shutil.copy(tmp_path / "cache" / "files" / manifest.data["files"], tmp_path / "index")
    for known in ([], [tmp_path / "index"]):
        shutil.rmtree(tmp_path / "cache")
        assert versions(manifest.data, *known) == [version]


@pytest.mark.parametrize("protocol", [10, 11])
@pytest.mark.parametrize("change", ["data.overlong", "data.val_path", "data.path"])
def test_data_that_stays_keeps_its_converters(tmp_path, protocol, change):
    old = new_run(pdf_at(tmp_path), protocol=protocol)
    shutil.rmtree(tmp_path / "cache")
    more = [pdf_at(tmp_path, "b")]
    value = {"data.overlong": "drop", "data.val_path": more, "data.path": [pdf_at(tmp_path), *more]}[change]
    changed = revise(old, {"protocol": 11, change: value})
    assert set(versions(changed.data)) == {SECOND if protocol == 10 else THIRD}


@pytest.mark.parametrize(("protocol", "version"), [(10, SECOND), (11, THIRD), (12, VERSION)])
def test_data_that_replaces_all_other_gets_the_newest_converters_of_the_protocol(tmp_path, protocol, version):
    old = new_run(pdf_at(tmp_path), protocol=10)
    assert versions(revise(old, {"protocol": protocol, "data.path": [pdf_at(tmp_path, "b")]}).data) == [version]


def test_data_that_stays_cannot_be_converted_anew(tmp_path):
    old = new_run(pdf_at(tmp_path), protocol=10, **{"data.val_path": [pdf_at(tmp_path, "held")]})
    values = {"protocol": 11, "data.converters": 3}
    with pytest.raises(UsageError, match="would repeat samples"):
        revise(old, values)
    with pytest.raises(UsageError, match=r"this data\.converters converts the validation data anew"):
        revise(old, values | {"data.path": [pdf_at(tmp_path, "b")]})


@pytest.mark.parametrize(("converters", "version"), [(2, SECOND), (3, THIRD)])
def test_private_data_gets_the_newest_converters_unless_the_node_has_trained_on_it(tmp_path, converters, version):
    manifest = new_run("private", **{"data.reader": 4})
    assert manifest.protocol == 10
    table = {**manifest.data, "path": pdf_at(tmp_path)}
    earlier, _ = open_index(config(**table, converters=converters), ByteTokenizer())
    (tmp_path / "index").write_bytes(earlier.encode())
    shutil.rmtree(tmp_path / "cache")
    assert versions(table, tmp_path / "index") == [version]
    assert versions(table) == [VERSION]
