"""One chunk, from signed contributions to the verdict of a third party, without a swarm.

``python -m tests.attested_merges [KIND ...]`` measures how far a reducer can push an average unnoticed.
"""

import sys
from dataclasses import dataclass

import numpy as np
from blake3 import blake3

from atoll.protocol.averaging.aggregators import robust_aggregator
from atoll.protocol.averaging.evidence import Shelf
from atoll.protocol.averaging.notary import Attester, Notary
from atoll.protocol.averaging.proofs import find_lie
from atoll.protocol.codecs import MAX_MAGNITUDE
from atoll.protocol.diloco.radial import LEAST
from atoll.protocol.rules.averaged_chunk import pack
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.rules.versions import PROTOCOL
from atoll.protocol.wire.messages import GENESIS, Member, Partition, Roster

from .sim.signer import FastSigner
from .support.unsigned_manifest import unsigned_manifest

SIZE = 4096
FORMATS = {
    "float32": {"codec": {"name": "float32"}},
    "float16": {"codec": {"name": "float16"}},
    "int8": {"codec": {"name": "int8"}},
    "int4": {"codec": {"name": "int4"}},
    "int2": {"codec": {"name": "int2"}},
    "sparse": {"codec": {"name": "sparse", "density": 256}},
    "radial": {"codec": {"name": "int2"}, "round": {"average": "radial"}},
    "exact": {"codec": {"name": "int2"}},
}
"""With ``radial``, the first half of the chunk is an embedding. With ``exact``, the chunk is sent as float32."""


def updates(count: int, size: int = SIZE, *, shared: float = 0.8, seed: int = 0) -> np.ndarray:
    """Return updates whose common part is ``shared`` times as long as their noise."""
    rng = np.random.default_rng(seed)
    return (shared * rng.standard_normal(size) + rng.standard_normal((count, size))).astype(np.float32)


@dataclass
class Attested:
    """An averaged chunk, and the frames of evidence that its reducer serves."""

    average: bytes
    evidence: list[bytes]


