"""The manual's sizes are those that ``atoll plan`` calculates. A failure shows the row that the page should have."""

import json
import re
from pathlib import Path

import pytest

from atoll.__main__ import run

ROOT = Path(__file__).parents[3]
HOME = "--up 20Mbit --down 100Mbit --days 14"
FIVE_CARDS = "--parameters 8B --lora 16 --tokens 63M --machines examples/five_cards.toml"
TWELVE_CARDS = "--preset 150m --nodes 12 --gpu rtx3060"


@pytest.fixture
def plan(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def planned(line):
        assert run(["plan", *line.split(), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return planned


def page(name):
    return (ROOT / name).read_text("utf-8")


def section(name, heading):
    return page(name).partition(f"# {heading}\n")[2].partition("\n#")[0]


def rows_with_options(text):
    """Return the options and the further cells of each row that starts with options, or adds some to the last ones."""
    rows = []
    for is_same, options, cells in re.findall(r"^\| (The same with )?`(--[^`]*)`[^|]*\| (.*) \|$", text, re.MULTILINE):
        rows.append((f"{rows[-1][0]} {options}" if is_same else options, cells.split(" | ")))
    assert rows
    return rows


def size(count):
    return f"{count / 1e12:.1f} TB" if count >= 1e12 else f"{count / 1e9:.0f} GB"


def monthly_traffic(found):
    """Return what a volunteer moves, and what the server sends, in 30 days."""
    months = found["seconds_to_finish"] / (30 * 86400)
    return size(found["volunteer_traffic"]["per_month"]), size(found["server_traffic"]["outbound"] / months)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "gibibytes"), [("--gpu rtx3060", 10.5), ("--gpu t4", 14.5), ("--gpu rtx3060 --gpu-memory 12GiB", 11.5)]
)
def test_a_plan_leaves_a_geforce_cards_desktop_its_memory(plan, options, gibibytes):
    (machine,) = plan(f"--preset tiny --nodes 4 {options}")["machines"]
    assert machine["device_capacity"] == gibibytes * 2**30


@pytest.mark.slow
def test_the_large_runs(plan):
    without_names = re.sub(r"(?m)^\|[^|]*", "", section("docs/reference/results.md", "Large runs"))
    for options, shown in rows_with_options(without_names):
        found = plan(options)
        shares = [f"{100 * found[name]:.0f} %" for name in ("utilisation", "goodput")]
        assert shown == [*shares, found["bottleneck"] or "none"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "row_start"),
    [
        ("--preset 150m --gpu rtx3060", "`150m` preset | RTX 3060, 12 GB"),
        ("--preset 1b --gpu rtx4090", "`1b` preset | RTX 4090, 24 GB"),
        ("--parameters 8B --lora 16 --base-dtype nf4 --open-ports --gpu rtx3060", "open ports | RTX 3060, 12 GB"),
    ],
)
def test_what_a_volunteer_needs(plan, options, row_start):
    found = plan(f"{options} --nodes 12 {HOME}")
    (machine,) = found["machines"]
    sizes = machine["host_memory"], machine["disk"], found["volunteer_traffic"]["per_month"]
    row = " | ".join([row_start, *map(size, sizes)])
    assert row in page("docs/volunteer.md"), row


@pytest.mark.slow
def test_the_traffic_of_a_plan(plan):
    for options, (settings, *traffic) in rows_with_options(
        section("docs/reference/results.md", "The traffic of a plan")
    ):
        found = plan(f"{options} {HOME}")
        assert settings.startswith("`{codec}`, {inner_steps} steps".format(**found["settings"]))
        assert tuple(traffic) == monthly_traffic(found)


@pytest.mark.slow
def test_the_alternatives_to_a_swarm(capsys, monkeypatch):
    monkeypatch.chdir(ROOT)
    for options, shown in rows_with_options(section("docs/alternatives.md", "Friends, your own card or a rented one")):
        assert shown == compared(options, capsys), options
    together, alone, rented = (cell.partition(",")[0] for cell in compared(FIVE_CARDS, capsys))
    assert f"{together}. Their RTX 4090 alone takes {alone}, and an H100 {rented}." in page("README.md")


def compared(options, capsys):
    """Return the time and the cost of each way in a plan's comparison."""
    assert run(["plan", *options.split()]) == 0
    row = r"(?m)^  \w.*?  +(\S+ \w+)(?: \(.*?\))? +\S+ \w+ +((?:under )?\$\S+)"
    ways = re.findall(row, capsys.readouterr().out)
    return [", ".join(way) for way in ways]


@pytest.mark.slow
def test_what_a_node_writes(plan):
    for options, shown in rows_with_options(section("docs/reference/memory.md", "Disk writes")):
        writes = plan(f"{options} --days 14")["disk_writes"]
        sizes = writes["per_day"], writes["parts"]["data"], writes["per_pause"]
        assert shown == [str(writes["checkpoint_every"]), *(f"{count / 1e9:.0f}" for count in sizes)], options


@pytest.mark.slow
@pytest.mark.parametrize("preset", ["150m", "1b"])
def test_the_servers_disk(plan, preset):
    disk = plan(f"--preset {preset}")["server_disk"]
    row = " | ".join(
        [f"`{preset}`", *(size(disk[key]) for key in ("with_observer", "without_observer", "archive_size"))]
    )
    assert row in page("docs/reference/server.md"), row


@pytest.mark.slow
def test_the_example_of_the_readme_and_the_hosting_guide(plan):
    found = plan(f"{TWELVE_CARDS} {HOME}")
    readme, guide = (" ".join(page(name).split()) for name in ("README.md", "docs/host.md"))
    volunteer, server = monthly_traffic(found)
    assert f"{volunteer} a month each, and their server sends {server}" in readme
    parameters = found["parameters"]
    assert (
        f"{16 * parameters / 1e9 + 1:.1f} GB for the {parameters / 1e6:.0f}M parameters of the `150m` preset" in guide
    )
