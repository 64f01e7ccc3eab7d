"""Gives a number in the key of a reference table, such as the wind speed of a power curve, one text that CAST reads.

Otherwise 3 from a workbook and 3.0 from a CSV would be two keys, and a join on the number would repeat its rows.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from decimal import Decimal

from iotdb_cluster.cli.import_export.files.codes import is_code_name
from iotdb_cluster.cli.import_export.files.options import DataFileError, assignment

_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:[.,]\d+)?")  # with a leading zero, it is an identifier
_THOUSANDS = re.compile(r"-?[1-9]\d{0,2}(?:,\d{3})?")


def number_texts(
    header: str, tags: Collection[str], decimal: str | None, stored_tags: Callable[[], Collection[str] | None]
) -> dict[str, str]:
    """Return the text to store for each tag of a column of numbers, if that differs. Raise `DataFileError` if unclear.

    A decimal comma becomes a point, and a number keeps the text that it has in the stored rows.
    """
    if is_code_name(header) or not all(map(_NUMBER.fullmatch, tags)):
        return {}
    as_written = f"--type {assignment(header, 'STRING')} to store the keys as they are written"
    if example := next((tag for tag in tags if "," in tag), None):
        if decimal == ".":
            return {}
        if decimal is None and all(map(_THOUSANDS.fullmatch, tags)):
            raise DataFileError(f"column {header}: use --decimal , if {example} has a decimal comma, or {as_written}")

    numbers = {tag: Decimal(tag.replace(",", ".")) for tag in tags}
    first_tags: dict[Decimal, str] = {}
    for tag, number in numbers.items():
        if (first := first_tags.setdefault(number, tag)) != tag:
            raise DataFileError(
                f"column {header}: {first} and {tag} are the same number: correct one, or use {as_written}"
            )

    stored = {tag for tag in stored_tags() or () if _NUMBER.fullmatch(tag)}
    spellings = {Decimal(tag.replace(",", ".")): tag for tag in sorted(stored)}
    texts = {tag: spellings.get(number, tag.replace(",", ".")) for tag, number in numbers.items() if tag not in stored}
    return {tag: text for tag, text in texts.items() if text != tag}
