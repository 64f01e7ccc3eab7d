"""Counts the lines and values of a message in line protocol, without converting them."""

from __future__ import annotations

import re
from collections.abc import Iterator

from iotdb_cluster.common.mqtt_counts import Tally, UnstoredLines, ValueCounts

_IRREGULAR = re.compile(rb'["\\#]|\n\s|\A\s')
_SERIES = re.compile(rb"^[^ \n]*+", re.MULTILINE)
_STRING = rb'="(?>[^"\\]|\\.)*+"'  # it may have several physical lines
_LINE = re.compile(
    rb"[ \t\r]*+(?:(?P<comment>#)|(?P<series>(?>\\[^\n]|[^ \n])*+) *+(?P<fields>(?>%b|\\[^\n]|[^ \n])*+))[^\n]*+\n?"
    % _STRING,
    re.DOTALL,
)
_FIELD = re.compile(rb"(?>\\.|[^=])*+(?:%b|=)" % _STRING, re.DOTALL)


def tally_lines(payload: bytes, unstored: UnstoredLines | None) -> Tally:
    """Count a message whose lines are stored, except for the `unstored` ones. None says that nothing is stored."""
    if unstored == {} and _IRREGULAR.search(payload) is None:
        tags = b"".join(_SERIES.findall(payload)).count(b"=")
        lines = payload.count(b"\n") + (not payload.endswith(b"\n"))
        return Tally(stored_lines=lines, stored_values=payload.count(b"=") - tags)
    tally = Tally()
    for number, values in _lines(payload):
        if values is None:
            tally.skipped_lines += 1
            continue
        missing = None if unstored is None else unstored.get(number, 0)
        tally.add_line(ValueCounts(values), 0 if missing is None else max(values - missing, 0))
    return tally


def _lines(payload: bytes) -> Iterator[tuple[int, int | None]]:
    """Yield the number of each line with that of its values: None for a comment, and at least 1 unless it is blank."""
    number = 1
    for line in _LINE.finditer(payload):
        if line["comment"]:
            yield number, None
        elif line["series"]:
            yield number, max(_field_count(line["fields"]), 1)
        elif line[0]:
            yield number, 0
        number += line[0].count(b"\n")


def _field_count(fields: bytes) -> int:
    count = position = 0
    while field := _FIELD.match(fields, position):
        count += 1
        position = field.end()
    return count
