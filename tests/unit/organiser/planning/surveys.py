"""Surveys of runs that behave exactly as the planner predicts for their true machines."""

from functools import lru_cache
from typing import NamedTuple

from atoll.node.lookup.survey import Survey
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts.draft import Draft
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import Machine
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.organiser.planning.prediction import predict
from atoll.organiser.planning.traffic import TrafficPlan
from atoll.organiser.tuning.swarm import CARD
from atoll.protocol.status.attendance.hours import ALWAYS
from atoll.protocol.status.compute import witnesses
from atoll.protocol.status.compute.use import compute_use
from atoll.protocol.status.compute.volunteers import Volunteer
from atoll.protocol.status.compute.window import Window, rules_of
from atoll.protocol.status.compute.work import Work
from atoll.protocol.status.updates import CommitRow
from atoll.protocol.watch.links import LinkStatus

MBIT = 1e6 / 8
SPEED = 150_000.0
"""The tokens per second of a planned node."""


class Home(NamedTuple):
    """A volunteer's true machine, with rates in Mbit/s."""

    up: float = 20
    down: float = 100
    speed: float = SPEED
    is_open: bool = False


@lru_cache
def planned(*settings: str):
    """Return the manifest that ``atoll host`` plans for 10M parameters and eight homes."""
    options = {"preset": "10m", "nodes": 8, "tokens": 2 * 10**9, "data": ["private"], "settings": list(settings)}
    options |= {"batch": 32, "step_time": f"{32 * 512 / SPEED}s"}
    return make_draft(plan_for_host(PlanRequest.read(options)).draft()).manifest


def survey_of(manifest, homes, server=100.0, done=20, trained=None, helper_share=1.0, relayed=1.0):
    """Return the survey after ``done`` rounds. The homes beyond any seats stand by, and the server has its Mbit/s.

    ``trained`` is the tokens so far, if earlier rounds had other settings.
    """
    rules, batch, context = manifest.round, manifest.inner["batch"], manifest.model["context"]
    seated = homes[: rules.max_group] if manifest.has_seats else homes
    kinds = list(dict.fromkeys(seated))
    machines = tuple(
        Machine(seated.count(home), CARD, 1, home.up * MBIT, home.down * MBIT, None, not home.is_open, home.speed)
        for home in kinds
    )
    helper = server * MBIT * rules.helpers * helper_share
    job = Job(
        ModelShape.from_parameters(manifest.state.parameters, context=context),
        machines,
        1,
        "adamw",
        step_time=batch * context,
        silence=rules.silence,
        pace=rules.pace,
        relay=server * MBIT,
        helper=helper,
        relayed=relayed,
        is_checked=rules.robust,
        counts_tokens=manifest.is_elastic,
    )
    settings = Settings(
        batch,
        rules.inner_steps,
        manifest.codec.name,
        rules.fragments,
        rules.overlap,
        rules.max_group,
        density=manifest.codec.density,
        nodes=rules.nodes,
    )
    found = predict(job, settings)
    seconds = found.cycle / rules.fragments
    work, volunteers = {}, []
    for number, home in enumerate(homes):
        peer = f"node-{number:02}"
        if number >= len(seated):
            volunteers.append(Volunteer(peer, "standby"))
            continue
        share = found.share(kinds.index(home))
        traffic = found.round.sent[kinds.index(home)] + found.round.received[kinds.index(home)]
        work[peer] = Work(home.speed * seconds * found.utilisation, batch * context, share, share, traffic)
        link = LinkStatus(slow=share < 1, relayed=relayed)
        volunteers.append(
            Volunteer(peer, "seated", home.speed, 0, home.up * MBIT, home.down * MBIT, home.is_open, link)
        )
    tokens = round(sum(one.tokens * one.counted for one in work.values()))
    first = (trained or done * rules.fragments * tokens) - done * rules.fragments * tokens
    rows = [
        CommitRow(
            step, str(step), str(step - 1), step, step, first + step * tokens, 0, step * seconds, None, {}, work=work
        )
        for step in range(1, done * rules.fragments + 1)
    ]
    window = Window.of(rows, rules_of(manifest))
    testimony = witnesses.Testimony(window, found.round.seconds, witnesses.WITNESSES, [window] * witnesses.WITNESSES)
    use = compute_use(window, volunteers)
    return Survey(manifest, testimony, volunteers, use, server * MBIT, helper, 0.0)


def monthly_traffic(found):
    return TrafficPlan(found, Draft(), ALWAYS).month
