"""The sentences about a run that the page, ``atoll status`` and the alerts show."""

from collections.abc import Mapping

from atoll.protocol.base.units import format_duration, several
from atoll.protocol.membership.newcomers import Admissions
from atoll.protocol.wire.ticket import format_time

from ..audits import Audits
from .judgements import date_status, expected_end, is_resting
from .model import RunView

NAME_AUDITOR = "atoll run audit ADDRESS --key owner.key --auditor NAME"
PLAIN_OBSTACLES = {"round.robust = false": "no robust merging"}
"""Volunteers read these sentences, and do not know the names of settings."""


def describe_return(view: RunView) -> str | None:
    """Return a clause that says when the nodes of a resting run will come, unless they are due already."""
    outlook = view.outlook
    if outlook is None or outlook.resumes_at is None or not is_resting(view):
        return None
    wait = outlook.resumes_at - outlook.time
    return f"that is usual at this time, and nodes are expected in {format_duration(wait)}" if wait > 10 else None


def describe_date(view: RunView) -> str | None:
    """Return the sentences that name the run's date, and say whether it will be met."""
    outlook = view.outlook
    status = date_status(view)
    if outlook is None or outlook.until is None or status is None:
        return None
    date = f"The run's deadline is {format_time(outlook.until)}"
    end = expected_end(view)
    if status == "on_time":
        return f"{date}, and it is on time."
    if end is None:
        if status == "late":
            return f"{date}, and it will end late."
        return f"{date}. Whether it will be met shows once the run advances."
    cause = ""
    if outlook.is_tuned and status == "late":
        cause = ", because its learning rate still has to decay"
    elif outlook.is_tuned:
        cause = ", because its data allows no more tokens"
    return f"{date}, and it will end about {format_duration(abs(end - outlook.until))} {status}{cause}."


def describe_audits(audits: Audits, names: Mapping[str, str], now: float, *, is_silent: bool = False) -> str:
    """Return the sentences that say who audits the run and when it last did, or why nobody does.

    Args:
        audits: The run's audits.
        names: The known names by peer id.
        now: The Unix time.
        is_silent: The result of :func:`.judgements.is_auditor_silent`.
    """
    if audits.obstacle:
        return f"Nobody audits this run, because it has {PLAIN_OBSTACLES.get(audits.obstacle, audits.obstacle)}."
    if not audits.auditor:
        return f"Nobody audits this run. The organiser can appoint an auditor with `{NAME_AUDITOR}`."
    short_id = f"…{audits.auditor[-6:]}"
    name = names.get(audits.auditor)
    subject = f"The auditor is {name} ({short_id})." if name else f"The auditor is {short_id}."
    if not audits.is_known:
        return f"{subject} Its records are not available here, so failed audits are not shown."
    return " ".join([subject, *_describe_activity(audits, now, is_silent=is_silent)])


def describe_seats(seats: Admissions) -> str:
    """Return the sentences that tell a visitor how a stranger gets a seat, and whether the run is protected."""
    sentences = [
        "Anybody can join. Newcomers enter a few at a time, and are trusted once audits have confirmed their work.",
        f"Trusted nodes: {seats.trusted}. Newcomers: {seats.newcomers}. Waiting: {seats.waiting}.",
    ]
    if not seats.is_protected:
        sentences.append("The run is unprotected until its newcomers have passed, because too few trusted nodes train.")
    if not seats.has_auditor:
        sentences.append("No auditor is working, so nobody new enters unless the run lacks a quorum.")
    return " ".join(sentences)


def _describe_activity(audits: Audits, now: float, *, is_silent: bool) -> list[str]:
    activity = audits.activity
    sentences = []
    if activity.audits:
        age = format_duration(round(max(now - activity.audited_at, 0.0)))
        sentences.append(f"It has done {several(activity.audits, 'audit')}, the last {age} ago.")
    if audits.active_at is None:
        sentences.append("The auditor has not reported yet.")
    elif is_silent:
        sentences.append(f"The auditor has been silent for {format_duration(now - audits.active_at)}.")
    elif activity.obstacle:
        sentences.append(f'Its last attempt has failed: "{activity.obstacle}".')
    elif not activity.audits:
        sentences.append("It has not finished an audit yet.")
    return sentences
