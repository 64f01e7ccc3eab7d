"""Rows are copied back from a backup as docs/recovery.md says, and a copy that mixes up columns gets a warning."""

import random
import re
from collections.abc import Iterator

import pytest

from tests.support.guides import ROOT
from tests.support.simulated_backups import SETTINGS, run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

MISTAKE_MS = 1_738_402_200_000  # 2025-02-01 09:30 UTC


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, **SETTINGS) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE old (meter TAG, kw DOUBLE, volts DOUBLE)")
        sql("CREATE TABLE new (meter TAG, volts DOUBLE, kw DOUBLE)")
        sql("CREATE TABLE other (id TAG, a DOUBLE, b DOUBLE)")
        sql("INSERT INTO old VALUES (1, 'm1', 1.5, 230)")
        yield trial


def test_the_repair_of_a_wrong_update_restores_nulls_and_keeps_later_writes(trial: Trial) -> None:
    section = (ROOT / "docs" / "recovery.md").read_text().partition("## A wrong UPDATE")[2].partition("\n## ")[0]
    mistake, clearing = re.findall(r"^UPDATE .*;$", section, re.MULTILINE)
    sql = SqlSession(trial)
    rng = random.Random(1)

    def write(minutes: range) -> list[tuple]:
        rows = [
            (MISTAKE_MS + 60_000 * minute, meter, rng.random(), rng.choice([None, 0.0, 229.0, 231.0]))
            for minute in minutes
            for meter in ("m1", "m2")
        ]
        sql(f"INSERT INTO grid.meters VALUES {', '.join(map(str, rows)).replace('None', 'NULL')}")
        return rows

    sql("CREATE DATABASE grid")
    sql("CREATE TABLE grid.meters (meter TAG, kw DOUBLE, volts DOUBLE)")
    saved = write(range(-60, -30))
    assert not run_job(trial, "backup", repository="/backups")["failure"]
    [snapshot] = (item["id"] for item in trial.send_command(1, "backups", repository="/backups")["snapshots"])
    between = write(range(-30, 0))
    sql(mistake)
    later = write(range(1, 30))
    late_arrivals = [(MISTAKE_MS - 1, "m1", 1.0, 228.0)]
    sql(f"INSERT INTO grid.meters VALUES {late_arrivals[0]}")
    assert not run_job(trial, "backup", repository="/backups")["failure"]

    sql(clearing)
    options = {"snapshot": snapshot, "database": "grid", "table": "meters", "merge": True}
    assert not run_job(trial, "restore", repository="/backups", **options)["failure"]
    without_lost = [(time, meter, kw, None if meter == "m1" else volts) for time, meter, kw, volts in between]
    assert sql("SELECT * FROM grid.meters ORDER BY time, meter") == [*saved, *without_lost, *late_arrivals, *later]


@pytest.mark.parametrize(
    ("statement", "is_mixed_up"),
    [
        ("new SELECT * FROM old", True),
        ("new SELECT o.* FROM old o", True),
        ("new SELECT time, meter, KW, volts FROM old", True),
        ("new (time, meter, volts, kw) SELECT * FROM old", True),
        ("new (time, meter, volts, kw) TABLE old", True),
        ("new (time, meter, kw, volts) SELECT * FROM old", False),
        ("new (time, meter, volts, kw) SELECT time, meter, kw, volts FROM old WHERE kw * 2 > 0", False),
        ("new SELECT time, meter, kw AS volts, volts AS kw FROM old", False),
        ("old SELECT * FROM old", False),
        ("other SELECT * FROM old", False),
    ],
)
def test_a_copy_warns_if_the_same_names_have_another_order(trial: Trial, statement: str, is_mixed_up: bool) -> None:
    sql = SqlSession(trial)
    warnings = [text.lower() for text in sql.warnings(f"INSERT INTO {statement}")]
    assert ["'kw' in 'volts', 'volts' in 'kw'" in text for text in warnings] == [True] * is_mixed_up