class Chunk:
    """The last chunk of a robust run, to which each member contributes one row of ``values``. Member 0 reduces it."""

    def __init__(
        self, kind: str, values: np.ndarray, protocol: int = PROTOCOL, steps: list[int] | None = None, speed: int = 1
    ) -> None:
        count, size = values.shape
        tables = FORMATS[kind]
        rules = {"robust": True, "allowance": speed, "quorum": 2, "max_group": 256}
        state, parameters = {"chunk": size}, size
        if kind == "radial":
            state |= {"layers": [[size // 2, size // 2]], "embeddings": [0]}
        if kind == "exact":
            state, parameters = {"chunk": 4 * size, "exact": size}, 5 * size
        rules |= tables.get("round", {})
        run = unsigned_manifest(
            "merge", parameters=parameters, theta0="0" * 64, round=rules, state=state, codec=tables["codec"]
        )
        if protocol < PROTOCOL:
            run = run.replace(protocol=protocol, round={"check": True})
        steps = steps or [20] * count
        members = [Member(str(n), bytes(16), 10 * taken, taken, 0, 0.0, 0.0, True) for n, taken in enumerate(steps)]
        seal = Roster(
            run.run_id, 1, 0, GENESIS, "0", bytes(16), members, [Partition(0, 0, run.layout.count)], False, 60.0
        )
        self._notaries = [Notary(run, seal, FastSigner(member.peer)) for member in members]
        self._outsider = Notary(run, seal, FastSigner("anybody"))
        self.gauge = gauge = self._outsider.gauge
        self.index = run.layout.count - 1
        self.inside = list(range(count))
        self._codec = gauge.layout.codec_of(self.index, gauge.codec)
        self.payloads = [self._encode(row, has_norm=kind == "radial") for row in values]
        self.merge()

    def _encode(self, values: np.ndarray, *, has_norm: bool) -> bytes:
        payload = bytes(self._codec.encode(values))
        if not has_norm:
            return payload
        sent = np.empty_like(values)
        self._codec.decode(payload, len(sent), sent)
        norm = np.linalg.norm(sent[len(sent) // 2 :].astype(np.float64))
        return np.array(norm if norm >= LEAST else 0, "<f4").tobytes() + payload

    def merge(self) -> None:
        """Merge the contributions as an honest reducer with the current kernels does."""
        self._merger = robust_aggregator(self.gauge.merging, self._codec, self.gauge.layout, self.gauge.members)
        for member, payload in enumerate(self.payloads):
            self._merger.add(member, self.index, payload)
        self.merged = self._merger.finish(self.index, self.inside)
        self.coefficients = np.frombuffer(self.merged.coefficients, "<f4")

    def attest(self, values: np.ndarray | None = None, coefficients: np.ndarray | None = None) -> Attested:
        """Attest the honest average, or one with other values or coefficients."""
        gauge, merged = self.gauge, self.merged
        values = merged.values if values is None else values.astype(np.float32)
        values = values.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE)
        coefficients = self.coefficients if coefficients is None else coefficients.astype("<f4")
        shelf = Shelf([member.peer for member in gauge.members], None)
        attester = Attester(self._notaries[0], 0, shelf, (), lambda _: None)
        for member, payload in enumerate(self.payloads):
            signature = self._notaries[member].sign(self.index, blake3(payload).digest())
            attester.take(member, self.index, payload, None, signature)
        encoded = gauge.layout.codec_of(self.index, gauge.averages).encode(values)
        weight = gauge.merging.total(gauge.members, self.inside)
        core = pack(self.index, bitmap(self.inside, len(self.inside)), weight, encoded, merged.norms, merged.clipped)
        average, digest = attester.attest(self.index, self.inside, core, coefficients.tobytes())
        return Attested(average, [bytes(data) + suffix for data, suffix in shelf.take("1", digest)])

    def reweighted(self, coefficients: np.ndarray) -> Attested:
        """Attest other coefficients, and the average that follows from them."""
        stated = np.maximum(coefficients, 0).astype("<f4")
        return self.attest(self._merger.combine(self.index, self.inside, self.payloads, stated), stated)

    def lie_in(self, attested: Attested) -> str | None:
        """Return what a check finds wrong with an average."""
        self._outsider.verify(attested.average)
        lie = find_lie(self._outsider, attested.average, attested.evidence)
        return None if lie is None else lie.reason

    def decoded(self, attested: Attested) -> np.ndarray:
        payload = self.gauge.unpack(self.index, attested.average).payload
        return self.gauge.decode_average(self.index, payload).astype(np.float64)

    def contribution(self, member: int) -> np.ndarray:
        values = np.empty_like(self.merged.values)
        self.gauge.decode_contribution(self.index, self.payloads[member], values)
        return values


def largest_pushes(chunk: Chunk, tries: int = 0) -> dict[str, float]:
    """Return how far each kind of lie moves the average in its direction unnoticed, as a share of its length.

    ``tries`` is the number of random coefficients among which the reducer looks for the most useful rounding.
    """
    honest = chunk.decoded(chunk.attest())
    length = np.linalg.norm(honest)
    rng = np.random.default_rng(1)
    anywhere = rng.standard_normal(len(honest))
    last = chunk.inside[-1]
    favoured = np.eye(last + 1)[last]

    def push(attested: Attested, direction: np.ndarray) -> float:
        return float((chunk.decoded(attested) - honest) @ direction / np.linalg.norm(direction) / length)

    def boldest(lie) -> Attested:
        low, high = 0.0, 2.0
        for _ in range(14):
            middle = (low + high) / 2
            low, high = (low, middle) if chunk.lie_in(lie(middle)) else (middle, high)
        return lie(low)

    shift = anywhere * length / np.linalg.norm(anywhere)
    shifted = boldest(lambda amount: chunk.attest(chunk.merged.values + amount * shift))
    lengthened = boldest(lambda amount: chunk.reweighted(chunk.coefficients * (1 + amount)))
    partial = boldest(lambda amount: chunk.reweighted(chunk.coefficients + amount * favoured))
    searched = (chunk.reweighted(chunk.coefficients * rng.normal(1, 0.01, last + 1)) for _ in range(tries))
    return {
        "shifted": push(shifted, anywhere),
        "lengthened": push(lengthened, honest),
        "favouring": push(partial, chunk.contribution(last)),
        "searched": max((push(each, anywhere) for each in searched if not chunk.lie_in(each)), default=0.0),
    }


def main() -> None:
    print("The largest unnoticed push in a chunk of 16,384 values, in % of the average's length")
    for kind in sys.argv[1:] or FORMATS:
        for count, shared in [(2, 0.8), (8, 0.8), (8, 0.0), (32, 0.0)]:
            for protocol in (9, PROTOCOL):
                pushes = largest_pushes(Chunk(kind, updates(count, 16384, shared=shared), protocol), tries=50)
                group = f"{count:3} {'related' if shared else 'unrelated':9}"
                shares = "  ".join(f"{lie} {100 * share:4.1f}" for lie, share in pushes.items())
                print(f"{kind:8}{group}  protocol {protocol:2}  {shares}", flush=True)


if __name__ == "__main__":
    main()
