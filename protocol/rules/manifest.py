"""The manifest: the TOML file that holds everything a run's peers must agree on.

The run id is the hash of the manifest's canonical form (RFC 8785 JSON of everything except the signature), so two runs
with the same name cannot mix. The owner signs the run id with Ed25519. The tables ``[model]``, ``[data]`` and
``[inner]`` are opaque to the protocol: they are flat tables of scalars that the node interprets.

This is consensus, and docs/spec/records.md is its specification. :mod:`.tables.settings` declares the fields, and the
rules that follow from them alone. This module adds the run's identity, its chains and who is admitted.
:mod:`.manifest_checks` has the rules across tables, and :mod:`.manifest_file` the file format.
"""

import json
import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, ClassVar, Self

import rfc8785
from blake3 import blake3
from pydantic import PrivateAttr, ValidationError, model_validator

from atoll.protocol.base.errors import ManifestError, SignatureError, VersionError
from atoll.protocol.base.validation_errors import explain
from atoll.protocol.diloco.round_schedule import Schedule
from atoll.protocol.diloco.staleness import OLDEST, Stale
from atoll.protocol.wire.box import open_pass, split_pass
from atoll.protocol.wire.identity import Signer, verify
from atoll.protocol.wire.messages import NO_DIGEST, Head, Member
from atoll.protocol.wire.passes import Passes
from atoll.protocol.wire.ticket import is_badge_of
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId

from .manifest_checks import (
    check_audits,
    check_combinations,
    check_current,
    check_fragments,
    check_rank,
    check_tensors,
)
from .manifest_file import (
    MAX_MANIFEST,
    automatic,
    read_manifest_file,
    read_toml,
    render_toml,
)
from .position import START, Position
from .stages import StageSchedule, check_stages, model_digest, stage_folder, stage_run_id, stage_tables
from .tables.canonical_form import manifest_bytes, written_fields
from .tables.defaults import SUGGESTED, with_version
from .tables.settings import Settings


