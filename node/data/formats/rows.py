"""Streams the rows of JSON, JSON Lines, CSV, Parquet and Arrow files.

Each reader yields one Python value for each row, and :data:`BROKEN` for a row that cannot be parsed.
"""

import contextlib
import csv
import itertools
import json
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Collection, Generator, Iterator
from typing import IO, Any

from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable

from .characters import DIGIT, is_digits, lower
from .streams import HEAD, Source, compression_of, damaged, open_bytes, open_text, plain_name

BROKEN = sentinel("BROKEN")
MAX_ROW = 1 << 24
"""Characters in the longest row. A longer row counts as broken."""
BATCH_ROWS = 128
"""Rows of a Parquet or Arrow file that are converted at once."""
TITLE_ROWS = 20
"""Rows at the top of a CSV file among which the header is looked for."""

Rows = Generator[Any]
_DECODER = json.JSONDecoder(strict=False)
_NUMBER = re.compile(rf"[-+]?{DIGIT}(?:{DIGIT}|[.,:/ -])*+")
_STRING_OR_LAST_COMMA = re.compile(r'(?s)"(?:[^"\\]++|\\.)*+"?|,(?=\s*+(?:[\]}]|\Z))')
_BETWEEN_VALUES = re.compile(r"[\s,]*")


class Spelled(float):
    """A number in an original JSON file. As text it keeps its spelling, such as 1.10 or 0.00001."""

    __slots__ = ("_text",)

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


_ORIGINAL_DECODER = json.JSONDecoder(strict=False, parse_float=Spelled)


def _decoder_of(source: Source) -> json.JSONDecoder:
    return _ORIGINAL_DECODER if source.is_original else _DECODER


def column_key(name: object) -> str:
    """Return a column name without the differences in case and surrounding space that do not matter."""
    return lower(str(name).strip())


def is_json_lines(source: Source) -> bool:
    """Return whether a JSON file holds one value on each line, as opposed to an array or indented values."""
    if not source.is_first:
        return True
    with open_text(source) as text:
        lines = [line.strip() for line in text.read(HEAD).split("\n") if line.strip()]
    if not lines or lines[0] == "{" or re.match(r'\[\s*($|["{\[\]])', lines[0]):
        return len(lines) > 1 and _parse(lines[0]) is not BROKEN
    if plain_name(source.name).endswith(".json"):
        return len(lines) > 1 and any(isinstance(_parse(line), dict) and line[0] == "{" for line in lines[:2])
    return True


def json_rows(source: Source, wanted: Collection[str]) -> Rows:
    """Yield the lines of a JSON Lines file, or the elements of a JSON array.

    Args:
        source: The file.
        wanted: The keys that may hold the text. An object without any of them that wraps a list stands for that list.
    """
    by_line = is_json_lines(source)
    decoder = _decoder_of(source)
    with open_text(source) as text:
        if by_line:
            for line in _lines(text):
                if (line is None or line.strip()) and _is_taken(source):
                    row = BROKEN if line is None else _parse(line.lstrip("\ufeff"), decoder)
                    if row is BROKEN and line and source.is_original:
                        row = _parse(_without_last_commas(line), decoder)
                    yield row
            return
        values = _json_values(text, source)
        first = list(itertools.islice(values, 2))
        if len(first) == 1 and isinstance(first[0], dict) and not any(column_key(key) in wanted for key in first[0]):
            lists = [value for value in first[0].values() if isinstance(value, list) and value]
            if len(lists) == 1 and isinstance(lists[0][0], dict):
                first = lists[0]
        yield from (value for value in itertools.chain(first, values) if _is_taken(source))


def _is_taken(source: Source) -> bool:
    return source.takes_row is None or source.takes_row()


def _parse(line: str, decoder: json.JSONDecoder = _DECODER) -> Any:
    try:
        return decoder.decode(line)
    except ValueError, RecursionError:
        return BROKEN


def _without_last_commas(text: str) -> str:
    """Return JSON with a space for each comma before a closing bracket or at its end."""
    return _STRING_OR_LAST_COMMA.sub(lambda found: " " if found[0] == "," else found[0], text.lstrip("\ufeff"))


