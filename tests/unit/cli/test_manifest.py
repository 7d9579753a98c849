import json
import re
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from atoll.__main__ import run
from atoll.node.models.config import to_toml
from atoll.organiser.compare.rows import changed
from atoll.organiser.drafts.manifest_defaults import complete
from atoll.organiser.drafts.manifest_draft import draft_text, read_draft
from atoll.organiser.drafts.manifest_verify import verify
from atoll.organiser.drafts.tables import Tables
from atoll.protocol.base.errors import DataError, ManifestError, SignatureError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.locations import with_aliases
from atoll.protocol.wire.identity import load_identity
from tests.support.manifests import new_manifest

SMALL = {"width": 16, "layers": 1, "heads": 2, "kv_heads": 2, "ffn": 24, "context": 16}


def without_epochs(warnings: str) -> str:
    """The texts of these tests are so short that every run repeats them, and trains all of them."""
    return re.sub(r".*(passes over its data|this data is small).*\n", "", warnings)


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    folder = tmp_path / "texts"
    folder.mkdir()
    for i in range(60):
        (folder / f"{i}.txt").write_text(f"text number {i}: " + "the quick brown fox " * 20)
    return folder


@pytest.fixture
def hand(tmp_path: Path, corpus: Path) -> Path:
    """As short as a manifest can be written by hand."""
    path = tmp_path / "hand.toml"
    path.write_text(
        f"""# my run
name = "hand" # the name
[model]
width = 32   # narrow
layers = 1
heads = 2
kv_heads = 2
ffn = 64
context = 32
# end of model
[data]
source = "text"
path = "{corpus}"
[round]
inner_steps = 20
"""
    )
    return path


def test_sparse_has_error_feedback_in_place_of_outer_momentum(corpus: Path) -> None:
    def outer(**sections: Any) -> tuple[float, float, float]:
        made = new_manifest(data=corpus, model=SMALL, codec="sparse", **sections)
        return made.outer.lr, made.outer.momentum, made.codec.error_feedback

    assert outer() == (1.0, 0.0, 0.95)
    assert outer(outer={"lr": 0.7}) == (0.7, 0.0, 0.95)
    assert outer(outer={"momentum": 0.6}) == (0.7, 0.6, 0.95)
    assert outer(outer={"optimizer": "sgd"}) == (1.0, 0.0, 0.95)
    assert outer(outer={"optimizer": "nesterov"})[0] == 0.7


def test_defaults_are_derived(corpus: Path) -> None:
    manifest = new_manifest(
        "small",
        data=corpus,
        model=SMALL,
        optimizer="adamw",
        lr=0.001,
        batch=3,
        inner_steps=10,
        codec="float16",
        rounds=7,
        seed=5,
        max_group=9,
    )
    tables = verify(manifest)
    assert tables.model.seed == 5
    assert tables.inner.optimizer == "adamw"
    assert tables.inner.adamw_lr == 0.001
    assert manifest.round.weight_cap == 8 * 10 * 3 * 16
    assert (manifest.round.first_lease, manifest.round.max_lease) == (60, 240)
    assert manifest.round.max_group == 9
    assert manifest.codec.name == "float16"
    assert manifest.budget.rounds == 7
    assert manifest.state.chunk == 4096
    assert new_manifest("small", data=corpus, model=SMALL, seed=6).state.theta0 != manifest.state.theta0
    assert Manifest.from_toml(manifest.to_toml()) == manifest
    assert complete(manifest.model_dump()) == manifest.model_dump()


@pytest.mark.slow
def test_a_new_run_shortens_what_is_late_where_it_can(corpus: Path) -> None:
    def stale(**rules: Any) -> str:
        return new_manifest(data=corpus, model=SMALL, round=rules).round.stale

    assert stale() == stale(overlap=50) == stale(overlap=25, fragments=2) == "shorten"
    assert stale(overlap=26, fragments=2) == "keep"  # rounds of both fragments would be in flight
    assert stale(stale="keep") == "keep"
    read = Manifest.from_dict({**new_manifest(data=corpus, model=SMALL, round={"stale": "keep"}).model_dump()})
    assert read.round.stale == "keep"
    assert (
        changed(new_manifest(data=corpus, model=SMALL), {"round": {"overlap": 50, "fragments": 3}}).round.stale
        == "keep"
    )
    assert changed(read, {"round": {"inner_steps": 40}}).round.stale == "keep"


