"""Spells the value of a workbook's cell as its number format shows it, in English and whatever the locale."""

from __future__ import annotations

import re
from datetime import date, datetime, time, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from itertools import pairwise

_MONTHS = (
    "January", "February", "March", "April", "May", "June", "July", "August", "September", "October", "November",
    "December",
)  # fmt: skip
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_OF_THE_READER = {"mm-dd-yy": "yyyy-mm-dd", "m/d/yy h:mm": "yyyy-mm-dd hh:mm"}
"""openpyxl's names for the two formats that follow the settings of whoever opens the workbook."""
_LITERAL = r'"[^"]*"|\\.|[_*].|\[[^\]]*\]'
_SECTION = re.compile(rf"(?:{_LITERAL}|[^;])*")
_DATE_TOKEN = re.compile(rf"(?i){_LITERAL}|am/pm|y+|m+|d+|h+|s+|\.0+|.")
_NUMBER_TOKEN = re.compile(rf"(?i){_LITERAL}|general|e[+-]0+|.")
_DIGITS = ("0", "#", "?")
_ROUNDING = Context(prec=400, rounding=ROUND_HALF_UP)
_DAY_ZERO = datetime(1899, 12, 30)


def shown(value: object, number_format: str | None) -> str:
    """Return the text of a cell, given the value and the format that openpyxl has read."""
    if isinstance(value, str):
        return _unescaped(value)
    if isinstance(value, bool):
        return str(value).upper()
    number_format = number_format or "General"
    sections = _sections(_OF_THE_READER.get(number_format, number_format))
    if isinstance(value, int | float):
        return _number(Decimal(f"{value:.15g}"), sections)  # Spreadsheets keep 15 digits.
    if isinstance(value, timedelta):
        return _moment(_DAY_ZERO + value, sections[0]) if value >= timedelta() else f"-{shown(-value, number_format)}"
    if isinstance(value, time):
        return _moment(datetime.combine(_DAY_ZERO, value), sections[0])
    if isinstance(value, date):
        moment = value if isinstance(value, datetime) else datetime.combine(value, time())
        return str(value) if number_format == "General" else _moment(moment, sections[0])
    return str(value)


def _unescaped(text: str) -> str:
    """Undo the spelling of control characters, such as _x000D_ for a carriage return."""
    text = re.sub(r"_x(00[01][0-9A-Fa-f])_", lambda match: chr(int(match[1], 16)), text)
    return re.sub(r"\r\n?", "\n", text).replace("\0", "")


def _sections(number_format: str) -> list[str]:
    """Return the formats for positive numbers, negative numbers and zero, as far as they are given."""
    sections = []
    at = 0
    while at <= len(number_format) and (match := _SECTION.match(number_format, at)):
        sections.append(match[0])
        at = match.end() + 1
    return sections


def _literal(token: str) -> str:
    """Return what a token prints that stands for no part of the value. Padding and colours print nothing."""
    if len(token) == 1:
        return token
    if token.startswith("[$"):  # [$€-407] is a currency and a language.
        return token[2:-1].partition("-")[0]
    return {'"': token[1:-1], "\\": token[1:]}.get(token[0], "")


