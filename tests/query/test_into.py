"""SELECT INTO: placeholders, target types, and the checks that stored continuous queries skip."""

from __future__ import annotations

import math
from typing import Any

import pytest
from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.dialects import CURRENT_DIALECT, V1_0
from iotdb_cluster.query import QueryContext, drive, prepare
from iotdb_cluster.query.planner import into
from iotdb_cluster.query.requests import SeriesInfo, Write
from iotdb_cluster.schema import Glob, split_path
from iotdb_cluster.sql import ParseContext, parse
from tests.query.naive_database import NaiveDatabase

SOURCES = {
    "root.s.d1.a": {1: 1, 2: 2},
    "root.s.d1.b": {2: 3},
    "root.s.d2.a": {1: 4, 7: 5},
    'root.s."d.3".b': {3: 6},
}


class Database(NaiveDatabase):
    """A naive database with source series that records the points written by SELECT INTO."""

    def __init__(self) -> None:
        super().__init__()
        self.written: dict[str, dict[int, Any]] = {}
        for path, points in SOURCES.items():
            self.create(path, DataType.INT64)
            self.points[path] = dict(points)

    def match(self, pattern: str) -> list[SeriesInfo]:
        return [series for path, series in sorted(self.series.items()) if Glob.parse(pattern).matches(split_path(path))]

    def on_Write(self, request: Write) -> None:  # noqa: N802
        tablet = request.tablet
        for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
            for time, value in zip(tablet.times.tolist(), column.tolist(), strict=True):
                if value is not None:
                    self.written.setdefault(f"{tablet.device}.{name}", {})[time] = value

    def run(self, text: str, *, stored: bool = False) -> dict[str, dict[int, Any]]:
        query = structs.replace(parse(text, ParseContext(), CURRENT_DIALECT), stored=stored)
        drive(prepare(query, QueryContext(dialect=V1_0)), self.respond)
        return self.written


@pytest.mark.parametrize("align", ["", " ALIGN BY DEVICE"])
@pytest.mark.parametrize("held_bytes", [0, into.HELD_BYTES_MAX])
def test_a_query_that_fails_late_writes_nothing(monkeypatch: pytest.MonkeyPatch, held_bytes: int, align: str) -> None:
    monkeypatch.setattr(into, "SCAN_BATCH_ROWS", 1)
    monkeypatch.setattr(into, "HELD_BYTES_MAX", held_bytes)
    database = Database()
    database.create("root.s.d1.text", DataType.TEXT)
    database.points["root.s.d1.text"] = {time: b"%d" % time for time in range(5)}
    statement = f"SELECT CAST(text AS INT32) INTO root.o.d(n) FROM root.s.d1{align}"
    assert database.run(statement) == {"root.o.d.n": {time: time for time in range(5)}}

    database.written.clear()
    database.points["root.s.d1.text"][5] = b"off"
    with pytest.raises(CallerError, match="off"):
        database.run(statement)
    assert not database.written


@pytest.mark.parametrize("align", ["", " ALIGN BY DEVICE"])
@pytest.mark.parametrize(
    ("target", "paths"),
    [
        ("root.o.${2}(${3})", ["root.o.d1.a", "root.o.d1.b", "root.o.d2.a", 'root.o."d.3".b']),
        ("root.o.::(${3}_${1})", ["root.o.d1.a_s", "root.o.d1.b_s", "root.o.d2.a_s", 'root.o."d.3".b_s']),
        ("root.o.x_${2}(::)", ["root.o.x_d1.a", "root.o.x_d1.b", "root.o.x_d2.a", 'root.o."x_d.3".b']),
        ("root.o(${2}_${3})", ["root.o.d1_a", "root.o.d1_b", "root.o.d2_a", 'root.o."d.3_b"']),
    ],
)
def test_select_into_expands_placeholders_for_each_wildcard_match(target: str, paths: list[str], align: str) -> None:
    written = Database().run(f"SELECT * INTO {target} FROM root.s.*{align}")
    assert written == dict(zip(paths, SOURCES.values(), strict=True))