def _lines(text: IO[str]) -> Iterator[str | None]:
    """Yield each line, or None for a line that is longer than :data:`MAX_ROW`."""
    while line := text.readline(MAX_ROW):
        if len(line) < MAX_ROW or line.endswith("\n"):
            yield line
            continue
        while line and not line.endswith("\n"):
            line = text.readline(HEAD)
        yield None


def _json_values(text: IO[str], source: Source) -> Iterator[Any]:
    """Yield the elements of a top-level array, or else the top-level values, with one of them in memory at a time."""
    buffer = text.read(HEAD)
    is_open = buffer.lstrip().startswith("[")
    at, count, first_line = buffer.index("[") + 1 if is_open else 0, 0, 1
    while True:
        at = _BETWEEN_VALUES.match(buffer, at).end()  # type: ignore[union-attr]
        if is_open and buffer[at : at + 1] == "]":
            at, is_open = at + 1, False
            continue
        try:
            value, at = _decoder_of(source).raw_decode(buffer, at)
        except (ValueError, RecursionError) as error:
            rest = buffer[at:]
            # A comma at the end of the buffer may be followed by a value.
            if source.is_original and (mended := _without_last_commas(rest + "0")[:-1]) != rest:
                buffer = buffer[:at] + mended
                continue
            line = first_line + buffer.count("\n", 0, getattr(error, "pos", at))
            if len(rest) > MAX_ROW:
                raise DataError(
                    f"{printable(source.name)} is malformed in line {line}, or holds a value of more than "
                    f"{MAX_ROW >> 20} MB; write it as JSON Lines, with one document on each line"
                ) from None
            if more := text.read(max(HEAD, len(rest))):
                buffer, at, first_line = rest + more, 0, first_line + buffer.count("\n", 0, at)
                continue
            if rest or is_open:
                reason = getattr(error, "msg", "nested too deeply")
                raise damaged(
                    source, ValueError(f"invalid JSON in line {line}, after {count} values: {reason}")
                ) from None
            return
        count += 1
        yield value


def csv_rows(source: Source, wanted: Collection[str]) -> Rows:
    """Yield the rows of a CSV or TSV file as dictionaries. The delimiter and the header row are detected.

    The columns of a file without a header are named 1, 2 and so on, or "text" if it has only one. The space at the
    start of a cell is kept, unless the file puts one after its delimiters.

    Args:
        source: The file.
        wanted: The column names that may hold the text. They identify the header below a title.

    Raises:
        DataError: A broken row spans several lines, so that it may have swallowed other rows.
    """
    csv.field_size_limit(MAX_ROW)
    with open_text(source) as text:
        head = text.read(HEAD).splitlines(keepends=True)
    delimiters = "\t,;|" if plain_name(source.name).endswith((".tsv", ".tab")) else ",;\t|"
    delimiter, skip, header = _find_columns(head, delimiters, wanted)
    if head and not header and delimiter not in head[skip]:  # With one column, the suffix tells the delimiter.
        delimiter = delimiters[0]
    repeated: list[str] = []
    # Many TSV files do not quote. There, a field that starts with a quotation mark must not swallow the next rows.
    quoting: Any = csv.QUOTE_NONE if delimiter == "\t" and not _is_quoted(head[:-1]) else csv.QUOTE_MINIMAL
    is_padded = _is_padded(head[skip:], delimiter, has_header=not header)
    with open_text(source) as text:
        lines = (line or "\ud800\n" for line in _lines(text))
        reader = csv.reader(lines, delimiter=delimiter, quoting=quoting, skipinitialspace=is_padded, strict=True)

        def broken(line: int) -> object:
            if reader.line_num > line:
                raise DataError(
                    f"{printable(source.name)} has a malformed row that starts in line {line} and runs on to line "
                    f"{reader.line_num}; look there for a quotation mark that is not closed, or not doubled in a text"
                )
            return BROKEN

        while True:
            line = reader.line_num + 1
            try:
                row = next(reader)
            except StopIteration:
                return
            except csv.Error:
                if _is_taken(source):
                    yield broken(line)
                continue
            if not header:
                header = repeated = row if reader.line_num > skip else []
            elif any(cell.strip() for cell in row) and row != repeated and _is_taken(source):
                extra = [cell.strip() if source.is_original else cell for cell in row[len(header) :]]
                fits = len(row) >= len(header) - _trailing_blanks(header) and not any(extra)
                yield dict(zip(header, row, strict=False)) if fits else broken(line)


