"""A backup keeps the changes that its views had not seen yet, as rows or as gaps."""

from collections.abc import Iterator

import pytest

from tests.backup.scenario import Plant
from tests.coordinator.views.support import DAY, HOUR, advance_clocks, start_of_next_hour

STATE = "SELECT state FROM information_schema.materialized_views WHERE database = 'copy'"


@pytest.fixture
def plant() -> Iterator[Plant]:
    with Plant() as plant:
        plant.sql("CREATE TABLE yields (turbine TAG, kwh DOUBLE)")
        plant.sql("CREATE REFERENCE TABLE terms (since TIME, turbine TAG, price DOUBLE)")
        plant.sql("INSERT INTO terms VALUES (0, 'T1', 2)")
        yield plant


def create_view(plant: Plant) -> int:
    """Create an hourly view, and return the start of its window whose first half has expired."""
    start = start_of_next_hour(plant) - 5 * HOUR
    plant.sql(f"INSERT INTO yields VALUES ({start}, 'T1', 1)")
    plant.sql(
        "CREATE MATERIALIZED VIEW revenue AS SELECT date_bin(1h, y.time) AS time, y.turbine, "
        "sum(kwh * price) AS amount FROM yields y "
        "ASOF LEFT JOIN terms t ON y.turbine = t.turbine AND y.time >= t.since GROUP BY 1, 2"
    )
    plant.sql(f"ALTER TABLE yields SET PROPERTIES TTL={5 * HOUR}")
    return start


@pytest.mark.parametrize("change", ["yields VALUES ({end}, 'T1', 10)", "terms VALUES ({start}, 'T1', 3)"])
def test_a_change_of_a_frozen_window_is_a_gap_after_the_restore(plant: Plant, change: str) -> None:
    start = create_view(plant)
    plant.sql("INSERT INTO " + change.format(start=start, end=start + HOUR - 1))
    plant.job("backup")
    plant.job("restore", database="plant", new_database="copy")
    plant.sql("REFRESH MATERIALIZED VIEW copy.revenue")
    assert plant.sql(STATE) == [("INCOMPLETE",)]


def test_a_window_that_freezes_before_the_restore_has_its_late_row(plant: Plant) -> None:
    start = create_view(plant)
    plant.sql(f"INSERT INTO yields VALUES ({start + 2 * HOUR}, 'T1', 10)")
    plant.job("backup")
    advance_clocks(plant, DAY)
    plant.job("restore", database="plant", new_database="copy")
    plant.sql("REFRESH MATERIALIZED VIEW copy.revenue")
    assert plant.sql("SELECT time, amount FROM copy.revenue ORDER BY 1") == [(start, 2), (start + 2 * HOUR, 20)]
    assert plant.sql(STATE) == [("CURRENT",)]
