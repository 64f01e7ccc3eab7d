"""A table of many columns, of which each row has a few, against a model that has one value per cell."""

import random
import re
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.data.entries import EnsureSets
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.storage.memory.memtable import Memtable
from tests.support.line_protocol import send
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

WEEK_MS = SETTINGS["partition_interval_ms"]
CLUSTER = {"partition_interval_ms": WEEK_MS, "log_segment_bytes": MIB, "log_bytes_max": 16 * MIB}
TYPES = [ClientType.DOUBLE, ClientType.INT64, ClientType.BOOLEAN, ClientType.STRING, ClientType.DOUBLE]
COLUMNS = {f"s{number}": TYPES[number % len(TYPES)] for number in range(60)}
NUMBERS = [name for name, kind in COLUMNS.items() if kind in (ClientType.DOUBLE, ClientType.INT64)]
TRUCKS = [f"t{number}" for number in range(5)]
Row = tuple[str, int, dict[str, Any]]


def field_of(name: str, value: Any) -> str:
    spelled = {ClientType.INT64: f"{value}i", ClientType.STRING: f'"{value}"'}
    return f"{name}={spelled.get(COLUMNS[name], value)}"


class Model:
    """The table `bus` as a dictionary of the values of each row."""

    def __init__(self, trial: Trial, seed: int) -> None:
        self.trial = trial
        self.random = random.Random(seed)
        self.rows: dict[tuple[str, int], dict[str, Any]] = {}
        self.sql("CREATE DATABASE plant")
        self.sql(f"CREATE TABLE bus (truck TAG, {', '.join(f'{name} {kind.name}' for name, kind in COLUMNS.items())})")
        self._widened = (name for name, kind in COLUMNS.items() if kind is ClientType.INT64)
        self._values = count()

    def sql(self, text: str) -> list[tuple[Any, ...]]:
        return SqlSession(self.trial, self.random.choice(sorted(self.trial.nodes)))(text)

    def _value(self, name: str) -> Any:
        number = next(self._values)
        return [number / 4, number, number % 3 == 0, f"é{number}"][TYPES.index(COLUMNS[name])]

    def _new_rows(self, row_count: int) -> list[Row]:
        """Return rows with the signals of a message or with random ones. Some rows have the same truck and time."""
        rng = self.random
        names = list(COLUMNS)
        has_messages = rng.random() < 0.5
        rows = []
        for _ in range(row_count):
            first = 3 * rng.randrange(20)
            signals = names[first : first + 3] if has_messages else rng.sample(names, 3)
            time = rng.randrange(2) * WEEK_MS + rng.randrange(400)
            rows.append((rng.choice(TRUCKS), time, {name: self._value(name) for name in signals}))
        for truck, time, values in rows:
            self.rows.setdefault((truck, time), {}).update(values)
        return rows

    def write_lines(self, request_rows: list[int] | None = None) -> None:
        for row_count in request_rows or self.random.choice([[500], [1] * 12]):
            lines = [
                f"bus,truck={truck} {','.join(field_of(*field) for field in values.items())} {time * 10**6}"
                for truck, time, values in self._new_rows(row_count)
            ]
            assert not send(self.trial, 1, "\n".join(lines))

    def write_tablet(self) -> None:
        columns = [("truck", ClientType.STRING, TAG), *((name, kind, FIELD) for name, kind in COLUMNS.items())]
        rows = [(time, truck, *map(values.get, COLUMNS)) for truck, time, values in self._new_rows(300)]
        SqlSession(self.trial).insert("bus", columns, rows)

    def delete(self) -> None:
        truck, low = self.random.choice(sorted(self.rows))
        self.sql(f"DELETE FROM bus WHERE truck = '{truck}' AND time >= {low} AND time < {low + 50}")
        self.rows = {key: row for key, row in self.rows.items() if key[0] != truck or not low <= key[1] < low + 50}

    def correct(self) -> None:
        source, target = self.random.sample([name for name in NUMBERS if COLUMNS[name] is ClientType.DOUBLE], 2)
        self.sql(f"UPDATE bus SET {target} = {source}, {source} = NULL WHERE {source} IS NOT NULL AND time < 200")
        for (_, time), row in self.rows.items():
            if source in row and time < 200:
                row[target] = row.pop(source)

    def widen(self) -> None:
        self.sql(f"ALTER TABLE bus ALTER COLUMN {next(self._widened)} SET DATA TYPE DOUBLE")

    def flush(self) -> None:
        self.sql("FLUSH")

    def compact(self) -> None:
        SqlSession(self.trial, tables=False, dialect=DEFAULT_DIALECT)("FULL MERGE")
        self.trial.simulation.run_until(2_000)

    def run(self) -> None:
        """Take each action at least once, in a random order."""
        actions = [self.write_lines, self.write_lines, self.write_tablet, self.delete, self.correct, self.widen]
        actions += [self.flush, self.compact]
        self.write_lines([500])
        for action in self.random.sample(actions, len(actions)):
            action()

    def check(self) -> None:
        rows = [(time, truck, *map(row.get, COLUMNS)) for (truck, time), row in sorted(self.rows.items())]
        assert self.sql("SELECT * FROM bus ORDER BY truck, time") == rows
        some_rows = self.sql("SELECT * FROM bus LIMIT 7")
        assert len(set(some_rows)) == 7
        assert set(some_rows) <= set(rows)
        truck = self.random.choice(TRUCKS)
        newest = [row for row in rows if row[1] == truck][:-6:-1]
        assert self.sql(f"SELECT * FROM bus WHERE truck = '{truck}' ORDER BY time DESC LIMIT 5") == newest
        name = self.random.choice(NUMBERS)
        passing = [(*key, row[name]) for key, row in sorted(self.rows.items()) if row.get(name, 0) > 100]
        assert self.sql(f"SELECT truck, time, {name} FROM bus WHERE {name} > 100 ORDER BY 1, 2") == passing
        passing = [row for row in rows if (row[2 + list(COLUMNS).index(name)] or 0) > 100]
        assert self.sql(f"SELECT * FROM bus WHERE {name} > 100 ORDER BY truck, time") == passing
        assert self.sql("SELECT * FROM bus ORDER BY truck, time LIMIT 9") == rows[:9]
        self._check_ends(rows)
        self._check_aggregates("0", lambda _truck, _time: 0)
        self._check_aggregates("truck", lambda truck, _time: truck)
        self._check_aggregates("date_bin(150ms, time)", lambda _truck, time: time - time % 150)

    def _check_ends(self, rows: list[tuple[Any, ...]]) -> None:
        expected = []
        for truck in TRUCKS:
            columns = list(zip(*(row[2:] for row in rows if row[1] == truck), strict=True))
            values = [[value for value in column if value is not None] or [None] for column in columns]
            expected.append((truck, *(column[0] for column in values), *(column[-1] for column in values)))
        calls = [*map("first({})".format, COLUMNS), *map("last({})".format, COLUMNS)]
        assert self.sql(f"SELECT truck, {', '.join(calls)} FROM bus GROUP BY 1 ORDER BY 1") == expected

    def _check_aggregates(self, key_sql: str, key_of: Any) -> None:
        groups: dict[Any, list[dict[str, Any]]] = {}
        for key, row in self.rows.items():
            groups.setdefault(key_of(*key), []).append(row)
        expected = []
        for key, rows in sorted(groups.items()):
            values = {name: [row[name] for row in rows if name in row] for name in COLUMNS}
            sums = [sum(values[name]) if values[name] else None for name in NUMBERS]
            expected.append(
                (key, *map(len, values.values()), *sums, *(max(values[name], default=None) for name in NUMBERS))
            )
        calls = [*map("count({})".format, COLUMNS), *map("sum({})".format, NUMBERS), *map("max({})".format, NUMBERS)]
        grouping = "" if key_sql == "0" else "GROUP BY 1 ORDER BY 1"
        assert self.sql(f"SELECT {key_sql}, {', '.join(calls)} FROM bus {grouping}") == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_sparse_rows_match_the_model_through_changes_and_restarts(seed: int) -> None:
    with Trial(seed, nodes=3 if seed else 1, replication=3 if seed else 1, **CLUSTER) as trial:
        model = Model(trial, seed)
        for _ in range(2):
            model.run()
            model.check()
            trial.restart_all()
        model.check()