class Manifest(Settings):
    """A run's manifest. Instances are immutable and always valid, but not necessarily signed."""

    SUGGESTED: ClassVar[Mapping[str, Mapping[str, Any]]] = SUGGESTED
    """The defaults that :meth:`make` fills in. They never apply when a manifest is read, which must be complete."""

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        check_combinations(self)
        check_current(self)
        if self.tuning.server and self.tuning_obstacle:
            raise ValueError(
                f"a server cannot tune a run with {self.tuning_obstacle}; leave out tuning.server, which "
                "`atoll run auto-tune --off` does in a live run"
            )
        check_audits(self)
        check_rank(self)
        check_fragments(self)
        check_tensors(self)
        if self.stages.count > 1:
            check_stages(self.stages, self.state, self.round)
            for index in range(self.stages.count):
                self._stage(index)  # Building a stage validates it.
        if self.signature and not self.owner:
            raise ValueError("there is a signature, but no owner; sign it again")
        size = len(self.canonical())
        if size > MAX_MANIFEST:
            raise ValueError(f"expected at most {MAX_MANIFEST} bytes, found {size}")
        return self

    # --- chains and phases

    @cached_property
    def stage_manifests(self) -> tuple[StageManifest, ...]:
        """The manifest of each pipeline stage. It is empty in a run without stages."""
        if self.stages.count == 1:
            return ()
        return tuple(self._stage(index) for index in range(self.stages.count))

    @property
    def chains(self) -> tuple[Manifest, ...]:
        """The manifest of each of the run's commit chains: one for each stage, or else this manifest alone."""
        return self.stage_manifests or (self,)

    @property
    def whole(self) -> Manifest:
        """The manifest of the whole model in this phase. Only for a stage is it another one."""
        return self

    @property
    def first(self) -> Manifest:
        """The manifest that the run address names, to which tickets and delegations refer."""
        return self

    @property
    def phase(self) -> int:
        """The number of the phase that this manifest governs (:mod:`.phases`)."""
        return 0

    @property
    def bases(self) -> tuple[Base, ...]:
        """The state from which each of ``whole.chains`` starts. The first phase has none."""
        return ()

    @property
    def start(self) -> Position:
        """The position before this chain's first commit. Outer steps, tokens and data continue across phases."""
        if not self.bases:
            return START
        base = self.bases[self.index]
        genesis = Head(NO_DIGEST, 0, 0, 0, base.head.outer_step)
        return Position(genesis, base.cursor, base.tokens)

    @property
    def index(self) -> int:
        """The position of this chain in ``whole.chains``."""
        return 0

    @property
    def subfolder(self) -> str:
        """Where a state folder keeps this chain's store and checkpoints. Stages and later phases have their own."""
        return ""

    @property
    def event_fields(self) -> dict[str, int]:
        """The fields that name this chain in an event."""
        return {}

    def whole_digest(self, outer_step: int, digests: Sequence[bytes]) -> bytes:
        """Return the digest of the whole model at an outer step, from the state digests of all :attr:`chains`."""
        return model_digest(self.first.run_id, outer_step, digests) if self.stage_manifests else digests[0]

    def _stage(self, index: int) -> StageManifest:
        try:
            stage = StageManifest.from_dict(stage_tables(self.model_dump(), index))
        except ManifestError as error:
            raise ValueError(f"stage {index}: {error}") from None
        stage._parent = self
        stage._index = index
        return stage

    # --- rules that depend on the whole run, also in a stage

    @property
    def has_seats(self) -> bool:
        """Whether the nodes that do not fit into a round stand by. Otherwise groups take turns."""
        return self.round.nodes > 0 and self.whole.stages.count == 1

    @property
    def is_elastic(self) -> bool:
        """Whether a commit may skip outer steps (:mod:`.counting.budget`).

        Stages must meet at the same outer steps, and delayed momentum and estimates of the rank count each of them.
        """
        counts_steps = self.whole.stages.count > 1 or self.outer.period > 1 or self.codec.window > 0
        return self.budget.by == "tokens" and not counts_steps

    @property
    def trains_through(self) -> bool:
        """Whether nodes train through a round however long it takes, because the overlap is the largest possible."""
        return self.is_elastic and self.round.overlap == self.round.inner_steps // self.round.fragments

    @property
    def stale(self) -> Stale:
        """The rule for stale contributions, which have missed rounds."""
        stale = super().stale
        return replace(stale, max_age=OLDEST) if stale.rule == "shorten" and self.trains_through else stale

    # --- construction

    @classmethod
    def from_dict(cls, raw: Mapping[str, Any]) -> Self:
        """Validate plain values and build a manifest from them.

        Raises:
            VersionError: The protocol or codec version is not supported.
            ManifestError: The values are invalid. The message lists every problem in one line.
        """
        try:
            return cls.model_validate(dict(raw))
        except ValidationError as error:
            raise ManifestError(explain(error, cls)) from None

    def replace(self, **changes: Any) -> Manifest:
        """Return an unsigned copy with some fields changed: ``manifest.replace(name="x", budget={"rounds": 12})``.

        Tables are merged, and other fields are replaced.
        """
        raw = self.model_dump(exclude={"owner", "signature"})
        for key, value in changes.items():
            if not (isinstance(value, Mapping) and key in raw):
                raw[key] = value
                continue
            raw[key] = {**raw[key], **value}
            if key == "codec" and "version" not in value:  # Another codec may have another version.
                del raw[key]["version"]
                raw[key] = with_version(raw[key])
        return Manifest.from_dict(raw)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy like pydantic's ``model_copy``, but validate it."""
        return self.model_validate(self.model_dump() | dict(update or {}))

    # --- run id and signature

    def written(self) -> dict[str, Any]:
        """Return the fields as they are written to a file, without the unused ones (:mod:`.tables.canonical_form`)."""
        return written_fields(self)

    def canonical(self) -> bytes:
        """Return the canonical form: RFC 8785 JSON of :meth:`written` without the signature."""
        signed = self.written()
        del signed["signature"]
        # All numbers of the canonical form are floats. As an integer, rfc8785 would reject 2^53.
        return rfc8785.dumps(json.loads(json.dumps(signed), parse_int=float))

    @cached_property
    def run_id(self) -> bytes:
        """The 32-byte BLAKE3 hash of the canonical form. Signing changes it, because it covers the owner."""
        return blake3(self.canonical()).digest()

    def sign(self, signer: Signer) -> Manifest:
        """Return a copy that is owned and signed by ``signer``."""
        owned = self.from_dict(self.written() | {"owner": signer.peer_id, "signature": ""})
        signature = signer.sign(manifest_bytes(owned.run_id))
        return self.from_dict(owned.written() | {"signature": signature.hex()})

    def check_signature(self, path: str | os.PathLike[str] = "FILE") -> None:
        """Verify the owner's signature.

        Args:
            path: The file that the manifest was read from, for the error message.

        Raises:
            SignatureError: The signature is missing or invalid.
        """
        if not self.owner or not self.signature:
            raise SignatureError(_not_signed(path))
        if not verify(PeerId(self.owner), manifest_bytes(self.run_id), bytes.fromhex(self.signature)):
            raise SignatureError(
                f"the signature of the manifest is not {self.owner}'s: it was changed after signing; get the "
                "original, or sign it again if it is yours"
            )

    def check_data(self) -> None:
        """Raise :class:`ManifestError` if the training data is not pinned by hash, since peers could then differ."""
        if not self.data.get("files"):
            raise ManifestError(
                "data.files: missing; expected the hash of the files, so that all peers train on the same data"
            )

    def __hash__(self) -> int:
        return hash((self.run_id, self.signature))

    # --- admission

    def admits(self, peer: str, passes: Passes | None = None) -> bool:
        """Return whether the manifest alone leaves ``peer`` free to take part.

        In a run with tickets this is true of every peer that is not banned, and ``Transport.admission`` decides.
        A node of a box shares the box's fate if its pass is among ``passes``, which are ``Transport.passes``.
        """
        return self._admits(peer, self.box_of(peer, passes))

    def admits_member(self, member: Member) -> bool:
        """Return whether ``member`` may be in a roster. The answer is the same on every peer and at all times."""
        box_pass, badge = split_pass(member.badge)
        box = member.peer  # A peer without a pass is a box of its own.
        if box_pass:
            if not self.has_boxes:
                return False
            opened = open_pass(self.first.run_id, member.peer, box_pass)
            if opened is None:
                return False
            box = opened.box
        if self.access.has_tickets:
            is_badge_valid = is_badge_of(badge, box, self.first.run_id, self.owner, self.granters)
        else:
            is_badge_valid = not badge
        return is_badge_valid and self._admits(member.peer, box)

    @property
    def granters(self) -> frozenset[str]:
        """The bootstrap peers whose badges are valid for every ticket. Only later phases have any."""
        return frozenset()

    def _admits(self, peer: str, box: str) -> bool:
        is_listed = self.access.admit != "list" or peer in self._admitted or box in self._admitted
        return is_listed and peer not in self._banned and box not in self._banned

    @cached_property
    def has_boxes(self) -> bool:
        """Whether the nodes of one machine may join as a box, which needs stages."""
        return self.ruleset.allows_boxes and self.whole.stages.count > 1

    def box_of(self, peer: str, passes: Passes | None = None) -> str:
        """Return the box of ``peer`` if the run has boxes and ``passes`` name one, or else ``peer`` itself."""
        return passes.box_of(peer) if passes is not None and self.has_boxes else peer

    @cached_property
    def _admitted(self) -> frozenset[str]:
        return frozenset(self.access.peers)

    @cached_property
    def _banned(self) -> frozenset[str]:
        return frozenset(self.access.banned)

    # --- TOML

    @classmethod
    def from_toml(cls, text: str | bytes) -> Manifest:
        """Parse a manifest without checking its signature. Raises the same errors as :meth:`from_dict`."""
        return cls.from_dict(read_toml(text))

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Manifest:
        """Read a manifest file. Error messages include the path.

        Raises:
            SignatureError: The file is a draft that still has :data:`AUTO` values.
            VersionError: The protocol or codec version is not supported.
            ManifestError: The file cannot be read or is invalid.
        """
        try:
            raw = read_toml(read_manifest_file(path))
            if automatic(raw):
                raise SignatureError(_not_signed(path))
            return cls.from_dict(raw)
        except VersionError as error:
            raise VersionError(f"{path}: {error}") from None
        except SignatureError as error:
            raise SignatureError(f"{path}: {error}") from None
        except ManifestError as error:
            raise ManifestError(_in_file(path, error)) from None

    def to_toml(
        self,
        comments: Mapping[str, Mapping[str, str]] = frozendict(),
        auto: Collection[tuple[str, str]] = (),
    ) -> str:
        """Return the manifest as TOML with a comment on each field. :meth:`from_toml` reads it back.

        Args:
            comments: Comments for the opaque tables, by table and key.
            auto: The (table, key) pairs to write as :data:`AUTO`. If there are any, the result is a draft that has to
                be completed by signing.
        """
        return render_toml(self, self.written(), comments, auto)


