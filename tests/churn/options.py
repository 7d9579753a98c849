"""The options of ``python -m tests.churn``."""

import argparse
import sys
from collections.abc import Sequence

from bench.support.options import above_zero, at_least, output

from atoll.protocol.base.errors import AtollError
from atoll.protocol.diloco.overlap import Merge

from ..commands import add_faults
from ..simulated.schedules import KINDS, NAMED
from .manifests import manifest_of
from .scenarios import SCENARIOS, world_named
from .settings import CONDUCTS, SOME, draw, draw_sizes

DESCRIPTION = """Run simulated swarms under faults, check the protocol's invariants, and report what the faults cost.

By default the run is one that `atoll host` would plan, and its peers are volunteers at home. The exit code is 1 after
a violation (slowness is none), 2 for a mistake in the command and 130 after Ctrl-C."""
PARAMETERS = {"home": 1 << 14, "plain": 128}
WITH_SCENARIO = {"scenario", "rounds", "set", "faults", "every", "back", "dishonest"}
WITH_SCENARIO |= {"ledger", "luck", "strict", "seed", "seeds", "expect", "json", "jobs"}
LEAST_PARAMS = 1 << 14
"""The smallest model for slow links. With a smaller one, they would mostly carry control messages."""


def span(text: str) -> tuple[int, int]:
    """Parse ``A..B`` or ``A``."""
    first, dots, last = text.partition("..")
    low, high = int(first), int(last if dots else first)
    if low > high:
        raise ValueError(text)
    return low, high


def numbers(text: str) -> list[int]:
    """Parse ``A..B,C``, and return each number once."""
    return list(dict.fromkeys(seed for low, high in map(span, text.split(",")) for seed in range(low, high + 1)))


def expectation(text: str) -> tuple[int, str]:
    """Parse ``SEED:TEXT``."""
    seed, _, violation = text.partition(":")
    if not violation:
        raise ValueError(text)
    return int(seed), violation


def _add_run(add) -> None:
    add(
        "--scenario",
        choices=list(SCENARIOS),
        help="a real model on real cards and links, with the faults that --faults names; "
        + "; ".join(f"{name}: {scenario.about}" for name, scenario in SCENARIOS.items()),
    )
    add(
        "--unplanned",
        action="store_true",
        help="instead of a run that `atoll host` plans: a manifest with only the features that other options name",
    )
    add("--planned", type=at_least(1), help="the number of peers that a new run is planned for [by the seed]")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="set a field of a new run, as in `atoll host`")
    add("--params", type=at_least(1), help="the model's parameters [about 16384, or 128 in a plain swarm]")
    add("--inner-steps", type=at_least(1), default=20)
    add("--overlap", type=at_least(0), help="round.overlap; with --unplanned and --vary, the most that is drawn")
    add("--merge", choices=[str(rule) for rule in Merge])
    add("--fragments", type=at_least(1))
    add("--quorum", type=at_least(1))
    add("--max-group", type=at_least(1))
    add("--silence", type=above_zero, help="the failure timeout in seconds")
    add("--stale", choices=["keep", "shorten", "drop"])
    add("--robust", action="store_true", help="use robust merging and group scaling, and let one peer send bad updates")
    add("--allowance", type=at_least(1), help="--robust with this allowance and a majority quorum")
    add("--tickets", action="store_true", help="admit by ticket; without --changes, one expires and one is revoked")
    add("--archive", action="store_true", help="add an archive that crashes, and finally erase every node's disk")
    add("--changes", type=at_least(0), default=0, metavar="N", help="run until the owner has made N changes")


def _add_swarm(add) -> None:
    add("--swarm", choices=list(PARAMETERS), help="plain: symmetric links, no relay [home, or plain with --unplanned]")
    add("--peers", type=span, default=(8, 8), metavar="N|A..B", help="the peers that come; seeds take a range in turn")
    add("--open", type=at_least(0), metavar="N", help="the peers with an open port [by the seed, up to a third]")
    add("--punches", type=at_least(0, float), metavar="SHARE", help="the pairs that can punch a hole [by the seed]")
    add(
        "--helper",
        type=at_least(0, float),
        metavar="FACTOR",
        help="the server helps with this many uplinks [by the seed]",
    )
    add("--speeds", type=at_least(1, float), metavar="FACTOR", help="the fastest peer relative to the slowest [10]")
    add("--step-time", type=above_zero, default=1.0, help="the virtual seconds of a usual inner step")
    add("--latency", type=at_least(0, float), help="the one-way delay in seconds [0.03]")
    add("--bandwidth", type=above_zero, default=float("inf"), help="each peer's upload in bytes per second")
    add(
        "--averaging",
        type=span,
        metavar="N|A..B",
        help="slow the links until averaging takes this percentage of the training time [10..30 at home]",
    )
    add("--unequal", action="store_true", help="give a third of the peers slow uplinks, which half of them declare")
    add(
        "--dishonest",
        choices=[*CONDUCTS, SOME],
        help=f"how the last peer, which opens a port first, cheats; {SOME}: in every fourth seed, each way in turn",
    )
    add("--keep", type=at_least(0, float), help="seconds between savings of progress, or 0 [a quarter of a round]")
    add(
        "--computing",
        type=at_least(0, float),
        default=0.0,
        metavar="N",
        help="the longest offloaded call, as a percentage of the failure timeout; --vary may draw less",
    )
    add("--every", type=above_zero, help="the mean seconds between faults [one in 20 rounds for each peer]")
    add("--back", type=at_least(0, float), help="the mean seconds until a fault ends [two rounds]")
    add("--vary", action="store_true", help="draw the latency and the faults' pace, and with --unplanned the rules too")