@pytest.mark.slow
def test_sparse_rows_survive_a_restore_and_slot_moves() -> None:
    with Trial(1, nodes=1, replication=1, **CLUSTER) as source:
        model = Model(source, 4)
        model.run()
        assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as model.trial:
        assert not run_job(model.trial, "restore")["failure"]
        model.check()
        model.trial.add(2)
        model.trial.numbers.append(2)
        model.trial.until_serving()
        while model.trial.send_command(1, "migration")["change"] is not None:
            model.trial.simulation.run_until(500)
        model.check()


def test_the_log_has_sparse_columns() -> None:
    with (
        patch.object(Memtable, "write", autospec=True, side_effect=Memtable.write) as writes,
        Trial(1, nodes=1, replication=1, **CLUSTER) as trial,
    ):
        model = Model(trial, 1)
        model.write_tablet()
        model.write_lines([500])
        model.check()
    columns = [column for call in writes.call_args_list for block in call.args[2] for column in block.columns]
    assert SparseColumn in map(type, columns)


@pytest.mark.parametrize("count", [12, 300])  # a program reads at most 256 devices
def test_the_last_values_of_many_devices_exclude_corrected_ones(count: int) -> None:
    lines = [f"bus,truck=t{truck} s={time} {time * 10**6}" for truck in range(count) for time in (1, 2, 3 + truck)]
    with Trial(1, nodes=1, replication=1, **CLUSTER) as trial:
        assert not send(trial, 1, "\n".join(lines))
        sql = SqlSession(trial)
        sql("FLUSH")
        sql("UPDATE plant.bus SET s = NULL WHERE s > 8")
        expected = {(f"t{truck}", 3 + truck if truck < 6 else 2) for truck in range(count)}
        assert set(sql("SELECT truck, last(s) FROM plant.bus GROUP BY 1")) == expected