class StageManifest(Manifest):
    """The rules of one pipeline stage, which is a run of its own. It is derived, and never signed, sent or stored."""

    _parent: Manifest = PrivateAttr()
    _index: int = PrivateAttr()

    @property
    def whole(self) -> Manifest:
        return self._parent

    @property
    def index(self) -> int:
        """The number of the stage, from 0."""
        return self._index

    @property
    def subfolder(self) -> str:
        return "/".join(filter(None, (self._parent.subfolder, stage_folder(self._index))))

    @property
    def first(self) -> Manifest:
        return self._parent.first

    @property
    def phase(self) -> int:
        return self._parent.phase

    @property
    def bases(self) -> tuple[Base, ...]:
        return self._parent.bases

    @property
    def event_fields(self) -> dict[str, int]:
        return self._parent.event_fields | {"stage": self._index}

    @cached_property
    def run_id(self) -> bytes:
        return stage_run_id(self._parent.run_id, self._index)

    @cached_property
    def schedule(self) -> Schedule:
        return StageSchedule(**vars(self._parent.schedule))

    def admits(self, peer: str, passes: Passes | None = None) -> bool:
        return self._parent.admits(peer, passes)

    def admits_member(self, member: Member) -> bool:
        return self._parent.admits_member(member)


def _not_signed(path: str | os.PathLike[str]) -> str:
    command = f"atoll manifest sign {shlex.quote(os.fspath(path))} --key owner.key"
    return f"the manifest is not signed yet; sign it with: {command}"


def _in_file(path: str | os.PathLike[str], error: ManifestError) -> str:
    return str(error) if str(path) in str(error) else f"{path}: {error}"
