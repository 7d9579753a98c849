"""``atoll completion``: prints a shell's completion script.

The script holds all commands and options, because starting Python for each Tab would take a second.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from string import Template
from typing import Annotated, Any

import typer

from atoll.cli.options.help import choices_of


class Shell(StrEnum):
    bash = "bash"
    zsh = "zsh"
    fish = "fish"


class _Script(Template):
    delimiter = "%"


# _atoll_words takes the words after `atoll`, of which the last is being typed, and sets `found`.
_WORDS = """\
_atoll_words() {
    local command=atoll previous= options=
    while [ $# -gt 1 ]; do
        case "$command $1" in %names) command="$command $1" ;; esac
        [ "$1" = "=" ] || previous=$1
        shift
    done
    case $command in
%commands
    esac
    [ "${previous:-atoll}" = "${command##* }" ] || found=
    case "$command $previous" in
%choices
    esac
    case $1 in -*) found=$options ;; esac
}
"""
_BASH = f"""\
{_WORDS}_atoll() {{
    local found=
    _atoll_words "${{COMP_WORDS[@]:1:COMP_CWORD}}"
    COMPREPLY=($(compgen -W "$found" -- "$2"))
}}
complete -o default -F _atoll atoll"""
_ZSH = f"""\
{_WORDS}_atoll() {{
    local found=
    _atoll_words "${{(@)words[2,CURRENT]}}"
    compadd -- ${{=found}} || _files
}}
(( $+functions[compdef] )) || {{ autoload -Uz compinit && compinit -D }}
compdef _atoll atoll"""
_FISH = """\
function __atoll_is
    set -l found atoll
    for word in (commandline -opc)[2..-1]
        contains -- "$found $word" %names; and set found "$found $word"
    end
    test "$found" = "$argv"
end"""


@dataclass(frozen=True)
class _Command:
    name: str
    """Its words, such as ``atoll run set``."""
    words: list[str]
    """The subcommands, or the choices of its argument."""
    options: dict[str, list[str]]
    """Each long flag with the choices of its value, if there are any."""


def completion(
    ctx: typer.Context, shell: Annotated[Shell, typer.Argument(metavar="SHELL", help="bash, zsh or fish.")]
) -> int:
    """Print the script with which a shell completes commands and options.

    Save it, and load it with `source` in ~/.bashrc or ~/.zshrc. Save it again after an update.

    Examples:

      atoll completion bash > ~/.atoll-completion

      atoll completion fish > ~/.config/fish/completions/atoll.fish
    """
    found = dict(_walk("atoll", ctx.find_root().command))
    commands = [_described(name, found) for name in found]
    if shell is Shell.fish:
        typer.echo("\n".join(_fish_lines(commands)))
    else:
        typer.echo(_filled(_BASH if shell is Shell.bash else _ZSH, commands))
    return 0


def _walk(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    yield name, command
    for word, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from _walk(f"{name} {word}", child)


def _described(name: str, commands: dict[str, Any]) -> _Command:
    words = [other.rpartition(" ")[2] for other in commands if other.rpartition(" ")[0] == name]
    options: dict[str, list[str]] = {"--help": []}
    for parameter in commands[name].params:
        choices = choices_of(commands[name], parameter)
        if parameter.param_type_name == "argument":
            words += choices
        elif not parameter.hidden:
            options |= {flag: choices for flag in (*parameter.opts, *parameter.secondary_opts) if flag.startswith("--")}
    return _Command(name, words, options)


def _filled(script: str, commands: list[_Command]) -> str:
    cases = []
    choices = []
    for command in commands:
        cases.append(
            f"    '{command.name}') found='{' '.join(command.words)}' options='{' '.join(command.options)}' ;;"
        )
        for flag, values in command.options.items():
            if values:
                choices.append(f"    '{command.name} {flag}') found='{' '.join(values)}' ;;")
    names = "|".join(f"'{command.name}'" for command in commands)
    return _Script(script).substitute(names=names, commands="\n".join(cases), choices="\n".join(choices))


def _fish_lines(commands: list[_Command]) -> Iterator[str]:
    yield _Script(_FISH).substitute(names=" ".join(f"'{command.name}'" for command in commands))
    for command in commands:
        start = f"complete -c atoll -n '__atoll_is {command.name}'"
        if command.words:
            yield f"{start} -f -a '{' '.join(command.words)}'"
        for flag, values in command.options.items():
            value = f" -x -a '{' '.join(values)}'" if values else ""
            yield f"{start} -l {flag.removeprefix('--')}{value}"