def test_devices_with_thousands_of_new_columns_share_the_entries_that_create_them() -> None:
    fields = ",".join(f"s{number}={number}" for number in range(2_100))
    with (
        Trial(1, nodes=1, replication=1, **CLUSTER) as trial,
        patch.object(EnsureSets, "of", side_effect=EnsureSets.of) as entries,
    ):
        assert not send(trial, 1, "\n".join(f"bus,truck=t{truck} {fields} {10**6}" for truck in range(6)))
        assert SqlSession(trial)("SELECT count(s0), sum(s2099) FROM plant.bus") == [(6, 6 * 2_099)]
    declared = [name for call in entries.call_args_list for names, _ in call.args[1] for name in names]
    assert 2_100 <= len(declared) == len(set(declared))


def test_neighbor_columns_decode_each_page_of_small_shards_once() -> None:
    columns = [("k", ClientType.STRING, TAG), ("kwh", ClientType.INT64, FIELD)]
    rows = [(step * WEEK_MS // 4, f"m{meter}", step * meter) for step in range(120) for meter in range(20)]
    with Trial(1, nodes=1, replication=1, **CLUSTER) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("m", columns, rows)
        sql("FLUSH")
        query = "SELECT k, sum(counter_diff(kwh)) FROM m GROUP BY 1"
        assert sorted(sql(query)) == sorted((f"m{meter}", 119 * meter) for meter in range(20))
        plan = " ".join(str(cell) for row in sql(f"EXPLAIN ANALYZE {query}") for cell in row)
    assert 0 < int(re.search(r"Pages: (\d+) read", plan)[1]) <= 4, plan
