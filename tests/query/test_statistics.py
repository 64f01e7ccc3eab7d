"""Neither statistics nor a condition that excludes no row changes a result, in tree or table SQL.

A simulated node stores the same random history in both models. STATISTICS_SEEDS sets the number of histories.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import nullcontext
from fractions import Fraction
from random import Random
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.rpc.handler import InsertKind
from iotdb_cluster.storage import statistics_disabled
from tests.query.naive_points import rounded
from tests.simulator.thresholds import preset, use_thresholds
from tests.storage.old_files import OldFormat, old_files
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

TICK, SHARD_TICKS, TICKS = 3_600_000, 40, 160
DEVICES = [f"d{number}" for number in range(10)]  # d0 has the most rows, and d9 goes silent
TYPES = {
    "k": DataType.INT32,  # in every row, and never negative
    "x": DataType.DOUBLE,
    "f": DataType.FLOAT,
    "r": DataType.DOUBLE,  # encoded with RLE in the tree
    "n": DataType.INT64,
}


class History:
    """Applies random changes to the tree `root.t`, the table `m`, and the dicts in `rows`."""

    def __init__(self, trial: Trial, seed: int, old_share: float = 0) -> None:
        self.old_share = old_share  # of the flushes that write files as an earlier release did
        self.trial, self.random = trial, Random(seed)
        self.tree, self.table = SqlSession(trial, tables=False), SqlSession(trial)
        self.start = (trial.world.clock.wall_ms() // (SHARD_TICKS * TICK) * SHARD_TICKS - TICKS) * TICK
        self.rows: dict[str, dict[int, dict[str, Any]]] = {device: {} for device in DEVICES}
        self.table("CREATE DATABASE plant")
        for device in DEVICES:
            self.tree(f"CREATE TIMESERIES root.t.{device}.r WITH DATATYPE=DOUBLE, ENCODING=RLE")

    def time(self, tick: int) -> int:
        return self.start + tick * TICK

    def _row(self, device: str, tick: int) -> dict[str, Any]:
        random = self.random
        special = random.random() < 0.1 and device in ("d0", "d3") and tick > TICKS // 2
        row = {
            "x": random.choice([math.nan, math.inf, -math.inf]) if special else tick + random.randrange(-8, 8) / 4,
            "f": float(np.float32(tick // 8 / 10)),
            "r": tick // 8 + random.uniform(-0.0049, -0.001 if tick % 80 < 40 else 0.02),
            "n": (-1) ** tick * 2**54 + random.randrange(9) if tick < TICKS // 2 else tick,
        }
        return {"k": tick} | {name: value for name, value in row.items() if random.random() < 0.9}

    def write(self, ticks: dict[str, list[int]]) -> None:
        tablets, table_rows, shape = [], [], shape_of(tuple(TYPES), tuple(TYPES.values()))
        for device, own in ticks.items():
            rows = [(self.time(tick), self._row(device, tick)) for tick in own]
            columns = [Column.of(kind, [row.get(name) for _, row in rows]) for name, kind in TYPES.items()]
            tablets.append(Tablet(f"root.t.{device}", shape, np.array([time for time, _ in rows]), columns))
            for time, row in rows:
                self.rows[device].setdefault(time, {}).update(row)
                table_rows.append((time, device, *map(row.get, TYPES)))
        self.trial.run(self.tree.service.handler.insert(self.tree.session, tablets, InsertKind.TABLETS))
        fields = [(name, ClientType[kind.name], FIELD) for name, kind in TYPES.items()]
        self.table.insert("m", [("device", ClientType.STRING, TAG), *fields], table_rows)

    def flush(self) -> None:
        is_old = self.random.random() < self.old_share
        with old_files(OldFormat.drawn(self.random.getrandbits(32))) if is_old else nullcontext():
            self.tree("FLUSH")

    def load(self) -> None:
        for first in range(0, TICKS, SHARD_TICKS):
            ticks, devices = range(first, first + SHARD_TICKS), DEVICES[:-1] if first else DEVICES
            self.write({name: self.random.sample(ticks, 38 if name == "d0" else 20) for name in devices})
            self.flush()

    def disturb(self) -> None:
        """Write late rows, overwrite rows and delete rows; some of that stays in memtables."""
        random = self.random
        for flush in (True, False):
            self.write({name: random.choices(range(TICKS), k=6) for name in random.sample(DEVICES[:-1], 3)})
            device, low = random.choice(DEVICES), self.time(random.randrange(TICKS))
            high = low + random.choice([3, 60]) * TICK
            self.tree(f"DELETE FROM root.t.{device}.* WHERE time >= {low} AND time <= {high}")
            self.table(f"DELETE FROM m WHERE device = '{device}' AND time >= {low} AND time <= {high}")
            self.rows[device] = {time: row for time, row in self.rows[device].items() if not low <= time <= high}
            if flush:
                self.flush()

    def compact_and_expire(self) -> None:
        self.flush()
        self.trial.execute("FULL MERGE")
        self.trial.simulation.run_until(5_000)
        oldest = self.time(self.random.randrange(SHARD_TICKS + 5, SHARD_TICKS + 20)) + TICK // 2
        ttl = self.trial.world.clock.wall_ms() - oldest
        self.tree(f"SET TTL TO root.t.** {ttl}")
        self.table(f"ALTER TABLE m SET PROPERTIES TTL={ttl}")
        self.rows = {name: {time: rows[time] for time in rows if time > oldest} for name, rows in self.rows.items()}

    def values(self, device: str, name: str) -> list[Any]:
        return [row[name] for _, row in sorted(self.rows[device].items()) if name in row]


def canonical(rows: list[tuple[Any, ...]], digits: int = 17) -> list[list[str]]:
    return sorted([f"{cell:.{digits}g}" if isinstance(cell, float) else str(cell) for cell in row] for row in rows)


def total(values: list[Any]) -> float:
    special = [value for value in values if not math.isfinite(value)]
    return sum(special) if special else float(sum(map(Fraction, values)))


def check_against_model(history: History) -> None:
    for name, kind in TYPES.items():
        expected, latest = [], []
        for device in DEVICES:
            if written := history.values(device, name):
                values = [rounded(value, kind, 2 if name == "r" else None) for value in written]
                expected.append((f"root.t.{device}", len(values), total(values), values[0], values[-1]))
                latest.append((f"root.t.{device}.{name}", kind.dtype.type(written[-1]).item()))
        calls = ", ".join(f"{function}({name})" for function in ("count", "sum", "first_value", "last_value"))
        rows = history.tree(f"SELECT {calls} FROM root.t.* ALIGN BY DEVICE")
        assert canonical([row for row in rows if row[1]]) == canonical(expected), name
        for where in ("", f"WHERE time < {history.time(TICKS)}", "WHERE time != 1"):
            rows = history.tree(f"SELECT LAST {name} FROM root.t.* {where}")
            assert canonical([(row[0], kind.dtype.type(row[1]).item()) for row in rows]) == canonical(latest), where


def value_conditions(random: Random) -> list[str]:
    tick = random.randrange(TICKS // 2, TICKS)
    return [
        f"x {random.choice(['>', '>=', '<', '=', '!='])} {tick}",
        f"{tick} {random.choice(['<', '>='])} k",
        f"r >= {random.choice([4, 14])}",  # true of the last values of a shard only after rounding
        f"f {random.choice(['=', '<=', '>='])} {tick // 8 / 10}",
        f"n {random.choice(['>', '='])} {2**54 + random.randrange(9)}",
        f"(k < 50 OR {random.choice('kx')} > {tick})",
        f"(k IN (70, {tick}) OR k BETWEEN 60 AND 63)",
        random.choice([f"k NOT BETWEEN 60 AND {tick}", f"NOT (x < {tick})", "k NOT IN (90)", "(x > 90 OR x IS NULL)"]),
    ]


def queries(history: History) -> Iterator[tuple[SqlSession, str]]:
    """Yield statements in which `{}` follows the condition."""
    random = history.random
    for name in TYPES:
        low, high = random.choice([0, 0, random.randrange(50)]), random.choice([TICKS, random.randrange(90, TICKS)])
        where = f"WHERE time >= {history.time(low)} AND time < {history.time(high)}{{}}"
        functions = ["count", "sum", "avg", "min_value", "max_value", "first_value", "last_value", "max_time"]
        for devices, hours in (("*", SHARD_TICKS), (random.choice(["*", "d0", "d3"]), random.choice([0, 0, 7, 60]))):
            calls = ", ".join(f"{function}({name})" for function in random.sample(functions, random.choice([1, 3])))
            windows = f"GROUP BY ([{history.start}, {history.time(TICKS)}), {hours}h, {hours + hours // 60 * 9}h)"
            yield history.tree, f"SELECT {calls} FROM root.t.{devices} {where} {windows * bool(hours)} ALIGN BY DEVICE"
        yield history.tree, f"SELECT sum({name}), extreme({name}) FROM root.t.{random.choice(DEVICES[:2])} {where}"
        key = random.choice(["device", f"date_bin({random.choice([7, SHARD_TICKS])}h, time)"])
        functions = ["sum", *random.sample(["count", "avg", "min", "max", "first", "last"], 2)]
        calls = ", ".join(f"{function}({name})" for function in functions)
        yield history.table, f"SELECT {key}, count(*), {calls} FROM m {where} GROUP BY 1"
    end = f"{random.choice(['first', 'last'])}({random.choice(list(TYPES))})"
    yield history.table, f"SELECT device, {end} FROM m {where} GROUP BY device"
    yield history.table, f"SELECT time FROM m {where} ORDER BY time {random.choice(['ASC', 'DESC'])} LIMIT 12"
    for condition in value_conditions(random):
        items = random.choice(["k, x", "count(k), max_value(x), sum(k * f)"])
        yield history.tree, f"SELECT {items} FROM root.t.* WHERE {condition}{{}} ALIGN BY DEVICE"
    for condition in random.sample(value_conditions(random), 4):
        yield (
            history.table,
            f"SELECT {random.choice(['device, k, x', 'count(*), max(x)'])} FROM m WHERE {condition}{{}}",
        )


def check_equivalence(history: History) -> None:
    for session, text in queries(history):
        digits = 17 if session is history.tree or "(n)" in text else 11  # table SQL may round floating-point sums
        expected = canonical(session(text.format("")), digits)
        assert canonical(session(text.format(" AND k >= 0")), digits) == expected, text
        with statistics_disabled():  # with another text, because results are cached
            assert canonical(session(text.format(" AND time > 0")), digits) == expected, text


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("STATISTICS_SEEDS", "1"))))
@pytest.mark.parametrize("old_share", [0, 0.5, 1], ids=["new files", "mixed files", "old files"])
def test_statistics_and_redundant_conditions_change_no_result(seed: int, old_share: float) -> None:
    with (
        use_thresholds(preset("statistics")),
        Trial(seed, nodes=1, replication=1, partition_interval_ms=SHARD_TICKS * TICK) as trial,
    ):
        history = History(trial, seed, old_share)
        for change in (history.load, history.disturb, history.compact_and_expire):
            change()
            check_against_model(history)
            check_equivalence(history)
