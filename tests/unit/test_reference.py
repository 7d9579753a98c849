"""The generated reference pages match the code."""

import re

import pytest
import typer.main

from atoll.__main__ import app
from tests.reference import COMMAND, DOCS, PAGES, commands, commands_page, parameter_row


@pytest.mark.skipif(not DOCS.exists(), reason="the documents are not beside the tests")
@pytest.mark.parametrize("page", PAGES)
def test_the_reference_page_is_current(page):
    assert (DOCS / page).read_text(encoding="utf-8") == PAGES[page](), f"{page} is stale: run `{COMMAND}`"


def rows_of(section):
    """Return the filled cells of each row of a section's table, and the commands to which the row is limited."""
    lines = [line[2:-2].replace("\\|", "\0").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    rows = []
    for cells in lines[2:]:
        users = cells.pop() if lines[0][-1] == "Commands" else ""
        rows.append(([cell.replace("\0", "|") for cell in cells if cell], users))
    return rows


def test_a_reader_finds_each_option_of_each_command_once_and_no_others():
    parts = re.split(r"(?m)^###? (.+)$", commands_page())[1:]
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    assert 2 * len(sections) == len(parts), "two headings are the same"
    for name, command in commands(typer.main.get_command(app), "atoll"):
        found = [cells for cells, _ in rows_of(sections[name])]
        for group, flags in re.findall(r"(?m)^- \[(.+?)\]\(.+?\): (.+)$", sections[name]):
            for cells, users in rows_of(sections[group]):
                is_named = any(f"`{flag}`" in flags for flag in re.findall(r"--[\w-]+|(?<=^`)ADDRESS", cells[0]))
                if is_named and (not users or name.removeprefix("atoll ") in users.split(", ")):
                    found.append(cells)
        rows = [parameter_row(command, parameter) for parameter in command.params if not parameter.hidden]
        assert sorted(found) == sorted([cell for cell in row if cell] for row in rows), name
