"""The JSON fields that ``atoll status`` and ``atoll verify`` share with the page's ``/api/run``."""

from collections.abc import Mapping
from typing import Any

from atoll.protocol.membership.newcomers import Admissions

from ..audits import Audits
from . import judgements
from .model import RunView
from .sentences import describe_audits, describe_date, describe_seats

Json = dict[str, Any]


def outlook_json(view: RunView) -> Json:
    """Return the fields about the run's end, which ``atoll status --json`` has too."""
    return {
        "eta_seconds": rounded(judgements.remaining_seconds(view)),
        "until": None if view.outlook is None else view.outlook.until,
        "date_status": judgements.date_status(view),
        "date_summary": describe_date(view),
        "resting": judgements.is_resting(view),
    }


def audits_json(audits: Audits, names: Mapping[str, str], now: float, *, is_silent: bool = False) -> Json:
    """Return the field ``audits``, which ``status`` and ``verify`` have too. See :func:`.describe_audits`."""
    activity = audits.activity
    return {
        "auditor": audits.auditor or None,
        "name": names.get(audits.auditor) or None,
        "summary": describe_audits(audits, names, now, is_silent=is_silent),
        "obstacle": audits.obstacle or None,
        "removes": audits.removes,
        "count": activity.audits if audits.is_used else None,
        "last_audit_time": activity.audited_at or None,
        "last_report_time": audits.active_at,
        "silent": is_silent,
        "error": activity.obstacle or None,
    } | _seat_fields(audits.seats)


def _seat_fields(seats: Admissions | None) -> Json:
    if seats is None:
        return {}
    counts = {"trusted": seats.trusted, "newcomers": seats.newcomers, "waiting": seats.waiting}
    return {"seats": counts | {"protected": seats.is_protected, "summary": describe_seats(seats)}}


def audit_fields(view: RunView, now: float) -> Json:
    """Return the field ``audits`` of a view at a Unix time."""
    if view.audits is None:
        return {"audits": None}
    return {"audits": audits_json(view.audits, view.names, now, is_silent=judgements.is_auditor_silent(view, now))}


def rounded(value: float | None) -> float | None:
    """Round to five significant digits, which keeps responses small."""
    return None if value is None else float(f"{value:.5g}")
