"""Renders the help of every command as plain text: one screen for ``-h``, and everything for ``--help``.

Both follow from a command's declaration. ``--help`` groups the options by their ``rich_help_panel``. ``-h`` has room
for :data:`COMMON` options, and prefers those in the docstring's examples, then those without a group. If the examples
have more, or the screen is full, it only names the later ones.
"""

import inspect
import re
import shutil
import textwrap
from enum import Enum
from typing import Any, Literal, get_args, get_origin

from .declarations import QUANTITIES, declaration
from .setting_options import describe

COMMON = 10
FEWEST = 5
"""The options that ``-h`` describes even if it then exceeds the screen."""
SCREEN_LINES = 24
MORE = "More commands"
"""The group whose commands ``-h`` only names."""
WIDEST = 100
COLUMN = 26
"""The column at which descriptions start, unless all names are shorter."""
_GLUE = "\0"
"""Stands for a space at which no line may break."""
_EXAMPLE = re.compile(r"\s*(\w+=\S+ +)*atoll ")


def render(ctx: Any, *, is_short: bool) -> str:
    """Return the help of the context's command, wrapped to the terminal's width."""
    for described in range(COMMON, FEWEST - 1, -1):
        text = _render(ctx, described, is_short=is_short)
        if not is_short or len(text.splitlines()) <= SCREEN_LINES:
            break
    return text


def _render(ctx: Any, described: int, *, is_short: bool) -> str:
    """Return the help. The short one describes only so many options."""
    command = ctx.command
    width = min(max(shutil.get_terminal_size().columns, 50), WIDEST)
    summary, *paragraphs = inspect.cleandoc(command.help or "").split("\n\n")
    examples = [text for text in paragraphs if _EXAMPLE.match(text)]
    prose = [text for text in paragraphs if text not in examples and not re.fullmatch("Examples?:", text)]
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    options = [parameter for parameter in command.params if parameter not in arguments and not parameter.hidden]
    children = getattr(command, "commands", {})
    usage = [usage_of(command, option).rpartition(", ")[2] for option in options if option.required]
    usage += ["[OPTIONS]", *(usage_of(command, argument) for argument in arguments)]
    if children:
        usage.append("COMMAND")

    words = " ".join(examples).split()
    in_examples = list(dict.fromkeys(option for word in words for option in options if word in option.opts))
    others = [option for option in options if option not in in_examples]
    ranked = in_examples + sorted(others, key=lambda option: bool(option.rich_help_panel))
    named = [] if children else ranked[: max(len(in_examples), COMMON)]
    shown = [option for option in options if option in named[:described]] if is_short else options
    groups: dict[str, list[tuple[str, str]]] = {}
    for name, child in children.items():
        text = child.short_help or _first_sentence(child.help)
        groups.setdefault(child.rich_help_panel or "Commands", []).append((name, text))
    groups |= {MORE: groups.pop(MORE, []), "Arguments": [], "Options": []}
    for parameter in (*arguments, *shown):
        group = "Arguments" if parameter in arguments else (not is_short and parameter.rich_help_panel) or "Options"
        groups.setdefault(group, []).append((usage_of(command, parameter), _description(parameter, is_short)))

    blocks = [_fill(summary, width), _fill(" ".join(["Usage:", ctx.command_path, *usage]), width, "", " " * 7)]
    if is_short:
        blocks = ["\n".join(blocks)]
        more = f"all {len(options)} options" if 0 < len(shown) < len(options) else "details"
        last = [f"Use `{ctx.command_path} --help` for {more}{' and examples' if examples else ''}."]
        further = [option.opts[0] for option in named[described:]]
        if further:
            last = [_fill(f"More options: {', '.join(further)}.", width) + f"\n{last[0]}"]
        if names := [name for name, _ in groups.pop(MORE, []) if " " not in name]:
            last = [_fill(f"{MORE}: {', '.join(names)}.", width) + f"\n{last[0]}"]
    else:
        groups["Options"].append(("-h, --help", "Show the short help, or this one."))
        blocks += [_fill(text, width) for text in prose]
        last = ["\n".join(["Examples:", *(_example(text, width) for text in examples)])] if examples else []
        last += [_fill(command.epilog, width)] if command.epilog else []
    column = min(max(len(name) for rows in groups.values() for name, _ in rows) + 4, COLUMN)
    for title, rows in groups.items():
        if rows:
            blocks.append("\n".join([f"{title}:", *(_row(name, text, column, width) for name, text in rows)]))
    return "\n\n".join(blocks + last)


