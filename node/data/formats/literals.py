"""Reads the lists and objects that pandas and datasets write into a CSV cell, in Python's or numpy's spelling."""

import ast
import re
from typing import Any

from atoll.protocol.base.printable import is_too_new

from .characters import WORD, is_digits
from .report import Report

_TOKEN = re.compile(
    r"""'(?:[^'\\\n]|\\[\\'"nrtxuU])*+'|"(?:[^"\\\n]|\\[\\'"nrtxuU])*+"|dtype=[^()]*+|<NA>|"""
    rf"(?:{WORD}|[.+-])++\(?|[^\s,:]"
)
"""Matches a string, numpy's ``dtype=…`` or ``<NA>``, a word or number with any "(" after it, or a bracket."""
_WORDS = {"None": None, "<NA>": None, "True": True, "False": False, "np.True_": True, "np.False_": False}
_SPELLED = re.compile(r"""(\[|array\()*+(\{'[^']*+': |(?<=\[)').*[\]}]""", re.S)
"""Matches text such as ``['a', 'b']`` and ``{'key': 1}``."""


def count_spelled(cell: str, column: str, report: Report) -> None:
    """Count a cell that is trained as text, although it looks like a list or an object in Python's spelling."""
    if _SPELLED.fullmatch(cell):
        report.count(f"the column {column} spells a list or an object, which is trained with its brackets and quotes")


def read_literal(text: str) -> Any:
    """Return the value that ``text`` spells. Nothing is executed, and a call such as ``array(x)`` stands for x.

    numpy leaves out the commas of an array, so :func:`ast.literal_eval` would fail, or join adjacent strings.
    Raises :class:`ValueError` if the text is no such value, or if numpy has abbreviated it with "...".
    """
    stack: list[tuple[str, list[Any]]] = [("", [])]  # Each open bracket or call, with its items so far.
    try:
        for token in _TOKEN.findall(text):
            if token.startswith("dtype="):
                continue
            if token[-1] in "[{(":
                stack.append((token, []))
                continue
            value: Any
            if token in ("]", "}", ")"):
                opener, items = stack.pop()
                value = items
                if token == "}":
                    value = dict(zip(items[::2], items[1::2], strict=True))
                if len(opener) > 1:  # A call, such as "array(".
                    value = items[0]
            elif token[0] in "'\"":
                value = ast.literal_eval(token)
            elif token in _WORDS:
                value = _WORDS[token]
            elif is_digits(token.lstrip("+-")):
                value = int(token)
            elif is_too_new(token[0]):  # float() would read the digits that this Python knows.
                raise ValueError(f"{token!r} is not a number")
            else:
                value = float(token)
            stack[-1][1].append(value)
        # This raises ValueError unless every bracket is closed and exactly one value remains.
        ((_, (whole,)),) = stack
    except (IndexError, TypeError, SyntaxError) as error:
        raise ValueError(str(error)) from None
    return whole
