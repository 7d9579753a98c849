"""The properties of manifest fields. Existing runs and their ids depend on them, so entries may only be added."""

from __future__ import annotations

import pytest

from atoll.node.organiser.drafts.run_settings import WITH_ROBUST
from atoll.node.organiser.drafts.settings import NEW_RUN
from atoll.node.organiser.steering.changes import BELONGING
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.rules.field_marks import fields_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import FIXED
from atoll.protocol.rules.tables.canonical_form import OPTIONAL
from atoll.protocol.rules.versions import FEATURES, TYPED_TABLES, Feature
from atoll.protocol.wire.identity import Ed25519Signer


def test_the_omitted_values():
    assert dict(OPTIONAL) == {
        ("round", "by"): "steps",
        ("round", "every"): 0,
        ("round", "weights"): "tokens",
        ("round", "average"): "mean",
        ("round", "stale"): "keep",
        ("round", "eager"): 0.5,
        ("round", "max_age"): 0,
        ("round", "least_steps"): 0,
        ("round", "robust"): False,
        ("round", "check"): False,
        ("round", "allowance"): 0,
        ("round", "pace"): "slowest",
        ("round", "helpers"): False,
        ("round", "nodes"): 0,
        ("round", "reclaim"): False,
        ("round", "minority"): False,
        ("round", "strict"): False,
        ("state", "selective"): (),
        ("outer", "group_scaling"): False,
        ("codec", "version"): 1,
        ("codec", "density"): 64,
        ("codec", "rank"): 0,
        ("codec", "window"): 0,
        ("codec", "kept"): 0,
        ("state", "embeddings"): (),
        ("state", "columns"): (),
        ("state", "buffers"): 0,
        ("state", "exact"): 0,
        ("budget", "by"): "steps",
        ("access", "steerable"): False,
        ("access", "banned"): (),
        ("tuning", "server"): "",
        ("tuning", "expires"): 0,
        ("tuning", "changes"): 0,
        ("tuning", "max_tokens"): 0,
        ("tuning", "keep"): (),
        ("tuning", "until"): 0,
        ("audit", "auditor"): "",
        ("audit", "remove"): False,
        ("audit", "pardoned"): (),
    }


def test_the_first_versions():
    """test_choices.py has those of the choices."""
    expected = [
        Feature(2, "state", "buffers"),
        Feature(3, "round", "robust"),
        Feature(3, "outer", "group_scaling"),
        Feature(3, "stages", "count"),
        Feature(4, "access", "steerable"),
        Feature(4, "access", "banned"),
        Feature(4, "round", "allowance"),
        Feature(4, "round", "check"),
        Feature(4, "stages", "count", above=32),
        Feature(4, "model", "layer_hashes"),
        Feature(4, "codec", "density", usual=64),
        Feature(4, "data", "examples"),
        Feature(4, "data", "epoch_units", is_any_value=True),
        Feature(4, "model", "multimodal", is_any_value=True),
        Feature(4, "model", "processor_hash", is_any_value=True),
        Feature(4, "model", "router_aux_loss_coef", is_any_value=True),
        Feature(4, "model", "pretrained_hash", is_any_value=True),
        Feature(4, "inner", "schedule_start"),
        Feature(4, "inner", "schedule_done"),
        Feature(5, "round", "nodes"),
        Feature(5, "round", "helpers"),
        Feature(5, "model", "lora_tokens", is_any_value=True),
        Feature(5, "model", "added_rows", is_any_value=True),
        Feature(5, "model", "dequantize", is_any_value=True),
        Feature(5, "data", "reader", is_any_value=True),
        Feature(6, "data", "reader", above=2),
        Feature(7, "data", "reader", above=3),
        Feature(12, "data", "reader", above=4),
        Feature(12, "data", "converters", above=3),
        Feature(7, "model", "license_hash", is_any_value=True),
        Feature(8, "data", "sampling", is_any_value=True),
        Feature(8, "data", "mix_mb", is_any_value=True),
        Feature(8, "round", "minority"),
        Feature(8, "state", "selective"),
        Feature(8, "tuning", "until"),
        Feature(10, "data", "sampling", above=2),
        *(Feature(9, "data", key, is_any_value=True) for key in ("rehearsal", "fill", "hold_out")),
        Feature(11, "data", "converters", is_any_value=True),
        Feature(7, "round", "reclaim"),
        Feature(10, "round", "strict"),
        *(Feature(10, "data", key, is_any_value=True) for key in ("system_prompt", "too_small")),
        *(Feature(10, "audit", key) for key in ("auditor", "remove", "pardoned")),
        Feature(7, "state", "exact"),
        *(Feature(7, "tuning", key) for key in ("server", "expires", "changes", "max_tokens", "keep")),
    ]
    fields = [feature for feature in FEATURES if feature.value is None]
    assert sorted(fields, key=str) == sorted(expected, key=str)


