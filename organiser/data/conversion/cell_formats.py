"""Spells the value of a workbook's cell as its number format shows it, in English and whatever the locale."""

import operator
import re
from datetime import date, datetime, time, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from fractions import Fraction
from itertools import pairwise

_MONTHS = (
    "January", "February", "March", "April", "May", "June", "July", "August", "September", "October", "November",
    "December",
)  # fmt: skip
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_OF_THE_READER = {"mm-dd-yy": "yyyy-mm-dd", "m/d/yy h:mm": "yyyy-mm-dd hh:mm"}
"""openpyxl's names for the two formats that follow the settings of whoever opens the workbook."""
_LITERAL = r'"[^"]*"|\\.|[_*].|\[[^\]]*\]'
_SECTION = re.compile(rf"((?:{_LITERAL}|[^;])*);")
_DATE_TOKEN = re.compile(rf"(?i){_LITERAL}|am/pm|y+|m+|d+|h+|s+|\.0+|.")
_NUMBER_TOKEN = re.compile(rf"(?i){_LITERAL}|general|e[+-]0+|.")
_CONDITION = re.compile(r"\[(<=|>=|<>|<|>|=) *(-?\d+(?:\.\d+)?)\]")
_COMPARISONS = {
    "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "=": operator.eq, "<>": operator.ne,
}  # fmt: skip
_FRACTION = re.compile(r"(?P<whole>[#0?,]+_+)?[#0?]+/(?P<denominator>[1-9]\d*|[#0?]+)")
"""Matches a format in which each literal has been replaced by an underscore."""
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
        number = Decimal(f"{value:.15g}")  # Spreadsheets keep 15 digits.
        return _number(number, sections)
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
    return _SECTION.findall(f"{number_format};")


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


def _section_for(value: Decimal, sections: list[str]) -> tuple[str, str]:
    """Return the section that shows a number, and its sign unless that section is only for negative numbers."""
    sign = "-" if value < 0 else ""
    if not any(map(_CONDITION.search, sections)):
        if value < 0 and len(sections) > 1 and "@" not in sections[1]:
            return sections[1], ""
        return sections[2 if value == 0 and len(sections) > 2 else 0], sign
    for at, section in enumerate(sections[:3]):
        condition = _CONDITION.search(section)
        if condition is not None:
            comparison, bound = condition[1], Decimal(condition[2])
        elif at == 0:
            comparison, bound = ">", Decimal(0)
        elif at == 1 and len(sections) > 2:
            comparison, bound = "<", Decimal(0)
        else:
            return section, sign
        if _COMPARISONS[comparison](value, bound):
            is_for_negatives = comparison in ("<", "<=") and bound <= 0
            return section, "" if is_for_negatives else sign
    return "General", sign


def _fraction(value: Decimal, tokens: list[str]) -> str | None:
    """Return a number in a format such as ``# ?/?`` or ``?/16``, or None if the format has no fraction."""
    match = _FRACTION.search("".join(token if token in "0123456789#?,/" else "_" for token in tokens))
    if match is None or not re.search("[#?]/", match[0]):  # 00/0000 only puts a stroke between digits.
        return None
    whole, rest = divmod(Fraction(value), 1) if match["whole"] else (0, Fraction(value))
    places = match["denominator"]
    if places[0] in _DIGITS:
        numerator, denominator = rest.limit_denominator(10 ** len(places) - 1).as_integer_ratio()
    else:
        denominator = int(places)
        numerator = int(rest * denominator + Fraction(1, 2))
    if not match["whole"]:
        text = f"{numerator}/{denominator}"
    elif numerator in (0, denominator):
        text = str(whole + numerator // denominator)
    else:
        text = f"{whole or ''} {numerator}/{denominator}".strip()
    before = "".join(map(_literal, tokens[: match.start()]))
    after = "".join(map(_literal, tokens[match.end() :]))
    return f"{before}{text}{after}".strip()


def _number(value: Decimal, sections: list[str]) -> str:
    if not value.is_finite():
        return _general(value)
    section, sign = _section_for(value, sections)
    value = abs(value)
    tokens = _NUMBER_TOKEN.findall(section)
    if fraction := _fraction(value * 100 ** tokens.count("%"), tokens):
        return sign + fraction
    places = [at for at, token in enumerate(tokens) if token in _DIGITS]
    if not places:
        parts = [_general(value) if token.lower() in ("general", "@") else _literal(token) for token in tokens]
        return sign + "".join(parts).strip()

    start = places[0] - 1 if tokens[places[0] - 1 : places[0]] == ["."] else places[0]
    end = places[-1] + 1
    pattern = _with_forced_places(tokens[start:end])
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


def _with_forced_places(pattern: list[str]) -> list[str]:
    """Return a pattern in which each place between a 0 and the point is a 0 too, because ``0#`` shows 1 as 01."""
    point = pattern.index(".") if "." in pattern else len(pattern)
    first = pattern.index("0") if "0" in pattern else point
    return ["0" if first < at < point and token in _DIGITS else token for at, token in enumerate(pattern)]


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
