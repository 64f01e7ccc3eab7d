"""Restores keep the kind of a reference table, and merge rows only into a table in which they mean the same."""

from collections.abc import Iterator

import pytest

from tests.backup.scenario import Plant

REGISTER = [("T1", 2000.0), ("T2", 3000.0)]


@pytest.fixture
def plant() -> Iterator[Plant]:
    with Plant() as plant:
        plant.sql("ALTER DATABASE plant SET PROPERTIES ttl=30d")
        plant.sql("CREATE REFERENCE TABLE turbines (turbine TAG, rated DOUBLE)")
        plant.sql("CREATE REFERENCE TABLE terms (since TIME, turbine TAG, price DOUBLE)")
        plant.sql("INSERT INTO turbines VALUES ('T1', 2000), ('T2', 3000)")
        plant.sql("INSERT INTO terms VALUES (5, 'T1', 0.5)")
        plant.job("backup")
        yield plant


def test_the_kind_survives_a_restart_and_a_restore(plant: Plant) -> None:
    listed = plant.sql("SHOW TABLES DETAILS")
    plant.restart_all()
    plant.job("restore", database="plant", new_database="copy")
    for database in "plant", "copy":
        assert plant.sql(f"SHOW TABLES DETAILS FROM {database}") == listed
        assert plant.sql(f"SELECT * FROM {database}.turbines ORDER BY 1") == REGISTER
        assert plant.sql(f"SELECT * FROM {database}.terms") == [(5, "T1", 0.5)]


def test_a_merge_adds_the_missing_keys(plant: Plant) -> None:
    plant.sql("DELETE FROM turbines")
    plant.sql("INSERT INTO turbines VALUES ('T2', 1)")
    plant.job("restore", database="plant", table="turbines", merge=True)
    assert plant.sql("SELECT * FROM turbines ORDER BY 1") == [REGISTER[0], ("T2", 1.0)]

    plant.sql("ALTER TABLE turbines ADD COLUMN since TIME")
    plant.sql("DELETE FROM turbines")
    plant.job("restore", database="plant", table="turbines", merge=True)
    assert plant.sql("SELECT * FROM turbines ORDER BY 2") == [(0, *row) for row in REGISTER]


def test_rows_with_times_are_not_merged_into_an_undated_table(plant: Plant) -> None:
    plant.sql("DROP TABLE terms")
    plant.sql("CREATE REFERENCE TABLE terms (turbine TAG, price DOUBLE)")
    assert "the backup has a dated reference table" in plant.failure("restore", database="plant", merge=True)
    assert plant.sql("SELECT * FROM terms") == []