def test_what_the_protocol_cannot_see(corpus: Path) -> None:
    manifest = new_manifest(data=corpus, model=SMALL)
    with pytest.raises(ManifestError, match=r"state\.theta0: the model's initial state has the digest"):
        verify(manifest.replace(state={"theta0": "00" * 32}))
    with pytest.raises(ManifestError, match=r"state\.parameters: the model has \d+, found 7"):
        verify(manifest.replace(state={"parameters": 7}))
    with pytest.raises(ManifestError, match=r"max_lease = 100 is below inner_steps × batch = 200"):
        verify(manifest.replace(round={"first_lease": 100, "max_lease": 100}))
    # Four sequences of 16 tokens in each of 50 steps.
    verify(manifest.replace(round={"weight_cap": 3200}))
    with pytest.raises(ManifestError, match=r"weight_cap = 3199 is below inner_steps × batch × context = 3200"):
        verify(manifest.replace(round={"weight_cap": 3199}))
    with pytest.raises(ManifestError, match=r"weight_cap = 25600 is below .* = 51200, .*; the minimum is 51200"):
        verify(manifest.replace(model={"context": 256}))
    with pytest.raises(ManifestError, match=r"first_lease = 7 is below two steps of batch = 4"):
        verify(manifest.replace(round={"first_lease": 7}))
    with pytest.raises(ManifestError, match=r"model\.widht: unknown key; did you mean 'width'"):
        verify(manifest.replace(model={"widht": 3}))
    with pytest.raises(ManifestError) as caught:
        Tables.of({"model": {"widht": 1}, "data": 3, "inner": {"lr": "x"}})
    for part in ("model.widht", "data: expected a table", "inner.lr"):
        assert part in str(caught.value)
    with pytest.raises(ManifestError, match="there is no 'huge'"):
        new_manifest(preset="huge")
    with pytest.raises(DataError):
        new_manifest(data=corpus / "none")


def test_what_a_whole_run_would_never_come_to(corpus: Path) -> None:
    """Refused where it is signed or checked. A short trial of such a run may end before it."""
    slow = new_manifest(data=corpus, model=SMALL, rounds=20, outer={"optimizer": "delayed-nesterov", "period": 20})
    verify(slow)
    with pytest.raises(ManifestError, match=r"outer.period = 20 exceeds budget.rounds = 19: .* the maximum is 19"):
        verify(slow.replace(budget={"rounds": 19}))
    lowrank = new_manifest(data=corpus, model=SMALL, rounds=20, codec="lowrank", rank=2)
    estimated = lowrank.replace(codec={"window": 19, "kept": 0.9})
    verify(estimated)
    with pytest.raises(ManifestError, match=r"codec.window = 19 with budget.rounds = 19: .* the maximum is 18"):
        verify(estimated.replace(budget={"rounds": 19}))
    with pytest.raises(ManifestError, match=r"budget.rounds = 1: .* leave it out, with codec.kept"):
        verify(estimated.replace(budget={"rounds": 1}))


