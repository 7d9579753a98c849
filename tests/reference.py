"""Generate docs/reference/commands.md and docs/reference/manifest.md from the code: ``python -m tests.reference``.

The command reference follows the typer application, and the manifest reference follows the pydantic models. A new
command, option, table or field appears without a change to this file.
"""

import dataclasses
import inspect
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import typer.main
from pydantic import BaseModel

from atoll.__main__ import app
from atoll.cli.options.help import explain, usage_of
from atoll.node.models import config
from atoll.protocol.rules.field_marks import NewRuns
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.versions import RETIRED

DOCS = Path(__file__).parents[1] / "docs" / "reference"
COMMAND = "python -m tests.reference"
GENERATED = f"This page is generated from the code by `{COMMAND}`. Edit the code, not the page."
FIELD_COLUMNS = ["Field", "Values", "Default", "Meaning"]
PARAMETER_COLUMNS = ["Argument", "Default", "Environment", "Meaning"]

Row = tuple[str, ...]


@dataclasses.dataclass
class SharedOption:
    """An option with the commands that take it, and the first heading under which a ``--help`` shows it."""

    flag: str
    commands: list[str] = dataclasses.field(default_factory=list)
    panel: str | None = None

    @property
    def group(self) -> str:
        return self.panel or "General"


def prose(text: str | None) -> str:
    """Return a help text or docstring as one line of Markdown."""
    text = re.sub(r":\w+:`~?([^`]+)`", r"`\1`", text or "").replace("``", "`").replace("\\[", "[").replace("\b", "")
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"([<*])", r"\\\1", part) for part in parts[::2]]
    return "`".join(parts)


def paragraph(text: str) -> str:
    """Return a paragraph of a command's help, as a code block if it is an example command."""
    if re.match(r"\s*(\w+=\S+ +)*atoll ", text):
        return "\n".join(f"    {line.strip()}" for line in text.splitlines())
    return prose(text)