def usage_of(command: Any, parameter: Any) -> str:
    """Return how an argument or option is written, such as ``[PATH]...`` or ``-o, --output DIR``."""
    describe(parameter)
    if parameter.param_type_name == "argument":
        name = (parameter.metavar or parameter.name).strip("[]").upper()
        shown = name if parameter.required else f"[{name}]"
        return f"{shown}..." if parameter.nargs == -1 else shown
    names = ", ".join([*sorted(parameter.opts, key=lambda name: name.startswith("--")), *parameter.secondary_opts])
    kind, _ = declaration(command, parameter)
    if parameter.is_flag:
        return names
    if parameter.metavar:
        value = QUANTITIES[parameter.metavar].kind if parameter.metavar in QUANTITIES else parameter.metavar
    else:
        value = "|".join(choices_of(command, parameter)) or {int: "N", float: "NUMBER", str: "TEXT"}.get(kind, "PATH")
    return f"{names} {value}"


def choices_of(command: Any, parameter: Any) -> list[str]:
    """Return the values of an argument or option that takes only certain ones."""
    kind, _ = declaration(command, parameter)
    if get_origin(kind) is Literal:
        return list(map(str, get_args(kind)))
    if inspect.isclass(kind) and issubclass(kind, Enum):
        return [choice.value for choice in kind]
    return []


def explain(parameter: Any) -> tuple[str, str]:
    """Return the description of an argument or option, and its default as text, which may be empty."""
    describe(parameter)
    text, _, default = (parameter.help or "").partition(" \\[default: ")
    quantity = QUANTITIES.get(parameter.metavar)
    value = getattr(parameter.default, "value", parameter.default)
    if quantity:
        text += f" A bare number means {quantity.name}."
    if isinstance(parameter.show_default, str):
        return text, parameter.show_default
    if default or not parameter.show_default or value is False or value in (None, "", (), []):
        return text, default.removesuffix("]")
    if parameter.param_type_name == "option" and parameter.is_flag:
        return text, parameter.opts[0]
    if quantity:
        return text, f"{value:g}{quantity.unit}"
    return text, repr(value) if " " in str(value) else str(value)


def _description(parameter: Any, is_short: bool) -> str:
    text, default = explain(parameter)
    if is_short:
        text, default = _first_sentence(text), default if " " not in default else ""
    notes = {"default": default, "env": not is_short and parameter.envvar}
    return " ".join([text, *(f"[{key}:{_GLUE}{value}]" for key, value in notes.items() if value)])


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=\.)\s", text, maxsplit=1)[0]


def _row(name: str, text: str, column: int, width: int) -> str:
    indent = " " * column
    if len(name) + 4 > column:
        return f"  {name}\n{_fill(text, width, indent, indent)}"
    return _fill(text, width, f"  {name}".ljust(column), indent)


def _example(text: str, width: int) -> str:
    """Wrap an example before its options, with backslashes, so that it can be pasted into a shell."""
    return _fill(re.sub(r" +(?!-)", _GLUE, text.strip()), width - 2, "  ", " " * 6).replace("\n", " \\\n")


def _fill(text: str, width: int, first: str = "", rest: str = "") -> str:
    wrapper = textwrap.TextWrapper(width, first, rest, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(" ".join(text.split())).replace(_GLUE, " ")