def _parser() -> argparse.ArgumentParser:
    # The replay command recognises options only by their whole names.
    parser = argparse.ArgumentParser(prog="python -m tests.churn", description=DESCRIPTION, allow_abbrev=False)
    _add_run(parser.add_argument_group("the run").add_argument)
    _add_swarm(parser.add_argument_group("the swarm").add_argument)
    add_faults(parser, KINDS, NAMED)
    length, seeds, add = (
        parser.add_mutually_exclusive_group(),
        parser.add_mutually_exclusive_group(),
        parser.add_argument,
    )
    length.add_argument("--hours", type=above_zero, default=0.5, help="the virtual hours for which faults strike")
    length.add_argument("--rounds", type=at_least(1), help="instead of hours: about as long as so many rounds take")
    seeds.add_argument("--seed", type=int, default=0)
    seeds.add_argument("--seeds", type=numbers, metavar="A..B,C", help="many seeds, instead of --seed")
    add("--luck", type=at_least(0), default=0, metavar="N", help="change the network's random numbers, not the faults")
    add(
        "--score",
        action="store_true",
        help="go on until a budget is finished: the tokens that the peers can train while faults strike",
    )
    add("--strict", action="store_true", help="let a remark on slowness fail a seed too")
    add("--ledger", action="store_true", help="print where each peer's time went")
    add(
        "--expect",
        type=expectation,
        action="append",
        default=[],
        metavar="SEED:TEXT",
        help="a known fault: the seed must have a violation with this text, and none that is not listed",
    )
    add("--json", type=output, metavar="FILE", help="write a line for each seed; --seeds skips those that it holds")
    add("--jobs", type=at_least(1), default=1, metavar="N", help="the processes that share the seeds [1]")
    return parser


def _with_scenario(parser: argparse.ArgumentParser, args: argparse.Namespace, words: Sequence[str]):
    given = {word[2:].partition("=")[0] for word in words if word.startswith("--")}
    if others := sorted(given.difference(WITH_SCENARIO)):
        parser.error(f"a scenario has its own run and machines; leave out --{', --'.join(others)}")
    args.faults = args.faults if "faults" in given else []
    args.rounds = args.rounds or SCENARIOS[args.scenario].rounds
    try:
        world_named(args.scenario, args.seed, args.rounds, tuple(args.set))
    except (AtollError, ValueError) as error:
        parser.error(f"these options make no run: {error}")
    return args


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the options. Exits with code 2 if they make no run for one of the seeds."""
    parser = _parser()
    args = parser.parse_args(arguments)
    if args.scenario is not None:
        return _with_scenario(parser, args, sys.argv[1:] if arguments is None else arguments)
    args.swarm = args.swarm or ("plain" if args.unplanned else "home")
    args.params = args.params or PARAMETERS[args.swarm]
    is_home, seeds = args.swarm == "home", args.seeds or [args.seed]
    drawn = ["latency", "every", "back", *(["quorum", "silence"] if args.unplanned else [])]
    refused = {
        f"slow links need --averaging of 1 % or more, and {LEAST_PARAMS} --params or more": (
            (is_home or args.averaging) and (args.params < LEAST_PARAMS or (args.averaging or (1,))[0] < 1)
        ),
        "--peers is 1 or more": args.peers[0] < 1,
        "--punches is a share from 0 to 1, such as 0.7": (args.punches or 0) > 1,
        "--tickets needs 2 or more --peers": args.tickets and args.peers[0] < 2,
        f"--quorum {args.quorum} is more than --peers or --max-group: no round could be made": (
            (args.quorum or 0) > min(args.peers[0], args.max_group or args.peers[0])
        ),
        "--swarm plain needs --unplanned": not is_home and not args.unplanned,
        "--planned and --set describe a new run; leave out --unplanned": args.unplanned and (args.planned or args.set),
        "--open, --punches and --speeds need --swarm home": (
            not is_home and (args.open, args.punches, args.speeds) != (None, None, None)
        ),
        "--dishonest needs a robust run without --changes": (
            args.dishonest and (args.changes or (args.unplanned and not (args.robust or args.allowance)))
        ),
        "--score needs a run that does not change; leave out --changes": args.score and args.changes,
        "--expect names a seed that is not run": any(seed not in seeds for seed, _ in args.expect),
    }
    for name in drawn if args.vary else []:
        refused[f"--vary draws --{name} from the seed; leave one of them out"] = getattr(args, name) is not None
    if any(refused.values()):
        parser.error("; ".join(message for message, applies in refused.items() if applies))
    args.latency = 0.03 if args.latency is None else args.latency
    for seed in seeds:
        try:
            settings = draw(args, seed)
            draw_sizes(args, settings, seed)  # It may choose another codec.
            manifest_of(args, settings, seed)
        except (AtollError, ValueError) as error:
            parser.error(f"with seed {seed} these options make no run: {error}")
    return args
