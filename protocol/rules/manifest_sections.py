"""The typed tables of a manifest and the types of their fields, in one place. :mod:`.tables` defines them."""

from .tables.access_section import MAX_PEERS, AccessSection
from .tables.audit_section import AuditSection
from .tables.budget_section import BudgetSection
from .tables.codec_section import CodecSection
from .tables.outer_section import OuterSection
from .tables.round_section import RoundSection, rounds_in_flight
from .tables.state_section import MAX_LAYERS, MAX_TENSORS, StateSection
from .tables.tuning_section import TuningSection
from .tables.values import (
    MAX_KEYS,
    MAX_SAFE_INTEGER,
    MAX_TEMPLATE,
    MAX_TEXT,
    SECONDS,
    Columns,
    Count,
    Layers,
    Numbers,
    Scalar,
    Scalars,
    Section,
    Strings,
    Table,
    check_peer_id,
)

__all__ = [
    "MAX_KEYS",
    "MAX_LAYERS",
    "MAX_PEERS",
    "MAX_SAFE_INTEGER",
    "MAX_TEMPLATE",
    "MAX_TENSORS",
    "MAX_TEXT",
    "SECONDS",
    "AccessSection",
    "AuditSection",
    "BudgetSection",
    "CodecSection",
    "Columns",
    "Count",
    "Layers",
    "Numbers",
    "OuterSection",
    "RoundSection",
    "Scalar",
    "Scalars",
    "Section",
    "StateSection",
    "Strings",
    "Table",
    "TuningSection",
    "check_peer_id",
    "rounds_in_flight",
]
