"""Every choice in a manifest declares its protocol version, so that a node that lacks it asks for an upgrade."""

from typing import Literal, get_args, get_origin

from atoll.node.models.config import AnyModelConfig, InnerConfig
from atoll.node.models.data_config import DataConfig
from atoll.protocol.rules.field_marks import fields_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.canonical_form import OPTIONAL
from atoll.protocol.rules.versions import CHOICES, FEATURES, NEWEST_PROTOCOL, lowest_version

from ....releases.released import COMMITS, PROTOCOLS

NEWEST_RELEASED = max(PROTOCOLS[release] for release in COMMITS)
RELEASED = {
    1: {
        "access.admit": "open list",
        "codec.name": "float32 float16 int8 int4 sparse lowrank",
        "data.source": "stdlib text",
        "data.unit": "sequence",
        "inner.decay": "cosine linear",
        "inner.optimizer": "muon adamw adamw8bit",
        "outer.optimizer": "nesterov delayed-nesterov sgd",
        "round.average": "mean radial",
        "round.by": "steps tokens time",
        "round.merge": "carry mix overwrite eager delay",
        "round.packing": "balanced strided",
        "round.stale": "keep shorten discount drop",
        "round.weights": "tokens tokens2/steps equal",
    },
    2: {"data.source": "files hub private", "model.base_dtype": "float32 bfloat16 nf4", "model.source": "hf module"},
    3: {"access.admit": "ticket", "inner.decay": "wsd", "stages.activations": "int8 bfloat16 float32"},
    4: {
        "data.loss_on": "answers all",
        "data.overlong": "truncate drop",
        "data.packing": "best-fit single",
        "round.pace": "majority",
    },
    6: {"budget.by": "tokens"},
    9: {"codec.name": "int2"},
    10: {"access.admit": "earned"},
}
"""The choices that the releases know, by protocol version. Only a release adds to this table."""
KNOWN = {
    (key, choice): version
    for version, fields in RELEASED.items()
    for key, choices in fields.items()
    for choice in choices.split()
}
DECLARED = {(key, choice): version for key, versions in CHOICES.items() for choice, version in versions.items()}


def literals_of(annotation):
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [value for argument in get_args(annotation) for value in literals_of(argument)]


def offered_choices():
    """Return every value of every ``Literal`` in a manifest, with the dotted name of its field."""
    tables = [("", Manifest), ("data.", DataConfig), ("inner.", InnerConfig)]
    tables += [("model.", kind) for kind in get_args(AnyModelConfig)]
    fields = [field for prefix, table in tables for field in fields_of(table, prefix)]
    return {(key, choice) for key, field in fields for choice in literals_of(field.annotation)}


def is_omitted(key, choice):
    """A default that is left out of the file never reaches an older node."""
    return OPTIONAL.get(tuple(key.split("."))) == choice


def test_every_choice_declares_its_version():
    offered = offered_choices()
    assert not offered - DECLARED.keys(), "add a Since mark, or an entry to CHOICES in protocol/rules/versions.py"
    assert not DECLARED.keys() - offered, "the manifest does not offer these"


def test_a_released_choice_keeps_its_version():
    assert {choice: DECLARED.get(choice) for choice in KNOWN} == KNOWN


def test_a_new_choice_has_a_version_that_no_release_speaks():
    for (key, choice), version in DECLARED.items():
        if (key, choice) in KNOWN or is_omitted(key, choice):
            continue
        assert version > NEWEST_RELEASED, f"a release speaks protocol {version}, and lacks {key} = {choice}"
        assert version <= NEWEST_PROTOCOL, f"raise NEWEST_PROTOCOL to {version} for {key} = {choice}"
        section, name = key.split(".")
        assert lowest_version({section: {name: choice}}) == version


def test_an_omitted_default_needs_no_version():
    assert {version for choice, version in DECLARED.items() if is_omitted(*choice)} == {1}


def test_the_same_choices_are_checked_as_by_released_nodes():
    checked = {str(feature) for feature in FEATURES if feature.value and feature.version <= NEWEST_RELEASED}
    assert checked == {
        'access.admit = "ticket"',
        'inner.decay = "wsd"',
        'round.pace = "majority"',
        'budget.by = "tokens"',
        'codec.name = "int2"',
        'access.admit = "earned"',
    }