def _find_columns(lines: list[str], delimiters: str, wanted: Collection[str]) -> tuple[str, int, list[str]]:
    """Return the delimiter, the number of lines above the header, and names for the columns if there is no header."""

    def table(delimiter: str, part: list[str]) -> list[list[str]]:
        rows = itertools.islice(csv.reader(part, delimiter=delimiter, skipinitialspace=True), 100)
        return [[cell.strip() for cell in row[: len(row) - _trailing_blanks(row)]] for row in rows]

    # Of two delimiters that fit equally, the one that is always followed by a space is punctuation.
    delimiters = "".join(sorted(delimiters, key=lambda delimiter: _is_spaced(lines, delimiter)))
    names = {name for name in wanted if not is_digits(name)}
    delimiter, skip = _find_header(lines, delimiters, names)
    above, (first, *_) = table(delimiter, lines[:skip]), table(delimiter, lines[skip : skip + 1]) or [[]]
    # A known name is only a value, such as the label "code", if full rows come directly before it.
    if names.intersection(map(column_key, first)) and (not above or len(above[-1]) < len(first)):
        return delimiter, skip, []
    delimiter, skip = _find_header(lines, delimiters, ())
    rows = [row for row in table(delimiter, lines[skip:]) if row]
    if not rows or _is_header(rows[0], rows[1:]):
        return delimiter, skip, []
    widths = Counter(map(len, rows))
    if (width := widths.most_common(1)[0][0]) == 1 or (len(widths) > 1 and _is_spaced(lines, delimiter)):
        return "\x1f", 0, ["text"]  # The commas belong to the text.
    return delimiter, 0, [str(number + 1) for number in range(width)]


def _is_spaced(lines: list[str], delimiter: str) -> bool:
    return all(line.count(delimiter) == line.count(f"{delimiter} ") for line in lines[:-1] or lines)


def _is_padded(lines: list[str], delimiter: str, *, has_header: bool) -> bool:
    """Return whether a space after the delimiter is only layout, as it is in the header or before a quoted cell."""
    if has_header and lines and delimiter in lines[0] and _is_spaced(lines[:1], delimiter):
        return True
    before_quotes = "".join(lines).split('"')[:-1:2]
    return any(part.endswith(" ") and part.rstrip(" ").endswith(delimiter) for part in before_quotes)


def _is_header(first: list[str], rows: list[list[str]]) -> bool:
    """Return whether the first row of a table names its columns, judging by the rows below it."""
    columns = [[row[at] for row in rows if at < len(row) and row != first] for at in range(len(first))]
    cells = [(cell, column) for cell, column in zip(first, columns, strict=True) if cell]
    if any(_NUMBER.fullmatch(cell) or cell in column for cell, column in cells):
        return False
    if any(column and all(map(_NUMBER.fullmatch, column)) for _, column in cells):
        return True
    words = 3 if len(first) > 1 else 1
    return all(
        len(cell.split()) <= words and len(cell.encode(errors="replace")) <= 40 and cell[-1] not in ".?!。"
        for cell, _ in cells
    )


def _trailing_blanks(row: list[str]) -> int:
    return sum(1 for _ in itertools.takewhile(lambda cell: not cell.strip(), reversed(row)))


def _is_quoted(lines: list[str]) -> bool:
    try:
        for _ in csv.reader(lines, delimiter="\t", strict=True):
            pass
    except csv.Error as error:
        return "end of data" in str(error)
    return True


