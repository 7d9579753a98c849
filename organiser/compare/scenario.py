"""The conditions of a run that a manifest does not describe: the peers and their speeds."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from atoll.protocol.base.errors import ConfigError
from atoll.protocol.base.validation_errors import explain
from atoll.protocol.rules.manifest import Manifest

MAX_PEERS = 64
PRECISION: Final = "float32"
"""Rows are compared with stored ones, so their arithmetic must not depend on a timing of the CPU."""

_FAULTS = "the engine's simulator for faults (docs/dev/testing.md)"
RETIRED = {
    "budget": "the row's own tokens",
    "idle": "peers of equal speed, since no node waits for slower ones",
    "lost": _FAULTS,
    "void": _FAULTS,
    "deaths": _FAULTS,
    "delay": "manifest.round.overlap",
    "left_out": 'manifest.round.stale = "drop"',
    "fragments": "manifest.round.fragments",
    "rank": 'manifest.codec.name = "lowrank" and manifest.codec.rank',
}
"""The settings that only identify stored runs, each with its replacement."""
_NOT_REAL = {
    "method": "data-parallel training is always simulated",
    "speeds": "the nodes of one machine are equally fast",
    "data_seed": "manifest.model.seed sets the data order",
}
"""The settings that real nodes do not support, each with the reason or an alternative."""


class Scenario(BaseModel):
    """The conditions of one run.

    Simulated time is counted in *ticks*. In one tick, a peer of speed v trains on v × ``inner.batch`` sequences.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", strict=False, allow_inf_nan=False)

    method: Literal["diloco", "data-parallel"] = "diloco"
    """``data-parallel`` uses one optimizer, and averages the gradients of all peers' batches in every step."""
    peers: int = Field(default=4, ge=1, le=MAX_PEERS)
    speeds: tuple[Annotated[float, Field(gt=0, le=64)], ...] = ()
    """One speed per peer. If empty, every peer has speed 1."""
    rate: float = Field(default=1.0, gt=0, le=100)
    """A factor on the inner learning rates."""
    data_seed: int = Field(default=0, ge=0, le=2**31)
    """An offset for the seed that orders the training text. It does not change the initial weights."""
    step_time: float | None = Field(default=None, gt=0, le=10_000)
    """The seconds per tick, used for time-triggered rounds and wall time. None if it is not known in advance."""
    real: bool = False
    """Whether the run uses real nodes on this machine instead of simulated peers."""
    again: int = Field(default=0, ge=0, le=2**31)
    """Numbers the repetitions of a run with real nodes, whose results vary from run to run."""

    # The fields of RETIRED.
    budget: Literal["tokens", "time", "wall"] = "tokens"
    idle: bool = False
    lost: float = 0.0
    void: float = 0.0
    deaths: tuple[tuple[int, float, float], ...] = ()
    delay: int | None = None
    left_out: Literal["keep", "drop", "residual"] = "keep"
    fragments: int = 1
    rank: int = 0

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = []
        if self.speeds and len(self.speeds) != self.peers:
            problems.append(f"speeds specifies {len(self.speeds)} peers, but peers = {self.peers}")
        if self.method == "data-parallel" and (extra := self.changed(("speeds", "real"))):
            problems.append(f'method = "data-parallel" does not support {", ".join(extra)}; remove these settings')
        if self.real:
            refused = [f"{key} ({_NOT_REAL[key]})" for key in self.changed(_NOT_REAL)]
            if refused:
                problems.append(f"real nodes do not support {', '.join(refused)}; remove these, or use simulated peers")
        elif self.again:
            problems.append("again needs real nodes, because simulated runs are deterministic; set data_seed instead")
        if problems:
            raise ValueError("; ".join(problems))
        return self

    @classmethod
    def of(cls, table: Mapping[str, Any], where: str) -> Scenario:
        """Validate a scenario table.

        Raises:
            ConfigError: The table is invalid. The message starts with ``where`` and lists every problem.
        """
        try:
            return cls.model_validate(dict(table))
        except ValidationError as error:
            raise ConfigError(f"{where}: {explain(error, cls)}") from None

    @classmethod
    def for_run(cls, manifest: Manifest, table: Mapping[str, Any], where: str) -> Scenario:
        """Like :meth:`of`, but by default with the peers that ``manifest`` is planned for, if it says so."""
        nodes = manifest.round.nodes
        if "peers" in table or not nodes:
            return cls.of(table, where)
        if table.get("speeds") and isinstance(table["speeds"], list):
            nodes = len(table["speeds"])
        elif nodes > MAX_PEERS:
            raise ConfigError(
                f"{where}: the run is planned for {nodes} nodes, but a comparison has at most {MAX_PEERS} peers; let "
                "fewer divide its batch with --peers"
            )
        return cls.of({**table, "peers": nodes}, where)

    def to_table(self) -> dict[str, Any]:
        """Return the settings as they are stored. An unset ``delay`` is left out, as in older results."""
        return self.model_dump(exclude={"delay"} if self.delay is None else None)

    def changed(self, keys: Iterable[str]) -> list[str]:
        """Return those of ``keys`` that do not have their default values."""
        return [key for key in keys if getattr(self, key) != Scenario.model_fields[key].default]