def test_select_into_mixes_placeholder_targets_and_expression_columns() -> None:
    written = Database().run("SELECT a, b + 1 INTO root.o.${2}(a), root.o.x(c) FROM root.s.d1")
    assert written == {"root.o.d1.a": {1: 1, 2: 2}, "root.o.x.c": {2: 4.0}}


def test_select_into_writes_each_group_by_level_column_to_its_target() -> None:
    text = "SELECT count(a), sum(b) INTO root.o.x(n, total) FROM root.s.* GROUP BY ([0, 10), 5ms), LEVEL = 1"
    assert Database().run(text) == {"root.o.x.n": {0: 3, 5: 1}, "root.o.x.total": {0: 9.0}}


@pytest.mark.parametrize("stored", [False, True])
def test_select_into_merges_group_by_level_items_with_one_name(stored: bool) -> None:
    text = "SELECT sum(d1.a), sum(d2.a) INTO root.o.x(m, n) FROM root.s GROUP BY LEVEL = 1"
    total = sum(SOURCES["root.s.d1.a"].values()) + sum(SOURCES["root.s.d2.a"].values())
    assert Database().run(text, stored=stored) == {"root.o.x.m": {0: total}, "root.o.x.n": {0: total}}


def test_a_stored_select_into_keeps_running_if_its_items_cannot_be_merged() -> None:
    text = "SELECT sum(d1.a) + 1, sum(d2.a) + 1 INTO root.o.x(m, n) FROM root.s GROUP BY LEVEL = 1"
    with pytest.raises(CallerError, match="name each with AS"):
        Database().run(text)
    assert Database().run(text, stored=True)["root.o.x.m"] == {0: sum(SOURCES["root.s.d1.a"].values()) + 1}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("count(a) INTO root.o.x(n, m) FROM root.s.* GROUP BY LEVEL = 1", "number of source columns"),
        ("count(a) INTO root.o.${2}(n) FROM root.s.d1", "only be used in raw"),
        ("count(a) INTO root.o.${2}(::) FROM root.s.* ALIGN BY DEVICE", "only be used in raw"),
        ("a + 1 INTO root.o.${2}(${3}) FROM root.s.* ALIGN BY DEVICE", "has no node 3"),
        ("a INTO root.o.${3}(a) FROM root.s.d1", "has no node 3"),
        ("a INTO root.o.${0}(a) FROM root.s.d1", "greater than 0"),
        ("a INTO root.::.x(a) FROM root.s.d1", "at the end of the path"),
        ("a INTO root.o(${3}) FROM root.s.*", "should be different"),
        ("a, b INTO root.o(::, c) FROM root.s.d1", "only measurement"),
        ("a, b INTO ALIGNED root.o(a), root.o(b) FROM root.s.d1", "alignment property"),
    ],
)
def test_invalid_select_into_is_rejected_and_writes_nothing(text: str, message: str) -> None:
    database = Database()
    with pytest.raises(CallerError, match=message):
        database.run(f"SELECT {text}")
    assert not database.written


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("b INTO root.o.x(f) FROM root.s.d1", 3.0),
        ("CAST(b * 1e300 AS FLOAT) INTO root.o.x(f) FROM root.s.d1", math.inf),
        ("CAST(b * 1e300 AS FLOAT) INTO root.o.x(f) FROM root.s.d1 ALIGN BY DEVICE", math.inf),
    ],
)
def test_only_a_stored_select_into_may_narrow_values_to_float(text: str, value: float) -> None:
    database = Database()
    database.create("root.o.x.f", DataType.FLOAT, Encoding.PLAIN)
    with pytest.raises(CallerError, match="FLOAT"):
        database.run(f"SELECT {text}")
    assert database.run(f"SELECT {text}", stored=True) == {"root.o.x.f": {2: value}}
