"""Runs a command line of Python in a fork, as a new interpreter would."""

import builtins
import io
import os
import runpy
import sys
import types
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from . import LATE_SITE


class Program(NamedTuple):
    """``kind`` is ``-m``, ``-c`` or ``file``, and ``target`` the module, the code or the path."""

    kind: str
    target: str
    arguments: list[str]
    has_safe_path: bool


def parse(words):
    """Return the program of ``python WORDS``, or None if the interpreter has other options than ``-P``."""
    has_safe_path = words[:1] == ["-P"]
    match words[1:] if has_safe_path else words:
        case ["-m" | "-c" as kind, target, *arguments]:
            return Program(kind, target, arguments, has_safe_path)
        case [path, *arguments] if os.path.isabs(path) and os.path.isfile(path):
            return Program("file", path, arguments, has_safe_path)
    return None


def open_streams():
    """Make new standard streams, because the server's have noted what kind of file they were."""
    is_unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    encoding, _, errors = os.environ.get("PYTHONIOENCODING", "").partition(":")
    errors = errors or ("strict" if encoding else sys.stdin.errors)
    encoding = encoding or sys.stdin.encoding
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        buffering = 0 if is_unbuffered and number else -1
        file = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
        getattr(file, "raw", file).name = f"<{name}>"
        stream = io.TextIOWrapper(
            file,
            encoding,
            "backslashreplace" if name == "stderr" else errors,
            "\n",
            line_buffering=not is_unbuffered and (name == "stderr" or file.isatty()),
            write_through=is_unbuffered,
        )
        stream.mode = "w" if number else "r"
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def run(words):
    """Run the command line ``words``, whose first is the interpreter. Its exceptions end the process as usual."""
    kind, target, arguments, has_safe_path = parse(words[1:])
    sys.orig_argv = list(words)
    sys.argv = [target if kind == "file" else kind, *arguments]
    if LATE_SITE in map(os.path.basename, sys.path):
        sys.modules.pop("sitecustomize", None)
        __import__("sitecustomize")
    if not has_safe_path:
        sys.path.insert(0, {"-m": os.getcwd(), "-c": "", "file": os.path.dirname(os.path.realpath(target))}[kind])
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    main.__builtins__ = builtins
    if kind == "-m":
        top = find_spec(target.partition(".")[0])
        if top is not None and top.submodule_search_locations is not None:  # A plain module would run twice.
            __import__(top.name)
        if not hasattr(sys.modules.get(target), "__path__"):
            sys.modules.pop(target, None)  # runpy would warn that it is loaded already.
        runpy._run_module_as_main(target)
    elif kind == "-c":
        exec(compile(target, "<string>", "exec"), vars(main))
    else:
        main.__file__, main.__loader__ = target, SourceFileLoader("__main__", target)
        exec(compile(Path(target).read_bytes(), target, "exec"), vars(main))