def table(heading: list[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table without the columns that are empty in every row."""
    used = [column for column in range(len(heading)) if any(row[column] for row in rows)]
    lines = [heading, ["---"] * len(heading), *rows]
    return "\n".join("| " + " | ".join(line[i].replace("|", "\\|") for i in used) + " |" for line in lines)


def parameter_row(command: Any, parameter: Any) -> Row:
    """Return the usage, default, environment variable and help text of an argument or option."""
    text, default = explain(parameter)
    usage = usage_of(command, parameter) + (" ..." if parameter.multiple else "")
    shown = "required" if parameter.required else f"`{default}`" if re.fullmatch(r"\S+", default) else prose(default)
    return f"`{usage}`", shown, f"`{parameter.envvar}`" if parameter.envvar else "", prose(text)


def commands(command: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yield a command and all of its visible subcommands with their full names."""
    yield name, command
    for word, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from commands(child, f"{name} {word}")


def visible(command: Any) -> list[Any]:
    return [parameter for parameter in command.params if not parameter.hidden]


def shared_options(found: list[tuple[str, Any]]) -> dict[Row, SharedOption]:
    """Return the rows that several commands have word for word. Of what a command requires, only ADDRESS is shared."""
    options: dict[Row, SharedOption] = {}
    for name, command in found:
        for parameter in visible(command):
            is_address = parameter.required and usage_of(command, parameter) == "ADDRESS"
            if is_address or (parameter.param_type_name == "option" and not parameter.required):
                flag = "ADDRESS" if is_address else max(parameter.opts, key=len)
                option = options.setdefault(parameter_row(command, parameter), SharedOption(flag))
                option.commands.append(name.removeprefix("atoll "))
                option.panel = option.panel or parameter.rich_help_panel
    return {row: option for row, option in options.items() if len(option.commands) > 1}


def anchor(heading: str) -> str:
    return "#" + re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def command_blocks(name: str, command: Any, shared: dict[Row, SharedOption]) -> Iterator[str]:
    """Yield a command's help, the table of its own options, and links that name its shared ones."""
    yield f"## {name}"
    paragraphs = inspect.cleandoc(command.help or "").split("\f")[0].split("\n\n")
    yield from (paragraph(text) for text in paragraphs if text and not re.fullmatch("Examples?:", text))
    rows = [parameter_row(command, parameter) for parameter in visible(command)]
    own = [row for row in rows if row not in shared]
    if own:
        yield table(PARAMETER_COLUMNS, own)
    flags: dict[str, list[str]] = {}
    for option in (shared[row] for row in rows if row in shared):
        flags.setdefault(option.group, []).append(f"`{option.flag}`")
    if flags:
        yield "Shared options:"
        yield "\n".join(f"- [{group}]({anchor(group)}): {', '.join(names)}" for group, names in flags.items())


def shared_blocks(shared: dict[Row, SharedOption]) -> Iterator[str]:
    """Yield a table for each group. A flag that has several rows gets the names of the commands for each."""
    yield "## Shared options"
    yield "If an option has several rows, the column *Commands* says which one applies."
    uses = Counter(option.flag for option in shared.values())
    groups: dict[str, list[tuple[str, Row]]] = {}
    for row, option in shared.items():
        users = ", ".join(option.commands) if uses[option.flag] > 1 else ""
        groups.setdefault(option.group, []).append((option.flag, (*row, users)))
    for group, rows in groups.items():
        yield f"### {group}"
        yield table([*PARAMETER_COLUMNS, "Commands"], [row for _, row in sorted(rows)])


def commands_page() -> str:
    found = list(commands(typer.main.get_command(app), "atoll"))
    shared = shared_options(found)
    index = " · ".join(f"[{name.removeprefix('atoll ')}]({anchor(name)})" for name, _ in found[1:])
    links = (
        "The run's `ADDRESS` and the options that several commands take are described once, under "
        "[Shared options](#shared-options). "
        "[Units and values](units.md) lists the units, and [Troubleshooting](../troubleshooting.md) the exit codes."
    )
    blocks = ["# Command reference", GENERATED, links, index]
    for name, command in found:
        blocks += command_blocks(name, command, shared)
    blocks += shared_blocks(shared)
    return "\n\n".join(blocks) + "\n"


def number(value: float) -> str:
    """Return a bound as text, with large powers of two written as powers."""
    if value != int(value):
        return str(value)
    whole = int(value)
    if whole > 4096 and whole.bit_count() == 1:
        return f"2^{whole.bit_length() - 1}"
    if whole > 4096 and (whole + 1).bit_count() == 1:
        return f"2^{whole.bit_length()} - 1"
    return str(whole)


def allowed(schema: dict[str, Any]) -> str:
    """Describe the values that a JSON schema allows."""
    if "anyOf" in schema:
        return " or ".join(allowed(choice) for choice in schema["anyOf"] if choice.get("type") != "null")
    if "enum" in schema or "const" in schema:
        return ", ".join(f"`{value}`" for value in schema.get("enum", [schema.get("const")]))
    signs = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
    bounds = [f"{sign} {number(schema[key])}" for key, sign in signs.items() if key in schema]
    sizes = {"maxLength": "characters", "maxItems": "items"}
    bounds += [f"≤ {number(schema[key])} {unit}" for key, unit in sizes.items() if key in schema]
    return ", ".join([schema.get("type", "table"), *bounds])


def models_of(name: str, fields: dict[str, str]) -> list[type[BaseModel]]:
    """Return the pydantic models of a table: one section of the manifest, or each variant of a node's own table."""
    candidates = dict.fromkeys(
        [Manifest.model_fields[name].annotation, *filter(inspect.isclass, vars(config).values())]
    )
    known = fields.keys() | {key.removeprefix(f"{name}.") for key in RETIRED}
    models = [kind for kind in candidates if inspect.isclass(kind) and issubclass(kind, BaseModel)]
    models = [kind for kind in models if kind.model_fields and kind.model_fields.keys() <= known]
    missing = fields.keys() - {key for kind in models for key in kind.model_fields}
    if missing:
        raise LookupError(f"no pydantic model defines the fields {sorted(missing)} of [{name}]")
    return [kind for kind in models if not any(other is not kind and issubclass(other, kind) for other in models)]


def field_rows(model: type[BaseModel]) -> dict[str, list[str]]:
    """Return the name, allowed values, default and description of each field of a model."""
    schema = model.model_json_schema()
    rows = {}
    for name, field in schema["properties"].items():
        values = schema["$defs"][field["$ref"].rpartition("/")[2]] if "$ref" in field else field
        default = "" if field.get("default") is None else f"`{json.dumps(field['default'])}`"
        for mark in model.model_fields[name].metadata:
            if isinstance(mark, NewRuns):
                default += f", and `{json.dumps(mark.value)}` in a new run"
        rows[name] = [f"`{name}`", allowed(values), default, prose(model.model_fields[name].description)]
    return rows


def table_blocks(name: str, models: list[type[BaseModel]]) -> Iterator[str]:
    """Yield the fields that all variants of a table share, and then each variant's own fields."""
    variants = [[row for key, row in field_rows(model).items() if f"{name}.{key}" not in RETIRED] for model in models]
    shared = [row for row in variants[0] if all(row in rows for rows in variants)]
    if shared:
        yield table(FIELD_COLUMNS, shared)
    for model, rows in zip(models, variants, strict=True):
        if own := [row for row in rows if row not in shared]:
            yield "**" + prose((model.__doc__ or model.__name__).split("\n\n")[0]) + "**"
            yield table(FIELD_COLUMNS, own)


def manifest_page() -> str:
    tables = config.descriptions()
    top = [row for name, row in field_rows(Manifest).items() if name not in tables]
    blocks = [
        "# Manifest reference",
        GENERATED,
        "A manifest is the TOML file that defines a run. The default of a field applies when the file omits it; "
        "a new run may get another value, which is shown unless it depends on the run. [Tuning](../tune.md) explains "
        "how to choose values, and [the specification](../spec/records.md#the-manifest) has the constraints "
        "between fields.",
        "## Top level",
        table(FIELD_COLUMNS, top),
    ]
    for name, fields in tables.items():
        blocks += [f"## [{name}]", *table_blocks(name, models_of(name, fields))]
    return "\n\n".join(blocks) + "\n"


PAGES = {"commands.md": commands_page, "manifest.md": manifest_page}

if __name__ == "__main__":
    for page, render in PAGES.items():
        (DOCS / page).write_text(render(), encoding="utf-8")
        print(f"wrote docs/reference/{page}")
