"""`examples/check_run.py` recomputes the stored runs of earlier releases, and refuses tampered copies of them."""

import ast
import shutil
import sys
from pathlib import Path

import pytest
from blake3 import blake3
from examples import check_run
from msgspec import msgpack

FIXTURES = Path(__file__).parents[1] / "fixtures"
BY_LINK, TUNED, EXTENDED = "v12/host", "v7/host", "v8/host"


@pytest.fixture
def copy_of(tmp_path):
    return lambda run: shutil.copytree(FIXTURES / run, tmp_path / "copy")


def assert_refuses(folder, reason, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["check_run.py", str(folder)])
    with pytest.raises(SystemExit) as exited:
        check_run.main()
    [line] = exited.value.code.splitlines()  # Python prints such a text, and exits with code 1.
    assert reason in line


def output_for(folder, capsys):
    check_run.check_run(folder)
    captured = capsys.readouterr()
    assert captured.err == ""
    return captured.out


def flip_bit(position):
    def change(path):
        data = bytearray(path.read_bytes())
        data[position] ^= 1
        path.write_bytes(data)

    return change


def truncate(path):
    path.write_bytes(path.read_bytes()[:-40])


def add_a_token(path):
    body, votes = msgpack.decode(path.read_bytes())
    body[11] += 1
    path.write_bytes(msgpack.encode([body, votes]))


def repeat_one_vote(path):
    body, votes = msgpack.decode(path.read_bytes())
    path.write_bytes(msgpack.encode([body, [votes[0], votes[0]]]))


def keep_only_the_body(path):
    path.with_suffix(".body").write_bytes(msgpack.encode(msgpack.decode(path.read_bytes())[0]))
    path.unlink()


def rename_the_run(path):
    path.write_text(path.read_text().replace('name = "released"', 'name = "other"'))


def change_the_settings(path):
    path.write_bytes(path.read_bytes().replace(b"quorum = 2", b"quorum = 1"))


def change_consent(change):
    def rewrite(path):
        [record] = map(msgpack.decode, msgpack.decode(path.read_bytes()))
        record[0][3] = change(*record[0][3])
        path.write_bytes(msgpack.encode([msgpack.encode(record)]))

    return rewrite


COMMIT = "history/lineage/000000000002-*"
AVERAGES = "history/log/000000000002-*"
CHECKPOINT = "history/checkpoints/*.safetensors"
RECORDS = "phases/records"
TAMPERINGS = {
    "manifest": (BY_LINK, "manifest.toml", rename_the_run, "is not what the organiser has signed"),
    "commit": (BY_LINK, COMMIT, add_a_token, "is missing or has been changed"),
    "missing commit": (BY_LINK, COMMIT, Path.unlink, "is missing or has been changed"),
    "missed votes": (BY_LINK, COMMIT, keep_only_the_body, "does not cover a round without stored votes"),
    "truncated commit": (BY_LINK, COMMIT, truncate, "is malformed"),
    "vote": (BY_LINK, COMMIT, flip_bit(-10), "has an invalid vote"),
    "repeated vote": (BY_LINK, COMMIT, repeat_one_vote, "has 1 of the 2 votes"),
    "packed vote": (EXTENDED, "history/lineage/*.pack", flip_bit(-10), "has an invalid vote"),
    "average": (BY_LINK, AVERAGES, flip_bit(-200), "does not hold the signed averages"),
    "later average": (TUNED, f"phase-1-*/{AVERAGES}", flip_bit(-200), "does not hold the signed averages"),
    "truncated averages": (BY_LINK, AVERAGES, truncate, "is damaged or truncated"),
    "initial weights": (BY_LINK, "history/initial.safetensors", flip_bit(-4), "does not hold the signed weights"),
    "weights": (EXTENDED, CHECKPOINT, flip_bit(1000), "does not hold the signed weights"),
    "momentum": (EXTENDED, "store/checkpoints/*.safetensors", flip_bit(-4), "does not hold the signed weights"),
    "weights of a change": (EXTENDED, f"phase-1-*/{CHECKPOINT}", flip_bit(1000), "does not hold the signed weights"),
    "truncated checkpoint": (EXTENDED, CHECKPOINT, truncate, "is malformed"),
    "head": (BY_LINK, "store/head", flip_bit(10), "is damaged"),
    "no archive": (BY_LINK, "history", shutil.rmtree, "give the state folder of `atoll host`"),
    "no phases": (BY_LINK, "phases", shutil.rmtree, "has no phases/"),
    "no records": (EXTENDED, RECORDS, Path.unlink, "lacks a change that has a folder"),
    "owner's change": (EXTENDED, RECORDS, change_the_settings, "change 1 has an invalid signature"),
    "server's change": (TUNED, RECORDS, change_the_settings, "change 1 has an invalid signature"),
    "no consent": (TUNED, RECORDS, change_consent(lambda body, votes: None), "change 1 lacks the nodes' consent"),
    "one consent": (TUNED, RECORDS, change_consent(lambda body, votes: [body, votes[:1]]), "has 1 of the 2 votes"),
    "forged consent": (TUNED, RECORDS, change_consent(lambda body, _: [body, [[0, bytes(64)]]]), "an invalid vote"),
}


