"""Moves a real InfluxDB's data with the manual's commands, and compares the rows and the panels of both servers."""

import re
import shutil
import time
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple

import psycopg
import pytest

from tests.cli.moving.guide import (
    QUERIES,
    START,
    WHOLE,
    ZOOMED,
    Guide,
    Reading,
    assert_same_rows,
    commands_of,
    make_readings,
    micros_of,
)
from tests.support.influxdb_server import PROGRAMS, RealInfluxDb, real_influxdb

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}; see .ci/with-tools"),
]

PANELS = [title for title, query in QUERIES.items() if query.influxql]
LOOKING_BACK = ("The rate of a counter", "A moving average")
START_NS = micros_of(START) * 1000
WEEK_NS = 7 * 86_400 * 10**9
ODD_LINES = (
    f'°C,entity\\ id=a\\,b\\=c value=20.5,Friendly\\ Name="Hall \\"1\\"",open=true {START_NS + 1}',
    f"°C,entity\\ id=a\\,b\\=c value=21.5 {START_NS + 2}",
    f"°C,entity\\ id=x value=19i,serial=9007199254740993i {START_NS - WEEK_NS}",
    f"°C,entity\\ id=x value=1e-300 {-WEEK_NS}",
)


class Move(NamedTuple):
    """Both servers after the move, and the output of each block of commands that repoints the collectors."""

    old: RealInfluxDb
    new: psycopg.Connection
    outputs: list[str]


def line_of(reading: Reading) -> str:
    tag = "" if reading.device_id is None else f",device_id={reading.device_id}"
    state = re.sub(r'["\\]', r"\\\g<0>", reading.state or "")
    fields = f"Flow={reading.flow}", f"strokes={reading.strokes}i", f'state="{state}"'
    present = (text for text, value in zip(fields, reading[2:], strict=True) if value is not None)
    return f"pump{tag} {','.join(present)} {micros_of(reading.time) * 1000}"


def fill(influxdb: RealInfluxDb) -> None:
    """Write a history with a second policy, a deleted device, and points that were written again after a flush."""
    readings = make_readings()
    influxdb.query("", "CREATE DATABASE plant WITH NAME raw")
    influxdb.query("", "CREATE RETENTION POLICY hourly ON plant DURATION INF REPLICATION 1")
    influxdb.write("plant", [*map(line_of, readings), *ODD_LINES, f"pump,device_id=gone Flow=1 {START_NS}"])
    hourly = 'SELECT mean("Flow") AS "Flow" INTO hourly.pump FROM pump WHERE $timeFilter GROUP BY time(1h), *'
    influxdb.query("plant", WHOLE.expand(hourly))
    influxdb.wait_until_settled()
    influxdb.query("plant", "DELETE FROM pump WHERE device_id = 'gone'")
    influxdb.write(
        "plant", [line_of(reading._replace(flow=index + 0.25)) for index, reading in enumerate(readings[:50])]
    )
    influxdb.wait_until_settled()


@pytest.fixture(scope="module")
def move(guide: Guide, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Move]:
    with real_influxdb(tmp_path_factory.mktemp("influxdb")) as influxdb:

        def run(block: str) -> str:
            return guide.run(block, {"/var/lib/influxdb": str(influxdb.directory)}, INFLUX_PORT=str(influxdb.port))

        fill(influxdb)
        run(*commands_of("Export and import the history"))
        influxdb.write("plant", [f"pump,device_id=2 Flow=7,strokes=1i {time.time_ns() // 1000 * 1000}"])
        influxdb.wait_until_settled()  # a flush during the export would hide the point from it
        outputs = [run(block) for block in commands_of("Repoint the collectors")]
        with guide.connect("plant") as connection:
            yield Move(influxdb, connection, outputs)


def compare(move: Move, influxql: str, sql: str) -> None:
    """Compare the results of two queries. Times and devices are paired by name, and other columns by position."""
    cursor = move.new.execute(sql)
    names = [column.name for column in cursor.description]
    expected = []
    for point in move.old.query("plant", influxql):
        if point.keys() == {"key", "value"}:
            point[point.pop("key")] = point.pop("value")
        keys = {"time": point.pop("time", 0) // 1000, "device_id": point.pop("device_id", None) or None}
        values = iter(point.values())
        expected.append([keys[name] if name in keys else next(values) for name in names])
        assert not list(values)
    assert_same_rows(
        [[micros_of(cell) if isinstance(cell, datetime) else cell for cell in row] for row in cursor], expected
    )


def test_every_point_arrives_in_the_table_of_its_policy(move: Move) -> None:
    columns = 'time, device_id, "Flow"'
    compare(move, f"SELECT {columns}, strokes, state FROM pump", f"SELECT {columns}, strokes, state FROM pump")
    compare(move, f"SELECT {columns} FROM hourly.pump", f"SELECT {columns} FROM pump__hourly")
    rows = move.new.execute('SELECT "entity id", value, "Friendly Name", open, serial FROM "°C" ORDER BY time')
    assert rows.fetchall() == [
        ("x", 1e-300, None, None, None),
        ("x", 19, None, None, 2**53 + 1),
        ("a,b=c", 20.5, 'Hall "1"', True, None),
        ("a,b=c", 21.5, None, None, None),
    ]


def test_a_collector_continues_the_imported_table_and_the_counts_agree(move: Move) -> None:
    assert "1 row deleted" in move.outputs[1]
    counts = re.findall(r"\b\d{4}\b", move.outputs[-1])
    assert (len(counts), counts[:3]) == (6, counts[3:])


@pytest.mark.usefixtures("move")
def test_history_gets_another_table_if_a_collector_writes_first(guide: Guide) -> None:
    write = "curl -fsS -u root:root 'http://127.0.0.1:18080/write?db=early' --data-binary 'pump Flow=1'"
    assert "early.pump__raw" in guide.run(f"{write}\niotdb import --database early rest.lp")


def test_an_export_without_new_points_can_be_imported(guide: Guide, move: Move) -> None:
    block = commands_of("Repoint the collectors")[2].replace("rest.lp", "empty.lp")
    guide.run(block, {"/var/lib/influxdb": str(move.old.directory), "$(cat export-time)": "2200-01-01T00:00:00Z"})


def test_the_page_has_ten_panels() -> None:
    assert len(PANELS) == 10


@pytest.mark.parametrize("title", PANELS)
def test_a_panel_returns_the_points_of_its_influxql(move: Move, title: str) -> None:
    for dashboard in (WHOLE,) if title in LOOKING_BACK else (WHOLE, ZOOMED):
        compare(move, *map(dashboard.expand, QUERIES[title]))


@pytest.mark.parametrize(
    ("fill", "value"),
    [("null", 'avg("Flow")'), ("0", 'coalesce(avg("Flow"), 0)'), ("linear", 'interpolate(avg("Flow"))')],
)
def test_the_other_ways_to_fill_gaps_agree(move: Move, fill: str, value: str) -> None:
    influxql, sql = map(ZOOMED.expand, QUERIES["Filled gaps"])
    compare(move, influxql.replace("previous", fill), sql.replace('locf(avg("Flow"))', value))