def _find_header(lines: list[str], delimiters: str, wanted: Collection[str]) -> tuple[str, int]:
    """Return the delimiter and the number of lines above the header."""
    for number, line in enumerate(lines[:TITLE_ROWS]):
        for delimiter in delimiters:
            # Quoted text is masked, so that a word between its commas is not taken for a column name.
            masked = '"'.join(part.replace(delimiter, " ") if i % 2 else part for i, part in enumerate(line.split('"')))
            if any(column_key(cell).strip('"') in wanted for cell in masked.split(delimiter)):
                return delimiter, number
    best = (0, delimiters[0], 0)
    for delimiter in delimiters:
        reader = csv.reader(lines, delimiter=delimiter)
        rows = [(len(row) - _trailing_blanks(row), reader.line_num - 1) for row in itertools.islice(reader, 100)]
        for width, votes in Counter(width for width, _ in rows if width > 1).most_common(1):
            if votes > max(best[0], len(rows) // 2):
                best = (votes, delimiter, next(number for found, number in rows if found >= width))
    return best[1:]


def arrow_rows(source: Source, columns: Collection[str] | None) -> Rows:
    """Yield the rows of a Parquet or Arrow file as dictionaries.

    Values of the JSON type are decoded, and null fields of structs are omitted. An invalid value costs only its row.

    Args:
        source: The file.
        columns: The keys (see :func:`column_key`) of the columns to read, or None for all.
    """
    with contextlib.closing(arrow_batches(source, columns)) as batches, _arrow_errors(source):
        for batch in batches:
            step = BATCH_ROWS if source.takes_row is None else 1
            for start in range(0, len(batch), step):
                if _is_taken(source):
                    yield from _decoded_rows(batch.slice(start, step))


@contextlib.contextmanager
def _arrow_errors(source: Source) -> Iterator[None]:
    import pyarrow

    try:
        yield
    except pyarrow.ArrowException as error:
        raise damaged(source, error) from None


def arrow_batches(source: Source, columns: Collection[str] | None) -> Generator[Any]:
    """Yield the record batches of a Parquet or Arrow file, with the columns as in :func:`arrow_rows`."""
    import pyarrow
    import pyarrow.ipc
    import pyarrow.parquet

    def chosen(names: list[str]) -> list[str]:
        return [name for name in names if columns is None or column_key(name) in columns]

    with contextlib.ExitStack() as stack:
        file = stack.enter_context(open_bytes(source))
        if compression_of(source.name):  # Both formats keep their table of contents at the end.
            packed, file = file, stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(packed, file)
            file.seek(0)
        magic = file.read(6)
        file.seek(0)
        with _arrow_errors(source):
            if plain_name(source.name).endswith((".parquet", ".pq")):
                table = pyarrow.parquet.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
                batches = table.iter_batches(BATCH_ROWS, columns=chosen(table.schema_arrow.names), use_threads=False)
            elif magic == b"ARROW1":
                reader = pyarrow.ipc.open_file(file)
                batches = map(reader.get_batch, range(reader.num_record_batches))
            else:
                batches = pyarrow.ipc.open_stream(file)
            for batch in batches:
                yield batch.select(chosen(batch.schema.names))


def _decoded_rows(batch: Any) -> list[Any]:
    """Return the rows of a record batch with the objects that were stored in them."""
    typed = [field for field in batch.schema if re.search(r"arrow\.json|struct<", str(field.type))]
    try:
        return [row | {f.name: _decoded(row[f.name], f.type) for f in typed} for row in batch.to_pylist()]
    except ValueError, RecursionError, OverflowError:
        if len(batch) == 1:
            return [BROKEN]
        return [row for at in range(len(batch)) for row in _decoded_rows(batch.slice(at, 1))]


def _decoded(value: Any, kind: Any) -> Any:
    """Parse the parts of ``value`` that have the JSON type in the Arrow type ``kind``.

    A struct has the keys of all rows, and null for those that a row lacks. These are omitted, because a tool call would
    otherwise be trained with the arguments of every other tool.
    """
    if isinstance(value, str) and getattr(kind, "extension_name", None) == "arrow.json":
        return _DECODER.decode(value)
    if isinstance(value, dict) and kind.num_fields:
        return {field.name: _decoded(value[field.name], field.type) for field in kind if value[field.name] is not None}
    if isinstance(value, list) and hasattr(kind, "value_type"):
        return [_decoded(item, kind.value_type) for item in value]
    return value
