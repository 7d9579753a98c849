"""The same drafts, plans and calls of ``create_run`` give the manifests that a release made of them."""

import pytest

from atoll.node.organiser.drafts import scaling

from ...releases.manifest_grid import CASES, fields_of, recorded, write_inputs


def marks_of(group, case):
    """A case with a pretrained model takes seconds, so only the plain LoRA run is checked on every change."""
    if group != "pretrained":
        return []
    return [pytest.mark.slow] if case.endswith("chats --lora 4") else [pytest.mark.long]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folders = {}

    def folder_of(group):
        if group not in folders:
            folders[group] = tmp_path_factory.mktemp("grid")
            write_inputs(folders[group], group)
        return folders[group]

    return folder_of


@pytest.mark.parametrize(
    ("version", "group", "case"),
    [
        pytest.param(version, group, case, id=case, marks=marks_of(group, case))
        for version, groups in CASES.items()
        for group, cases in groups.items()
        for case in cases
    ],
)
def test_a_case_gives_the_manifest_of_the_release(version, group, case, inputs, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(inputs(group) / "cache"))
    # No option asks for the rates that pre-training had. They are still those of a run with the sparse codec.
    monkeypatch.setattr(scaling, "has_pretraining_recipe", lambda *_: False)
    monkeypatch.chdir(inputs(group))
    assert fields_of(case) == recorded(version, group)[case]