@pytest.mark.parametrize(
    ("run", "line"),
    [
        (BY_LINK, "signed  10 rounds, up to outer step 38"),
        ("v10/earned/host", "signed  22 rounds, up to outer step 31"),
        (TUNED, "change  set at outer step 24, signed by the server"),
        (EXTENDED, "change  extend at outer step 33, signed by the organiser"),
    ],
)
def test_a_stored_run_passes(run, line, capsys):
    lines = output_for(FIXTURES / run, capsys).splitlines()
    assert line in lines
    assert lines[-1] == "OK: these weights follow from the initial weights and the signed averages"


@pytest.mark.parametrize("name", TAMPERINGS)
def test_a_tampered_copy_is_refused_in_one_line(copy_of, monkeypatch, name):
    run, pattern, change, reason = TAMPERINGS[name]
    folder = copy_of(run)
    change(min(folder.glob(pattern)))
    assert_refuses(folder, reason, monkeypatch)


def test_the_replay_starts_at_a_checkpoint_if_old_averages_are_gone(copy_of, capsys, monkeypatch):
    folder = copy_of(EXTENDED)
    digest = output_for(folder, capsys).splitlines()[-2]
    min(folder.glob(AVERAGES)).unlink()
    *_, note, partial_digest, verdict = output_for(folder, capsys).splitlines()
    assert "the first 5 rounds were not recomputed" in note
    assert partial_digest == digest
    assert verdict.startswith("OK: these weights follow from the checkpoint at outer step")

    for path in folder.glob("phase-1-*/*/log/000000000007-*"):
        path.unlink()
    assert_refuses(folder, "no stored weights have all the averages that follow them", monkeypatch)


def test_a_stale_head_hides_no_commit(copy_of, capsys, monkeypatch):
    folder = copy_of(BY_LINK)
    output = output_for(folder, capsys)
    stale = check_run.read_history(check_run.read_first_phase(folder))[-3]
    head = msgpack.encode(stale.head)
    (folder / "store/head").write_bytes(head + blake3(head).digest())
    assert output_for(folder, capsys) == output
    min(folder.glob(f"history/lineage/{stale.body.height + 1:012d}-*")).unlink()
    assert_refuses(folder, "does not descend from", monkeypatch)


def test_a_checkpoint_outside_the_history_is_named(copy_of, capsys):
    folder = copy_of(EXTENDED)
    other = shutil.copy(min(folder.glob(CHECKPOINT)), folder / "store/checkpoints/000000009999-00.safetensors")
    check_run.check_run(folder)
    assert capsys.readouterr().err == f"warning: '{other}' is not in the run's history, and was not checked\n"


def test_the_hidden_files_of_a_copy_from_a_mac_are_ignored(copy_of, capsys):
    folder = copy_of(EXTENDED)
    for path in list(folder.glob("**/0*")):
        path.with_name(f"._{path.name}").write_bytes(b"\x00\x05\x16\x07")
    assert "OK" in output_for(folder, capsys)


def test_a_replay_that_departs_from_the_commits_is_refused(monkeypatch):
    monkeypatch.setattr(check_run, "take_outer_step", lambda *arguments: None)
    assert_refuses(FIXTURES / BY_LINK, "states other weights than the replay gives", monkeypatch)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("protocol", 99),
        ("codec.name", "lowrank"),
        ("codec.version", 2),
        ("outer.optimizer", "delayed-nesterov"),
        ("round.average", "radial"),
        ("round.nodes", 0),
        ("round.overlap", 25),
        ("state.exact", 24),
        ("stages.count", 2),
    ],
)
def test_other_settings_are_refused_by_name(key, value):
    manifest = check_run.read_first_phase(FIXTURES / BY_LINK).manifest
    with pytest.raises(check_run.CheckError, match=f"does not cover .*{key}.*atoll verify"):
        check_run.refuse_other_settings(manifest | {key: value})


@pytest.mark.parametrize(
    ("codec", "payload", "values"),
    [
        ("int8", "803f 7f 00 02 02 00 fe fe 7e", [127, 0, 2, 2, 0, -2, -2, 126]),
        ("int4", "023c 7f 70 7c", [level * 0.0079345703125 for level in (127, -127, 56, 0, 0)]),
        ("int2", "d57f 01 0e", [1.8125, -0.56640625, 0.56640625, -1.8125, 0.56640625]),
        ("sparse", "0300 32 803f 7f fe 00", [0, 127, 0, 0, -2, 0, 0, 0]),
        ("sparse", "0200 b10c 023c 7e c1", [*[0] * 5, 126 * 0.0079345703125, *[0] * 93, -63 * 0.0079345703125]),
    ],
)
def test_the_script_decodes_the_vectors_of_the_specification(codec, payload, values):
    assert check_run.decode(bytes.fromhex(payload), len(values), codec).tolist() == values


def test_the_script_writes_numbers_as_canonical_json():
    numbers = [1.0, -0.0, 0.68, 1e-5, 1e-6, 1.5e-7, 1e20, 1e21]
    assert check_run.canonical_json(numbers) == "[1,0,0.68,0.00001,0.000001,1.5e-7,100000000000000000000,1e+21]"


def test_the_script_imports_nothing_from_atoll():
    nodes = list(ast.walk(ast.parse(Path(check_run.__file__).read_text())))
    modules = [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    libraries = {module.partition(".")[0] for module in modules} - sys.stdlib_module_names
    assert libraries == {"blake3", "cryptography", "msgspec", "numpy", "safetensors"}
