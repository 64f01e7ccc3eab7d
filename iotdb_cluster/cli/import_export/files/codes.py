"""Recognizes codes that look like decimal numbers, such as the positions 1.1 and 1.10."""

from __future__ import annotations

import re
from collections.abc import Collection

from iotdb_cluster.cli.import_export.files.rounding import is_identifier_name

DOTTED_CODES_MAX = 200  # a column with more distinct values holds readings
DOTTED_CODE = r"^\d+(?:\.(?:0|[1-9]\d*))?$"  # two counters: unlike a reading, never 1.05 or negative
_CODE_NAME = re.compile(r"(?i)(?:^|[\W_])(?:fw|firmware|ver|\w*version|revision|release|build|batch|lot|sku)\W*$")
_FLAGS_NAME = re.compile(r"(?i)(?:flags?|bitmask|bitfield|[\W_]mask)\W*$")


def is_flags_name(header: str) -> bool:
    """Return whether a header says that its whole numbers are sets of bits, which never have a fraction."""
    return _FLAGS_NAME.search(header) is not None


def is_code_name(header: str) -> bool:
    """Return whether a header says that its column holds codes instead of readings."""
    return is_identifier_name(header) or _CODE_NAME.search(header) is not None


def are_dotted_codes(cells: Collection[str]) -> bool:
    """Return whether distinct cells all have the form of codes, and two of them would be the same number."""
    fractions = [cell for cell in cells if "." in cell]
    return all(re.match(DOTTED_CODE, cell) for cell in cells) and len(set(map(float, fractions))) < len(fractions)
