"""An ASOF join finds the same rows by lookups as by a scan, and chooses the cheaper of the two."""

import operator
import random
from collections import Counter

import pytest

from iotdb_cluster.table_sql.execute import inputs, nearest_rows
from iotdb_cluster.tables.scans.interface import RowScan
from tests.support.memory_tables import MemoryTables

HOLDS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def tables(readings, events):
    db = MemoryTables().create("r", "site STRING TAG, device STRING TAG, v INT32", readings)
    return db.create("e", "id STRING TAG, site STRING, device STRING", events)


@pytest.fixture(autouse=True)
def short_read_ahead(monkeypatch):
    """Make the readings a large input, of which only one batch is read ahead."""
    read_ahead = inputs.OpenInput.read_ahead

    def read_less(self, bytes_max):
        return read_ahead(self, 1 if self.plan.table.name == "r" else bytes_max)

    monkeypatch.setattr(inputs.OpenInput, "read_ahead", read_less)


def has_scanned(db):
    return any(isinstance(request, RowScan) and request.with_positions for request in db.requests)


@pytest.mark.parametrize("scans", [False, True])
def test_generated_joins_find_the_nearest_rows(monkeypatch, scans):
    monkeypatch.setattr(nearest_rows, "UNCOUNTED_GROUPS_MAX", 0 if scans else 1_000)
    scanned = 0
    for seed in range(40):
        rng = random.Random(seed)
        devices = rng.sample([(site, device) for site in ("a", "b", None) for device in "xyz"], 6)
        readings = [
            (time, *device, rng.choice([None, time, -time]))
            for device in devices[1:]
            for time in sorted(rng.sample(range(-20, 60), rng.choice([1, 10, 60])))
        ]
        events = [(rng.randint(-25, 65), str(n), *rng.choice(devices)) for n in range(rng.choice([2, 10, 40]))]
        symbol, keys = rng.choice(list(HOLDS)), rng.choice([(), (0,), (1,), (0, 1), (0, 1)])
        expected = []
        for time, name, *labels in events:
            rows = [row for row in readings if all(labels[key] and labels[key] == row[1 + key] for key in keys)]
            rows = [row for row in rows if HOLDS[symbol](row[0], time)]
            nearest = (max if "<" in symbol else min)((row[0] for row in rows), default=None)
            expected += [(name, *row) for row in rows if row[0] == nearest]
        equal = "".join(f"e.{name} = r.{name} AND " for name in (("site", "device")[key] for key in keys))
        db = tables(readings, events)
        _, rows = db.query(f"SELECT id, r.* FROM e ASOF JOIN r ON {equal} r.time {symbol} e.time")
        assert Counter(rows) == Counter(expected), seed
        scanned += has_scanned(db)
    assert scanned > 20 if scans else not scanned


@pytest.mark.parametrize(("rows_each", "scans"), [(10, True), (300, False)])
def test_a_scan_is_chosen_only_if_its_rows_are_few(monkeypatch, rows_each, scans):
    monkeypatch.setattr(nearest_rows, "ROWS_PER_GROUP", 100)
    monkeypatch.setattr(nearest_rows, "ROWS_PER_DEVICE", 10)
    readings = [(time, "a", str(n), n) for n in range(12) for time in range(0, 3_000, 3_000 // rows_each)]
    db = tables(readings, [(250 * n + 5, str(n), "a", str(n)) for n in range(12)])
    _, rows = db.query("SELECT sum(v) FROM e ASOF JOIN r ON e.device = r.device AND r.time <= e.time")
    assert (rows, has_scanned(db)) == ([(66,)], scans)