def _moment(value: datetime, section: str) -> str:
    tokens = _DATE_TOKEN.findall(section)
    codes = [token.lower() for token in tokens]
    fields = [(at, code.lstrip("[")[0]) for at, code in enumerate(codes) if re.fullmatch(r"[ymdhs]+|\[[hms]+\]", code)]
    # "m" means minutes after hours or before seconds, and otherwise the month.
    minutes = {at for (_, before), (at, _) in pairwise(fields) if before == "h"}
    minutes |= {at for (at, _), (_, after) in pairwise(fields) if after == "s"}
    hour = (value.hour % 12 or 12) if "am/pm" in codes else value.hour
    seconds = int((value - _DAY_ZERO).total_seconds())
    month = _MONTHS[value.month - 1]
    day = _DAYS[value.weekday()]
    names = {"mmm": month[:3], "mmmm": month, "mmmmm": month[0], "ddd": day[:3], "dddd": day}
    names["am/pm"] = "AM" if value.hour < 12 else "PM"
    numbers = {"m": value.month, "d": value.day, "h": hour, "s": value.second}
    elapsed = {"h": seconds // 3600, "m": seconds // 60, "s": seconds}

    def spelled(at: int, code: str) -> str:
        if code in names:
            return names[code]
        if code[0] == "y":
            return f"{value.year:04}" if len(code) > 2 else f"{value.year % 100:02}"
        if code[0] in numbers:
            number = value.minute if code[0] == "m" and at in minutes else numbers[code[0]]
            return str(number).zfill(len(code))
        if re.fullmatch(r"\[[hms]+\]", code):
            return str(elapsed[code[1]]).zfill(len(code) - 2)
        if code.startswith(".0"):
            return f".{value.microsecond:06}"[: len(code)]
        return _literal(tokens[at])

    return "".join(spelled(at, code) for at, code in enumerate(codes)).strip()


def _number(value: Decimal, sections: list[str]) -> str:
    if not value.is_finite() or any(re.search(r"\[[<>=]|[?#]/", section) for section in sections):
        return _general(value)  # Conditions and fractions are rare, and the plain number is never wrong.
    section = sections[0]
    sign = "-" if value < 0 else ""
    if value < 0 and len(sections) > 1 and "@" not in sections[1]:
        section = sections[1]
        sign = ""
    elif value == 0 and len(sections) > 2:
        section = sections[2]
    value = abs(value)
    tokens = _NUMBER_TOKEN.findall(section)
    places = [at for at, token in enumerate(tokens) if token in _DIGITS]
    if not places:
        parts = [_general(value) if token.lower() in ("general", "@") else _literal(token) for token in tokens]
        return sign + "".join(parts).strip()

    start = places[0] - 1 if tokens[places[0] - 1 : places[0]] == ["."] else places[0]
    end = places[-1] + 1
    pattern = tokens[start:end]
    value *= 100 ** tokens.count("%")
    while tokens[end : end + 1] == [","]:  # Each comma after the digits divides by 1000.
        value /= 1000
        end += 1
    exponent = ""
    if end < len(tokens) and re.fullmatch(r"(?i)e[+-]0+", tokens[end]):
        power = value.adjusted() if value else 0
        value = value.scaleb(-power)
        exponent = f"E{power:+0{len(tokens[end]) - 1}}"
        end += 1
    before = "".join(map(_literal, tokens[:start]))
    after = "".join(map(_literal, tokens[end:]))
    digits = _digits(value, pattern)
    if not digits.strip("0.,"):
        sign = ""
    return sign + f"{before}{digits}{exponent}{after}".strip()


def _general(value: Decimal) -> str:
    return f"{value.normalize():f}" if -10 < value.adjusted() < 15 else f"{value.normalize():E}"


def _digits(value: Decimal, pattern: list[str]) -> str:
    """Return a number in a pattern such as ``#,##0.00`` or ``000-0000``."""
    point = pattern.index(".") if "." in pattern else len(pattern)
    left = pattern[:point]
    right = [token for token in pattern[point:] if token in _DIGITS]
    rounded = value.quantize(Decimal(1).scaleb(-len(right)), context=_ROUNDING)
    whole, _, fraction = f"{rounded:f}".partition(".")
    whole = whole.lstrip("0").zfill(left.count("0"))
    fraction = fraction.rstrip("0").ljust(right.count("0"), "0")
    if "," in left:
        whole = re.sub(r"(?<=.)(?=(...)+$)", ",", whole)
    else:
        filled = ""
        for token in reversed(left[1:]):  # The first place takes all digits that are left.
            if token in _DIGITS:
                filled = whole[-1:] + filled
                whole = whole[:-1]
            else:
                filled = _literal(token) + filled
        whole += filled
    return f"{whole}.{fraction}" if fraction else whole
