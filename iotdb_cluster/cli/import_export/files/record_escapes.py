"""Escapes the formulas in records of delimited text, and leaves every other character as it is."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from iotdb_cluster.cli.import_export.files.formulas import FORMULA, escape_texts

_FORMULA_START = re.compile(FORMULA)


def escape_records(records: Sequence[str], separator: str, *, has_escapes: bool, has_quotes: bool) -> list[str]:
    """Return records that a spreadsheet shows as text, and from which import reads the original values.

    With `has_escapes`, a formula that already has an apostrophe is left alone, because import has removed that too.
    Without `has_quotes`, the records are COPY text. A spreadsheet would remove a quote that begins a cell, and run what
    follows, so that quote gets a backslash.
    """
    if not has_quotes:
        opening_quote = re.compile(rf'(?<![^{re.escape(separator)}])( *)"')
        records = [opening_quote.sub(r'\1\\"', record) for record in records]
    candidates = [
        (row, start, text)
        for row, record in enumerate(records)
        for start, text in _cells(record, separator, has_quotes)
        if _FORMULA_START.match(text) and not (has_escapes and text.startswith("'"))
    ]
    starts: dict[int, list[int]] = {}
    for (row, start, text), escaped in zip(candidates, escape_texts([text for *_, text in candidates]), strict=True):
        if escaped != text:
            starts.setdefault(row, []).append(start)
    return [_with_apostrophes(record, starts.get(row, ())) for row, record in enumerate(records)]


def _cells(record: str, separator: str, has_quotes: bool) -> Iterator[tuple[int, str]]:
    """Yield the offset and the text of each cell, inside its quotes or without its padding."""
    end, blanks = re.escape(separator), " " if separator == "\t" else " \t"
    quoted = r'"((?>[^"]++|"")*+)"?' if has_quotes else "((?!))"
    for cell in re.finditer(rf"[{blanks}]*+(?:{quoted}[^{end}]*+|([^{end}]++))", record):
        yield (cell.start(2), cell[2].rstrip(blanks)) if cell[1] is None else (cell.start(1), cell[1])


def _with_apostrophes(record: str, starts: Sequence[int]) -> str:
    return "'".join(record[start:end] for start, end in zip([0, *starts], [*starts, None], strict=True))
