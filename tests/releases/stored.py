"""Reads and hashes stored files, for comparison with the ``expected.json`` of a release."""

import hashlib
import json
from pathlib import Path

import msgspec
import pytest
from safetensors.numpy import load_file

from atoll.node.models.files import looking_in
from atoll.organiser.drafts.manifest_verify import verify
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer

from .json_fields import is_part

VERIFIER = Ed25519Signer.from_seed(bytes(32))


def key_of(file):
    """Return the private key that a file such as ``host/owner.key`` held, from v12 on. Its seed is the path's hash."""
    return Ed25519Signer.from_seed(hashlib.sha256(file.encode()).digest())


def read_json(file):
    return json.loads(Path(file).read_text())


def cache_model_files(file):
    """Put the model's files that a manifest pins into the cache, where a peer of its run has them."""
    with looking_in(Path(file).with_suffix(".files")):
        verify(Manifest.load(file))


def is_kept(file, loaded):
    """Return whether an object has every value of the JSON file that it was loaded from."""
    return is_part(read_json(file), msgspec.to_builtins(loaded, str_keys=True))


def by_field(value):
    """Return a record as JSON with the names of its fields, which its stored form lacks."""
    if isinstance(value, msgspec.Struct):
        return {name: by_field(item) for name, item in msgspec.structs.asdict(value).items()}
    return list(map(by_field, value)) if isinstance(value, tuple | list) else value


def hash_batch(batch):
    mask = None if batch.mask is None else batch.mask.tolist()
    return hashlib.sha256(json.dumps([batch.tokens.tolist(), mask]).encode()).hexdigest()


def hash_tensors(file):
    tensors = load_file(file)
    return hashlib.sha256(b"".join(name.encode() + tensors[name].tobytes() for name in sorted(tensors))).hexdigest()


def read_phases(folder):
    log = PhaseLog(Manifest.load(f"{folder}/manifest.toml"), VERIFIER)
    log.load(Path(folder, "phases/records").read_bytes(), pytest.fail)
    return log.phases
