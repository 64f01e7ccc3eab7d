"""Reads and runs the commands and queries of docs/influxdb-timescaledb.md, and makes readings for them."""

import math
import os
import random
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import psycopg

from tests.support.processes import ROOT

PAGE = (ROOT / "docs" / "influxdb-timescaledb.md").read_text()
SECTIONS = {part.partition("\n")[0]: part for part in re.split(r"^#{2,3} ", PAGE, flags=re.MULTILINE)}
COMMANDS = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
BLOCK_S_MAX = 120
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
START = datetime(
    2025, 3, 28, tzinfo=UTC
)  # a Friday; Berlin's clocks change on Sunday, and a new shard begins on Monday
STATES = (
    "run",
    "run",
    "run",
    "idle",
    'fault: "dry", see C:\\logs',
    "two\nlines\tand a tab",
    "",
    "NA",
    "\\N",
    "Störung",
)
# An unlisted subcommand fails, so that none reaches a default port.
_FUNCTIONS = """
iotdb() {
    case $1 in
        start) set -- "$@" --port-offset "$OFFSET" ;;
        sql | import) set -- "$@" --port $((55560 + OFFSET)) ;;
        *) echo "the test has no ports for iotdb $1" >&2; return 1 ;;
    esac
    "$PYTHON" -P -m iotdb_cluster "$@"
}
influx() { command influx -host 127.0.0.1 -port "$INFLUX_PORT" "$@"; }
psql() { command psql -X -v ON_ERROR_STOP=1 "$@"; }
"""


class PageQuery(NamedTuple):
    """The query of a section, and the InfluxQL that it replaces, if any."""

    influxql: str
    sql: str


QUERIES = {
    title: PageQuery(match[1] or "", match[2])
    for title, section in SECTIONS.items()
    if (match := re.search(r"\n\n```\n(?:-- InfluxQL\n(.*?)-- SQL\n)?(.*?)```", section, re.DOTALL))
}


class Dashboard(NamedTuple):
    """The time range and the interval for which Grafana's macros are expanded."""

    start: datetime
    end: datetime
    interval: str

    def expand(self, query: str) -> str:
        start, end = (f"'{time:%FT%TZ}'" for time in (self.start, self.end))
        for macro, text in (
            ("$timeFilter", f"time >= {start} AND time <= {end}"),
            ("$__timeFilter(time)", f"time BETWEEN {start} AND {end}"),
            ("$__interval", self.interval),
            ("^$device$", "^(1|10)$"),
            ("$device", "'1','10'"),
        ):
            query = query.replace(macro, text)
        return query


WHOLE = Dashboard(START - timedelta(hours=5), START + timedelta(days=5), "1h")
ZOOMED = Dashboard(START + timedelta(hours=31, minutes=7), START + timedelta(hours=77, minutes=41), "15m")


class Reading(NamedTuple):
    """A row of the table `pump`."""

    time: datetime
    device_id: int | None
    flow: float | None
    strokes: int | None
    state: str | None


def make_readings() -> list[Reading]:
    """Return shuffled readings with irregular times, outages, counter resets, missing fields and a missing tag."""
    rng = random.Random(1)
    readings = []
    for device in (1, 2, 3, 10, None):
        time = START + timedelta(hours=rng.uniform(0, 40) if device == 3 else 0)
        strokes = rng.randrange(10**6)
        while time < START + timedelta(days=4):
            pause_s = rng.choices((0.0003, 60, 400, 20_000), (5, 45, 49, 1))[0]
            time += timedelta(seconds=pause_s * rng.uniform(0.5, 1.5))
            strokes = rng.randrange(9) if rng.random() < 0.005 else strokes + rng.randrange(500)
            fields = [rng.uniform(-10, 110), strokes, rng.choice(STATES)]
            for index in rng.sample(range(3), rng.choice((0, 0, 1, 2))):
                fields[index] = None
            readings.append(Reading(time, device, *fields))
    rng.shuffle(readings)
    return readings


def micros_of(time: datetime) -> int:
    return (time - EPOCH) // timedelta(microseconds=1)


def assert_same_rows(actual: Iterable[Sequence[Any]], expected: Iterable[Sequence[Any]]) -> None:
    """Compare rows in any order, and floats with a tolerance. The cells before a row's first float must identify it."""

    def ordered(rows: Iterable[Sequence[Any]]) -> list[list[Any]]:
        cells = [[float(cell) if isinstance(cell, Decimal) else cell for cell in row] for row in rows]
        return sorted(cells, key=lambda row: [(cell is not None, cell) for cell in row])

    actual, expected = ordered(actual), ordered(expected)
    assert expected
    for row, wanted in zip(actual, expected, strict=False):
        for cell, other in zip(row, wanted, strict=True):
            are_numbers = {type(cell), type(other)} in ({float}, {float, int})
            assert math.isclose(cell, other, rel_tol=1e-9, abs_tol=1e-9) if are_numbers else cell == other, (
                row,
                wanted,
            )
    assert len(actual) == len(expected)


class Guide:
    """Runs the page's commands in a directory, against a cluster whose ports are `offset` from the default."""

    def __init__(self, directory: Path, offset: int) -> None:
        self.directory = directory
        self._offset = offset

    def run(self, block: str, replacements: Mapping[str, str] | None = None, **variables: str) -> str:
        """Run a block of commands, which must succeed, and return its output."""
        block = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) + self._offset), block)
        for text, replacement in (replacements or {}).items():
            block = block.replace(text, replacement)
        assert not re.search("old-host|/var/lib/influxdb", block), block
        environment = {"PYTHONPATH": str(ROOT), "PYTHON": sys.executable, "OFFSET": str(self._offset), **variables}
        log = self.directory / "commands.log"
        with log.open("w") as file:  # not a pipe, which a started node would keep open
            process = subprocess.run(
                ["bash", "-euo", "pipefail", "-c", _FUNCTIONS + block],
                cwd=self.directory, env=os.environ | environment, stdout=file, stderr=file,
                timeout=BLOCK_S_MAX, check=False,
            )  # fmt: skip
        assert process.returncode == 0, block + log.read_text()
        return log.read_text()

    def connect(self, database: str) -> psycopg.Connection:
        url = f"postgresql://root:root@127.0.0.1:{5432 + self._offset}/{database}"
        return psycopg.connect(url, autocommit=True, options="-c TimeZone=UTC")


def commands_of(title: str) -> list[str]:
    return COMMANDS.findall(SECTIONS[title])
