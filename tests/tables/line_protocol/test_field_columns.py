"""Reading regular lines by column gives the values of the general parser, or declines."""

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.tables.line_protocol.field_columns import read_arrays, read_lists
from iotdb_cluster.tables.line_protocol.lines import Rejections
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules, parse

TYPES = {b"d": DataType.DOUBLE, b"d1": DataType.DOUBLE, b"i": DataType.INT64, b"running": DataType.BOOLEAN}
LINES = [b"d=1.5,d1=-0,i=-7i,running=t 1", b"d=.5,d1=1e-3,i=9223372036854775807i,running=FALSE 20"]
EDITS = [*(bytes([byte]) for byte in b'019.-+_,= \t\r\0"\\eiuxd\xff'), b"", b"e999", b"nan", b",d=2", b"running=t"]
Points = dict[tuple[int, bytes], tuple[int, DataType, float]]  # by line and field


def by_parser(tails: list[bytes]) -> Points:
    points = {}
    for lines in parse(b"".join(b"m %b\n" % tail for tail in tails), LineTimeRules(1, "ns", 0), Rejections(), 0):
        for row, column, bits in zip(lines.rows, lines.columns, lines.values, strict=True):
            name, kind = lines.keys[column].name, lines.keys[column].type.stored_type
            value = bits.view(np.float64) if kind is DataType.DOUBLE else bits
            points[lines.numbers[row], name.encode()] = lines.times[row], kind, value.item()
    return points


def points_of(columns: dict[bytes, Any], times: Any) -> Points:
    return {
        (line, name): (int(time), TYPES[name], value)
        for name, values in columns.items()
        for line, (time, value) in enumerate(zip(times, values, strict=True))
        if value is not None
    }


def by_lists(tails: list[bytes]) -> Points | None:
    result = read_lists(tails, TYPES)
    return points_of(*result) if result and all(map(bytes.isdigit, result[1])) else None


def by_arrays(tails: list[bytes]) -> Points | None:
    result = read_arrays(tails, TYPES)
    return result and points_of({name: column.tolist() for name, column in result[0].items()}, result[1])


@pytest.mark.parametrize("read", [by_lists, by_arrays])
def test_edited_lines_are_read_as_by_the_parser_or_declined(read: Callable[[list[bytes]], Points | None]) -> None:
    assert read(LINES) == by_parser(LINES)
    rng, accepted = random.Random(1), 0
    for _ in range(4_000):
        tails = rng.choices(LINES, k=rng.randint(1, 3))
        for line in rng.choices(range(len(tails)), k=rng.randint(1, 2)):
            start = rng.randint(0, len(tails[line]))
            tails[line] = tails[line][:start] + rng.choice(EDITS) + tails[line][start + rng.choice([0, 0, 1, 6, 50]) :]
        if (points := read(tails)) is not None:
            assert points == by_parser(tails), tails
            accepted += 1
    assert accepted > 50


def test_arrays_have_nulls_for_missing_fields() -> None:
    tails = [b"d1=1e+3,running=f 5", *LINES, b"d=1 6"]
    assert by_arrays(tails) == by_parser(tails)


@pytest.mark.parametrize("tail", [b"d=1 i=2i", b"d=1 running=t", b"i=1i,d=1 5", b" 5", b"", b"d=1,d=2 5", b"i=1 5"])
def test_irregular_lines_are_declined(tail: bytes) -> None:
    assert by_arrays([*LINES, tail]) is by_lists([*LINES, tail]) is None