def test_new_sign_check_show(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run(["manifest", "new", "-o", "reef.toml", "--rounds", "12", "--quorum", "3", "--max-group", "9"]) == 0
    assert "next: atoll manifest sign reef.toml" in capsys.readouterr().out
    unsigned = read_draft("reef.toml")
    assert unsigned.round.max_group == 9
    assert (unsigned.name, unsigned.budget.rounds, unsigned.round.quorum, unsigned.owner) == ("reef", 12, 3, "")
    with pytest.raises(SignatureError, match=r"reef.toml: .* not signed yet; sign it with: atoll manifest sign reef"):
        Manifest.load("reef.toml")

    assert run(["manifest", "new", "-o", "reef.toml"]) == 2
    assert "reef.toml exists" in capsys.readouterr().err
    assert run(["manifest", "check", "reef.toml"]) == 3
    err = capsys.readouterr().err
    assert err.endswith(
        "reef.toml is complete, but not signed yet; sign it with: atoll manifest sign reef.toml --key owner.key\n"
    )
    assert run(["manifest", "show", "reef.toml"]) == 0
    assert "signature missing" in capsys.readouterr().out

    assert run(["manifest", "sign", "reef.toml", "--key", "owner.key"]) == 0
    assert "made a new key in owner.key" in capsys.readouterr().out
    signed = Manifest.load("reef.toml")
    signed.check_signature()
    assert signed.owner == load_identity("owner.key").peer_id
    text = Path("reef.toml").read_text()
    assert text == to_toml(signed)
    fields = [line for line in text.splitlines() if " = " in line and not line.startswith("#")]
    assert len(fields) > 40
    above = {after: before for before, after in pairwise(text.splitlines())}
    assert [line for line in fields if "#" not in line and not above[line].startswith("#")] == []
    assert sorted(path.name for path in tmp_path.iterdir()) == ["owner.key", "reef.files", "reef.toml"]

    assert run(["manifest", "check", "reef.toml"]) == 0
    out = capsys.readouterr().out
    assert f"ok: run id {signed.run_id.hex()}" in out
    assert "data here: the same" in out
    assert run(["manifest", "show", "reef.toml", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["run_id"], shown["signed"], shown["round"]["quorum"]) == (signed.run_id.hex(), True, 3)

    # the same key again changes nothing, another one is refused
    assert run(["manifest", "sign", "reef.toml", "--key", "owner.key"]) == 0
    assert Manifest.load("reef.toml") == signed
    before = Path("reef.toml").read_bytes()
    assert run(["manifest", "sign", "reef.toml", "--key", "other.key"]) == 2
    assert "belongs to" in capsys.readouterr().err
    assert Path("reef.toml").read_bytes() == before
    assert not Path("other.key").exists()

    Path("reef.toml").write_text(before.decode().replace("rounds = 12", "rounds = 13"))
    assert run(["manifest", "check", "reef.toml"]) == 3
    assert "changed after signing" in capsys.readouterr().err
    assert run(["manifest", "show", "reef.toml"]) == 0
    assert "signature BAD" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.long_after(2)
@pytest.mark.parametrize(
    ("edits", "options"),
    [
        ({}, {}),
        ({'preset = "demo"': 'preset = "tiny"'}, {"preset": "tiny"}),
        ({'width = "auto"': "width = 48"}, {"model": {"width": 48}}),
        ({"inner_steps = 50": "inner_steps = 200", "batch = 4": "batch = 8"}, {"inner_steps": 200, "batch": 8}),
        ({'\nheads = "auto"': "\nheads = 6"}, {"model": {"heads": 6, "kv_heads": 6}}),
        ({"overlap = 0": "overlap = 30", "nodes = 2": "fragments = 3\nnodes = 2"}, {"overlap": 30, "fragments": 3}),
        ({'name = "int8"': 'name = "lowrank"'}, {"codec": "lowrank"}),
        ({'name = "int8"': 'name = "sparse"'}, {"codec": "sparse"}),
        ({"nodes = 2": 'by = "time"\nevery = 60\nnodes = 2'}, {"by": "time", "every": 60}),
        ({'source = "stdlib"': 'source = "text"\npath = "texts"'}, {"data": "texts"}),
    ],
)
def test_an_edited_draft_is_what_new_would_have_made(
    corpus: Path, monkeypatch: pytest.MonkeyPatch, edits: dict[str, str], options: dict[str, Any]
) -> None:
    monkeypatch.chdir(corpus.parent)
    assert run(["manifest", "new", "-o", "reef.toml"]) == 0
    text = Path("reef.toml").read_text()
    for old, new in edits.items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    for comment in ("", "# mine\n"):
        Path("reef.toml").write_text(text + comment)
        guards = {"nodes": 2, "robust": True, "allowance": 1, "minority": True}
        unsigned = new_manifest("reef", **options, access={"admit": "ticket"}, round=guards)
        rules = {"pace": "majority", "helpers": True}
        unsigned = unsigned.replace(round=rules, outer={"group_scaling": True}, audit={"remove": True})
        assert read_draft("reef.toml") == unsigned
        assert run(["manifest", "sign", "reef.toml", "--key", "owner.key"]) == 0
        signed = Manifest.load("reef.toml")
        owner = load_identity("owner.key")
        assert signed == with_aliases(unsigned, owner).sign(owner)
        written = Path("reef.toml").read_text()
        if comment:
            assert written.endswith(comment)
            assert '"auto"' not in written
            assert not re.search(r"Draft|\(now ", written)
        else:
            assert written == to_toml(signed)


def test_a_draft_of_a_codec_that_is_changed_keeps_no_more_than_that_one_has(corpus: Path, tmp_path: Path) -> None:
    path = tmp_path / "reef.toml"
    text = draft_text(new_manifest("reef", data=corpus, model=SMALL, codec="sparse", fragments=2))
    assert all(f'{key} = "auto"' in text for key in ("version", "layers"))
    path.write_text(text.replace('"sparse"\n', '"int4"\n').replace("fragments = 2", "fragments = 1") + "# mine\n")
    assert run(["manifest", "sign", str(path), "--key", str(tmp_path / "k")]) == 0
    assert path.read_text().endswith("# mine\n")
    codec = Manifest.load(path).codec
    assert (codec.name, codec.version) == ("int4", 1)


def test_what_follows_from_a_change_after_signing(hand: Path, corpus: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Whoever changes a signed manifest is told how to have it computed once more."""
    sign = ["manifest", "sign", str(hand), "--key", str(hand.with_name("k"))]
    assert run(sign) == 0
    assert without_epochs(capsys.readouterr().err) == ""
    hand.write_text(hand.read_text().replace("width = 32", "width = 48"))
    assert run(sign) == 3
    remedy = 'write parameters = "auto", chunk = "auto", theta0 = "auto" in [state], and sign again'
    assert remedy in capsys.readouterr().err
    auto = re.compile(r"^(parameters|chunk|theta0) = .*$", re.MULTILINE)
    hand.write_text(auto.sub(r'\1 = "auto"', hand.read_text()))
    assert run(sign) == 0

    (corpus / "more.txt").write_text("one more text " * 9)
    capsys.readouterr()
    assert run(sign) == 3, "nobody could join with the old hash"
    assert 'write files = "auto", count = "auto", too_small = "auto" in [data], and sign' in capsys.readouterr().err
    corpus.rename(corpus.with_name("elsewhere"))
    assert run(sign) == 0, "the data need not be on this machine"
    assert "atoll: warning: data here" in capsys.readouterr().err
    corpus.with_name("elsewhere").rename(corpus)
    pinned = Manifest.load(hand).data["files"]
    hand.write_text(re.sub(r"^(files|count) = .*$", r'\1 = "auto"', hand.read_text(), flags=re.MULTILINE))
    assert run(sign) == 0
    assert without_epochs(capsys.readouterr().err) == ""
    assert Manifest.load(hand).data["files"] != pinned

    hand.write_text(hand.read_text().replace("inner_steps = 20", "inner_steps = 5"))
    assert run(sign) == 0
    assert "weight_cap = 20480 (default: 5120), first_lease = 160 (default: 40)" in capsys.readouterr().err
    hand.write_text(hand.read_text().replace("inner_steps = 5", "inner_steps = 500"))
    assert run(sign) == 3
    assert 'To use the defaults, write weight_cap = "auto", first_lease = "auto"' in capsys.readouterr().err


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("old", "new", "remedy"),
    [
        ('preset = "demo"', 'preset = "tiny"', 'write preset = "demo", or write vocab = "auto"'),
        ('source = "stdlib"', 'source = "text"', 'is still the hash of the standard library; write files = "auto"'),
        ("mix = 0.5", "mix = 0.9", 'does nothing, because merge = "mix" is retired; leave mix = 0.5'),
    ],
)
def test_a_change_that_would_change_nothing_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, remedy: str
) -> None:
    path = tmp_path / "reef.toml"
    path.write_text(to_toml(new_manifest("reef")).replace(old, new))
    assert run(["manifest", "sign", str(path), "--key", str(tmp_path / "k")]) == 3
    assert remedy in capsys.readouterr().err


def test_a_draft_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    path = tmp_path / "reef.toml"
    path.write_text(draft_text(new_manifest("reef")).replace("[round]", "[round"))
    with pytest.raises(ManifestError, match=r"reef\.toml: the manifest is not a TOML file"):
        read_draft(path)


def test_values_that_signing_replaces_are_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "reef.toml"
    path.write_text(draft_text(new_manifest("reef")).replace('name = "int8"', 'name = "lowrank"\nrank = 0'))
    assert run(["manifest", "sign", str(path), "--key", str(tmp_path / "k")]) == 0
    assert "codec.rank = 8 (it was 0)" in capsys.readouterr().out


def test_only_what_a_manifest_has_can_be_left_open(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "reef.toml"
    path.write_text(draft_text(new_manifest("reef")).replace("quorum = 2", 'quorun = "auto"'))
    assert run(["manifest", "sign", str(path), "--key", str(tmp_path / "k")]) == 3
    assert "round.quorun: unknown key; did you mean 'quorum'?" in capsys.readouterr().err


def test_signing_keeps_the_order_of_tables_and_line_ends(tmp_path: Path) -> None:
    path = tmp_path / "reef.toml"
    text = draft_text(new_manifest("reef"))
    heading, rest = text.split("\n\n", 1)
    top, *tables = rest.split("\n\n")
    path.write_text("\n\n".join([heading, top, *reversed(tables)]).replace("\n", "\r\n"), newline="")
    assert run(["manifest", "sign", str(path), "--key", str(tmp_path / "k")]) == 0
    written = path.read_bytes().decode()
    assert written.index("[access]") < written.index("[model]")
    assert not re.search(r"Draft|auto|\(now ", written)
    assert written.count("\n") == written.count("\r\n")


def test_signing_a_short_manifest_keeps_its_text(hand: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["manifest", "check", str(hand)]) == 3
    err = capsys.readouterr().err
    assert f"compute the missing fields with: atoll manifest sign {hand} --key owner.key" in err
    assert err.count("\n") == 1
    key = hand.with_name("owner.key")
    hand.chmod(0o640)
    assert run(["manifest", "sign", str(hand), "--key", str(key)]) == 0
    out = capsys.readouterr().out
    for part in ("protocol", "state.theta0", "data.files", "round.max_lease", "outer.lr"):
        assert part in out
    text = hand.read_text()
    for kept in ("# my run\n", 'name = "hand" # the name\n', "width = 32   # narrow\n", "# end of model\n"):
        assert kept in text
    assert hand.stat().st_mode & 0o777 == 0o640
    manifest = Manifest.load(hand)
    manifest.check_signature()
    assert manifest.round.inner_steps == 20
    assert manifest.round.first_lease == 2 * 20 * 4
    assert run(["manifest", "check", str(hand)]) == 0


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("inner_steps = 20", "inner_step = 20", "round.inner_step: unknown key; did you mean 'inner_steps'?"),
        ("inner_steps = 20", "inner_steps = 0", "round.inner_steps: expected at least 1, found 0"),
        ("inner_steps = 20", 'inner_steps = "x"', "round.inner_steps: expected an integer, found 'x' (a string)"),
        ("inner_steps = 20", "quorum = 40", "quorum = 40 exceeds max_group = 16"),
        ("width = 32", "widht = 32", "model.widht: unknown key; did you mean 'width'?"),
        ("[round]", "[rounds]", "rounds: unknown key; did you mean 'round'?"),
        ('name = "hand"', "", "name: missing; expected a string"),
        ("[round]", "round = 3\n[x]", "data.round: unknown key"),
        ("[model]", "round = 3\n[model]", "not a TOML file"),
        ("[round]", "[state]\nparameters = 5\n[round]", "state.parameters: the model has"),
    ],
)
def test_signing_refuses_and_keeps(
    hand: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, expected: str
) -> None:
    text = hand.read_text().replace(old, new)
    hand.write_text(text)
    assert run(["manifest", "sign", str(hand), "--key", str(hand.with_name("k"))]) == 3
    err = capsys.readouterr().err
    assert expected in err
    assert "hand.toml" in err
    assert err.count("\n") == 1
    assert hand.read_text() == text
    assert not hand.with_name("k").exists()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({"[round]": "[round]\nfragments = 40"}, "round.fragments = 40 exceeds the 9 tensors of the model"),
        ({'name = "int8"': 'name = "lowrank"\nrank = 900'}, "codec.rank = 900 is too high to halve"),
        ({'name = "int8"': 'name = "lowrank"\nrank = 4'}, "signing puts them in"),
        ({"[round]": "[round]\nfragments = 2"}, "signing puts them in"),
    ],
)
def test_check_tells_what_signing_would_say(
    corpus: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], edits: dict[str, str], expected: str
) -> None:
    """Also where the shapes are missing that only signing puts in."""
    path = tmp_path / "run.toml"
    text = new_manifest("edited", data=corpus, model=SMALL).to_toml()
    for old, new in edits.items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    path.write_text(text + "# mine\n")
    found = []
    for command in (["check", str(path)], ["sign", str(path), "--key", str(tmp_path / "k")]):
        code = run(["manifest", *command])
        found.append((code, without_epochs(capsys.readouterr().err)))
    assert expected in found[0][1]
    assert found[0][0] == 3
    assert found[1] == ((0, "") if "signing" in expected else found[0])
    assert path.read_text().endswith("# mine\n")
    assert run(["manifest", "check", str(path)]) == found[1][0]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("columns", [[0] * 12, [16] * 11 + [0], [-1] * 12, ["x"] * 12])
def test_columns_that_are_none_are_refused(corpus: Path, columns: list[Any]) -> None:
    raw = new_manifest(data=corpus, model=SMALL, codec="lowrank").model_dump()
    del raw["state"]["theta0"]
    raw["state"]["columns"] = columns
    with pytest.raises(ManifestError, match=r"state\.columns"):
        Manifest.from_dict(complete(raw))


@pytest.mark.slow
def test_exit_codes(hand: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["manifest", "check", str(tmp_path / "none.toml")]) == 3
    assert "there is no manifest" in capsys.readouterr().err
    bad = tmp_path / "key"
    bad.write_text("hello")
    assert run(["manifest", "sign", str(hand), "--key", str(bad)]) == 6
    assert "not a libp2p private key" in capsys.readouterr().err
    assert run(["manifest", "sign", str(hand)]) == 2
    assert run(["manifest", "new", "-o", str(tmp_path / "x.toml"), "--data", str(tmp_path / "none")]) == 5
    assert run(["manifest", "new", "-o", str(tmp_path / "none" / "x.toml")]) == 6
    assert run(["manifest", "new", "-o", str(tmp_path / "x.toml"), "--quorum", "99", "--max-group", "16"]) == 3
    newer = tmp_path / "newer.toml"
    newer.write_text("protocol = 99\n")
    capsys.readouterr()
    assert run(["manifest", "check", str(newer)]) == 8
    assert "newer.toml: the run speaks protocol 99" in capsys.readouterr().err
    hand.write_text("protocol = 99\n" + hand.read_text())
    assert run(["manifest", "sign", str(hand), "--key", str(tmp_path / "k")]) == 8


def test_check_names_all_that_is_wrong(hand: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["manifest", "sign", str(hand), "--key", str(hand.with_name("k"))]) == 0
    hand.write_text(hand.read_text().replace("width = 32", "width = 36"))
    capsys.readouterr()
    assert run(["manifest", "check", str(hand)]) == 3
    err = capsys.readouterr().err
    assert "state.parameters: the model has" in err
    assert "changed after signing" in err


def test_check_tells_when_the_data_differs_here(hand: Path, corpus: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["manifest", "sign", str(hand), "--key", str(hand.with_name("k"))]) == 0
    (corpus / "0.txt").write_text("other text")
    capsys.readouterr()
    assert run(["manifest", "check", str(hand)]) == 0
    assert "data here: the training data differs from the run's" in capsys.readouterr().out


@pytest.mark.slow
def test_other_rules_of_rounds(corpus: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """What follows from a rule is filled in, and what contradicts one is named with what to do."""
    path, key = tmp_path / "run.toml", str(tmp_path / "owner.key")
    new = ["manifest", "new", "-o", str(path), "--data", str(corpus), "--force"]
    chosen = ["--by", "time", "--every", "600", "--weights", "tokens2/steps", "--average", "radial", "--preset", "tiny"]
    assert run([*new, *chosen]) == 0
    manifest = read_draft(path)
    rules = manifest.round
    assert (rules.by, rules.every, rules.grace, rules.weights, rules.average) == (
        "time",
        600,
        0,
        "tokens2/steps",
        "radial",
    )
    assert rules.weight_cap == 4 * 50 * 4 * 128
    assert manifest.state.embeddings == (0, 26)
    assert len([size for layer in manifest.state.layers for size in layer]) == 27
    assert run(["manifest", "sign", str(path), "--key", key]) == 0
    assert run(["manifest", "check", str(path)]) == 0
    capsys.readouterr()

    text = path.read_text()
    for old, said, expected in (
        ("every = 600.0", "every = 0.5", "the nearest is 1"),
        ("    26,\n", "    25,\n", "state.embeddings: those of the model are [0, 26], found [0, 25]; delete the line"),
        ('average = "radial"', 'average = "mean"', "state.layers with round.fragments = 1 does nothing"),
        ("grace = 0.0", "grace = 0.25", "set grace to 0"),
    ):
        assert old in text
        path.write_text(text.replace(old, said))
        assert run(["manifest", "check", str(path)]) == 3
        assert expected in capsys.readouterr().err
    assert run([*new, "--by", "tokens", "--every", "1"]) == 3
    assert "the nearest is 2" in capsys.readouterr().err


def test_what_factors_need_is_filled_in(tmp_path: Path, corpus: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path, key = tmp_path / "run.toml", tmp_path / "owner.key"
    assert run(["manifest", "new", "-o", str(path), "--data", str(corpus), "--codec", "lowrank", "--rank", "4"]) == 0
    manifest = read_draft(path)
    assert (manifest.codec.rank, manifest.codec.error_feedback) == (4, 0.9)
    assert sum(map(len, manifest.state.layers)) == len(manifest.state.columns)
    assert manifest.state.chunk == 1 << 16  # the largest matrix of the demonstration has 49,152 elements
    verify(manifest)
    assert run(["manifest", "sign", str(path), "--key", str(key)]) == 0
    assert Manifest.load(path).state.columns == manifest.state.columns
    capsys.readouterr()
    text = path.read_text().replace("rank = 4", "rank = 99")
    path.write_text(text)
    assert run(["manifest", "check", str(path)]) == 3
    assert "the maximum is 40" in capsys.readouterr().err
    other = new_manifest("other", data=corpus, codec="lowrank", model=SMALL)
    assert other.codec.rank == 7  # the most by which its embedding gains
    wrong = other.replace(state={"columns": [n if n != 24 else 12 for n in other.state.columns]})
    with pytest.raises(ManifestError, match=r"state\.columns: these are not the columns"):
        verify(wrong)
