"""Reads a few ordinary lines without arrays, whose fixed cost is many times that of a device's message.

Nothing is rejected here. For any unusual input, the parser decides. This module loads Arrow.
"""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from iotdb_cluster.common.kept_messages import KeptRow, KeptValue
from iotdb_cluster.tables.catalog import TIME_COLUMN
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules, guess_unit_ns
from iotdb_cluster.tables.line_protocol.values import BOOLEANS, read_float, read_integer

LINES_MAX = 64
_NAME = r'[^\x00-\x20\\,="#]{1,64}+'
_FIELD = re.compile(rf'({_NAME})=("[^"\\]*+"|[-+.0-9A-Za-z]++)')
_LINE = re.compile(
    rf"(?P<measurement>{_NAME})(?P<tags>(?>,{_NAME}={_NAME})*+)"
    rf" (?P<fields>{_FIELD.pattern}(?>,{_FIELD.pattern})*+)(?P<stamp> [0-9]{{1,19}}+)?\r?"
)


class PlainLine(NamedTuple):
    """A valid line. `series` is its text before the fields, `stamp` that after them, and `tokens` has their texts."""

    number: int
    series: str
    labels: dict[str, str]
    tokens: dict[str, str]
    values: dict[str, KeptValue]
    stamp: str

    @property
    def measurement(self) -> str:
        return self.series.partition(",")[0]

    def text_without(self, fields: list[str]) -> str:
        """Return the line without these fields, or "" if it has no others."""
        others = ",".join(f"{name}={token}" for name, token in self.tokens.items() if name not in fields)
        return f"{self.series} {others}{self.stamp}" if others else ""

    def row(self, fields: list[str], clock: LineTimeRules) -> KeptRow:
        """Return a row with these fields. A time of arrival has no remainder."""
        if self.stamp:
            time, remainder = divmod(int(self.stamp) * guess_unit_ns(int(self.stamp)), clock.stored_unit_ns)
        else:
            time, remainder = (clock.now_ns or 0) // clock.stored_unit_ns, 0
        return KeptRow(time, self.measurement, self.labels, {name: self.values[name] for name in fields}, remainder)


def read_plain_lines(payload: bytes, clock: LineTimeRules) -> list[PlainLine] | None:
    """Return all lines of a payload, or None unless they are ordinary and valid, and no two can be the same row."""
    try:
        texts = payload.decode().removesuffix("\n").split("\n", LINES_MAX)
    except UnicodeDecodeError:
        return None
    lines = []
    identities = set()
    for number, text in enumerate(texts, 1):
        if number > LINES_MAX or (line := _read_line(number, text)) is None:
            return None
        row = line.row([], clock)
        if row.time > clock.time_max or (row.remainder and clock.exact):
            return None
        lines.append(line)
        identities.add((row.source.lower(), row.time, frozenset(row.labels.values())))
    return lines if len(identities) == len(lines) else None


def _read_line(number: int, text: str) -> PlainLine | None:
    if (match := _LINE.fullmatch(text)) is None or read_integer((match["stamp"] or "0").lstrip()) is None:
        return None
    tags = [tag.partition("=")[::2] for tag in match["tags"].split(",")[1:]]
    fields = _FIELD.findall(match["fields"])
    names = {TIME_COLUMN, *(name.lower() for name, _ in (*tags, *fields))}
    values = {name: value for name, token in fields if (value := _value_of(token)) is not None}
    if len(names) <= len(tags) + len(fields) or len(values) < len(fields):
        return None
    return PlainLine(number, text[: match.end("tags")], dict(tags), dict(fields), values, match["stamp"] or "")


def _value_of(token: str) -> KeptValue | None:
    if token.startswith('"'):
        return token[1:-1]
    if token in BOOLEANS:
        return bool(BOOLEANS[token])
    if token.endswith("i") or (token.endswith("u") and not token.startswith("-")):
        return read_integer(token[:-1])
    number = read_float(token)
    return number if number is not None and math.isfinite(number) else None
