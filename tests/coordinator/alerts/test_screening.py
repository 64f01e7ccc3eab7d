"""A search by the extremes of each device gives the same episodes as one of its rows, and reads few devices."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.alerts import screening, search
from tests.coordinator.alerts.harness import HOUR, MINUTE, AlertTrial
from tests.coordinator.alerts.test_generated import literal

DEVICES = 40


@pytest.fixture(scope="module")
def trial() -> Iterator[AlertTrial]:
    """Devices at different levels. One has NaN, one rows with a single field, and one a limit that changes."""
    rng = random.Random(1)
    with AlertTrial() as trial:
        start = trial.now - 9 * HOUR
        trial.sql("CREATE ALERT warm ON rooms WHEN temp > max_temp")
        for unit in range(DEVICES):
            rows = []
            for step in range(30):
                temp, load = unit + rng.uniform(-3, 3), DEVICES - unit + rng.randint(-3, 3)
                temp = float("nan") if unit in (7, 38) and step % 4 == 0 else temp
                cells = (temp, load) if unit != 37 else (temp, None) if step % 2 else (None, load)
                limit = "5" if unit == 9 and 10 < step < 20 else "n/a" if unit == 30 else "36"
                row = (
                    start + 7 * MINUTE * step,
                    "north" if unit % 3 else "east",
                    f"u{unit}",
                    limit,
                    *cells,
                    step % 3 == 0,
                )
                rows.append(f"({', '.join(map(literal, row))})")
            trial.sql(f"INSERT INTO rooms (time, site, unit, max_temp, temp, load, door) VALUES {', '.join(rows)}")
        trial.sql("DROP ALERT warm")  # its history stays
        yield trial


@pytest.mark.parametrize(
    ("condition", "is_screened"),
    [
        ("temp > 37", True),
        ("2 >= temp", True),
        ("NOT temp <= max_temp + 1", True),
        ("temp NOT BETWEEN -1 AND max_temp + 1", True),
        ("NOT (load BETWEEN 2 AND 39) AND site = 'north'", True),
        ("temp > 38 OR load > 40 OR unit = 'u20'", True),
        ("temp > 36 AND load < 3", True),
        ("temp > 36 AND door AND hour(time) < 24", True),
        ("NOT (temp < 37 OR load % 2 = 0)", True),
        ("temp > 37 AND NOT isnan(temp)", True),
        ("temp > CAST(max_temp AS INT32) OR temp < 0", False),
        ("temp BETWEEN 20 AND 21", False),
        ("abs(temp - 20) < 1", False),
        ("temp > load + 36", False),
        ("temp > 37 OR isnan(temp)", False),
        ("load = 20", False),
    ],
)
def test_screening_changes_no_episode(trial: AlertTrial, condition: str, is_screened: bool) -> None:
    preview = f"PREVIEW ALERT ON rooms WHEN {condition}"
    with patch.object(search, "screened_devices", return_value=None):
        expected = trial.sql(preview)
    results = []

    async def recorded(*arguments: Any) -> set[str] | None:
        results.append(await screening.screened_devices(*arguments))
        return results[-1]

    with patch.object(screening, "DOUBTFUL_SHARE_MAX", 0.25), patch.object(search, "screened_devices", recorded):
        assert sorted(map(repr, trial.sql(preview))) == sorted(map(repr, expected))
    assert expected
    assert any(names is not None and len(names) <= DEVICES // 4 for names in results) == is_screened