def test_the_values_of_new_runs():
    assert NEW_RUN == {
        "round.robust": True,
        "round.check": True,
        "round.minority": True,
        "round.allowance": 1,
        "round.strict": True,
        "round.pace": "majority",
        "round.helpers": True,
        "outer.group_scaling": True,
    }
    assert sorted(WITH_ROBUST) == ["round.allowance", "round.check", "round.minority", "round.strict"]


def test_the_fields_that_belong_to_a_choice():
    assert {choice: " ".join(sorted(keys)) for choice, keys in BELONGING.items()} == {
        "codec.name": "codec.density codec.kept codec.rank codec.version codec.window round.least_steps",
        "round.by": "budget.by round.every round.grace round.least_steps",
        "round.merge": "round.eager round.mix",
        "round.stale": "round.max_age",
        "round.average": "state.embeddings",
        "round.minority": "state.selective",
        "outer.optimizer": "outer.period",
        "access.admit": "access.peers",
    }


def test_the_fields_that_a_live_run_keeps():
    assert " ".join(sorted(FIXED)) == (
        "access.steerable model name owner round.fragments round.packing stages.count stages.parameters state.buffers "
        "state.chunk state.exact state.parameters"
    )


def test_the_marks_of_every_table_are_read_and_name_fields():
    keys = dict(fields_of(Manifest)).keys()
    assert {key.partition(".")[0] for key in keys if "." in key} == TYPED_TABLES.keys()
    assert BELONGING.keys() <= keys


def make(**tables):
    return Manifest.make("run", parameters=64 * 33 * 2, theta0="0" * 64, **tables)


def tables_using(feature):
    """Return the fewest settings that use a feature."""
    if feature.section == "stages":
        count = 33 if feature.above else 2
        return {"stages": {"count": count, "parameters": [64 * 33 * 2 // count] * count, "theta0": ["0" * 64] * count}}
    special = {
        "density": {"name": "sparse", "density": 256},
        "selective": {"selective": [[0, 64]]},
        "keep": {"keep": ["codec.name"]},
        "banned": {"banned": [Ed25519Signer.from_seed(bytes(32)).peer_id]},
    }
    rules = {"nodes": 2, "by": "tokens", "every": 6400, "grace": 0.0}
    if feature.key == "server":
        tuning = {"server": Ed25519Signer.from_seed(bytes(32)).peer_id}
        return {"round": rules, "inner": {"batch": 1}, "access": {"steerable": True}, "tuning": tuning}
    if feature.value == "earned":
        checked = {"robust": True, "check": True, "allowance": 1}
        return {"round": checked, "access": {"admit": "earned", "steerable": True}, "audit": {"remove": True}}
    if feature.section == "audit":
        peer = Ed25519Signer.from_seed(bytes(32)).peer_id
        value = {"auditor": peer, "remove": True, "pardoned": [f"{peer}@1"]}[feature.key]
        checked = {"robust": True, "check": True}
        return {"round": checked, "access": {"steerable": True}, "audit": {feature.key: value}}
    if feature.section == "budget":
        return {"round": rules, "inner": {"batch": 1}, "budget": {"by": "tokens"}}
    if feature.section == "data" and feature.above:
        return {"data": {feature.key: feature.above + 1}}
    if feature.key == "nodes":
        return {"round": {"nodes": 2}, "inner": {"batch": 1}}
    is_boolean = OPTIONAL.get((feature.section, feature.key)) is False
    value = 0 if feature.is_any_value else feature.value or (True if is_boolean else 1)
    return {feature.section: special.get(feature.key, {feature.key: value})}


@pytest.mark.parametrize("feature", FEATURES, ids=str)
def test_a_manifest_gets_the_version_of_its_feature_and_no_older_one(feature):
    tables, plain = tables_using(feature), make()
    assert plain.protocol == 1
    assert make(**tables).protocol == plain.replace(**tables).protocol == feature.version
    named = "audit.remove" if feature.value == "earned" else feature  # It needs that, which is checked first.
    with pytest.raises(ManifestError, match=f"{named} needs protocol = {feature.version}"):
        make(**tables).replace(protocol=feature.version - 1)
