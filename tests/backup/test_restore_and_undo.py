"""A restore names an undo that would do better, and a merge can be undone itself."""

from __future__ import annotations

import re

import pytest

from tests.backup.scenario import Plant
from tests.coordinator.undo.support import listed, slip
from tests.coordinator.views.support import refuses


@pytest.mark.parametrize(
    ("mistake", "options"),
    [
        ("DROP TABLE m", {"database": "plant", "table": "m"}),
        ("DROP DATABASE plant", {"database": "plant"}),
        ("DROP DATABASE plant", {}),
        ("DELETE FROM m WHERE site = 's1'", {"database": "plant", "merge": True}),
        ("ALTER TABLE m DROP COLUMN v", {"database": "plant", "table": "m", "merge": True}),
    ],
)
def test_a_restore_stops_at_an_available_undo(mistake: str, options: dict[str, object]) -> None:
    with Plant() as plant:
        plant.write([0])
        plant.job("backup")
        plant.write([1])
        number = slip(plant.sql, mistake)
        failure = plant.failure("restore", ignore_undo=False, **options)
        assert re.search(f"nothing was restored, because UNDO {number} .*--ignore-undo", failure)
        plant.sql(f"UNDO {number}")
        assert plant.rows() == plant.model


def test_undos_of_other_data_do_not_stop_a_restore() -> None:
    with Plant() as plant:
        plant.write([0])
        plant.sql("CREATE TABLE other (v DOUBLE)")
        plant.job("backup")
        slip(plant.sql, "DROP TABLE other")
        plant.sql(f"PURGE UNDO {slip(plant.sql, 'DROP TABLE m')}")
        plant.job("restore", database="plant", table="m", ignore_undo=False)
        for _ in range(2):
            plant.job("restore", database="plant", table="m", merge=True, ignore_undo=False)
        assert plant.rows() == plant.model


def test_a_merge_is_undone_before_the_delete_that_it_should_have_repaired() -> None:
    with Plant() as plant:
        plant.write([0, 1])
        plant.sql("ALTER TABLE m ADD COLUMN owner ATTRIBUTE")
        plant.sql("UPDATE m SET owner = 'gone' WHERE site = 's2'")
        plant.job("backup")
        plant.sql("UPDATE m SET v = -v")
        plant.sql("DELETE DEVICES FROM m WHERE site = 's2'")
        plant.sql("PURGE UNDO")
        before = plant.rows()
        deleted = slip(plant.sql, "DELETE FROM m")
        result = plant.job("restore", database="plant", merge=True)
        assert plant.rows() == plant.model

        merge = max(listed(plant.sql))
        assert result["undo"].startswith(f"UNDO {merge} reverts this")
        refuses(plant.sql, f"UNDO {deleted}", rf"restore --merge --database plant\).*first run UNDO {merge}")
        plant.sql(f"UNDO {merge}")
        assert plant.rows() == {}
        plant.sql(f"UNDO {deleted}")
        assert plant.rows() == before
        assert "gone" not in str(plant.sql("SHOW DEVICES FROM m"))


def test_the_undo_of_a_merge_keeps_the_rows_whose_cells_it_had_filled() -> None:
    with Plant() as plant:
        plant.sql("CREATE TABLE pumps (pump TAG, flow DOUBLE, rpm DOUBLE)")
        plant.sql("INSERT INTO pumps (time, pump, flow, rpm) VALUES (1, 'p', 2, 900), (2, 'p', 3, 950)")
        plant.job("backup")
        plant.sql("UPDATE pumps SET flow = NULL WHERE time = 1")
        plant.job("restore", database="plant", table="pumps", merge=True)
        plant.sql(f"UNDO {max(listed(plant.sql))}")
        assert plant.sql("SELECT time, flow, rpm FROM pumps ORDER BY time") == [(1, None, 900), (2, 3, 950)]
        assert plant.sql("SELECT count(*) FROM pumps") == [(2,)]


@pytest.mark.parametrize("cleared", ["p", "none"])
def test_the_undo_of_a_merge_clears_only_the_attributes_that_it_had_filled(cleared: str) -> None:
    with Plant() as plant:
        plant.sql("CREATE TABLE pumps (pump TAG, maker ATTRIBUTE, hall ATTRIBUTE, flow DOUBLE)")
        rows = "(1, 'p', 'Acme', 'east', 2), (1, 'q', 'Acme', 'west', 3), (1, 'r', 'Best', 'west', 4)"
        plant.sql(f"INSERT INTO pumps (time, pump, maker, hall, flow) VALUES {rows}")
        plant.job("backup")
        plant.sql(f"UPDATE pumps SET hall = NULL WHERE pump = '{cleared}'")
        plant.sql("UPDATE pumps SET maker = 'New', hall = 'west' WHERE pump = 'r'")
        plant.sql("DELETE FROM pumps WHERE pump = 'q'")
        before = sorted(plant.sql("SHOW DEVICES FROM pumps"))
        plant.job("restore", database="plant", table="pumps", merge=True)
        assert ("p", "Acme", "east") in plant.sql("SHOW DEVICES FROM pumps")
        plant.sql(f"UNDO {max(listed(plant.sql))}")
        assert sorted(plant.sql("SHOW DEVICES FROM pumps")) == before


def test_the_undo_of_a_merge_is_refused_if_later_writes_were_not_noted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.data.undo_watches.NOTES_BYTES_MAX", 0)
    with Plant() as plant:
        plant.sql("INSERT INTO m VALUES (1, 'a', 5)")
        plant.job("backup")
        plant.sql(f"PURGE UNDO {slip(plant.sql, 'DELETE FROM m')}")
        plant.job("restore", database="plant", merge=True)
        plant.sql("INSERT INTO m VALUES (1, 'a', 5)")
        refuses(plant.sql, f"UNDO {max(listed(plant.sql))}", "nothing was changed: so many rows have been written")
        assert plant.rows() == {(1, "a"): 5}


def test_a_merge_into_the_tree_is_undone() -> None:
    with Plant() as plant:
        plant.tree("INSERT INTO root.grid.d(time, amps, volts) VALUES (1, 1, 2), (2, 3, 4)")
        plant.job("backup")
        plant.tree("DELETE FROM root.grid.d.amps WHERE time = 1")
        assert "--ignore-undo" in plant.failure("restore", database="root.grid", merge=True, ignore_undo=False)
        plant.job("restore", database="root.grid", merge=True)
        plant.sql(f"UNDO {max(listed(plant.sql))}")
        assert plant.tree("SELECT amps, volts FROM root.grid.d") == [(None, 2), (3, 4)]


def test_ids_of_another_history_do_not_map_columns() -> None:
    with Plant() as plant:
        plant.write([0])
        older = plant.job("backup")["snapshot"]
        plant.sql("ALTER TABLE m ADD COLUMN amps DOUBLE")
        plant.sql("INSERT INTO m (time, site, amps) VALUES (99, 'x', 16)")
        newer = plant.job("backup")["snapshot"]
        plant.sql("DROP DATABASE plant")
        plant.job("restore", snapshot=older)
        plant.sql("ALTER TABLE m ADD COLUMN bar DOUBLE")
        plant.job("restore", snapshot=newer, database="plant", merge=True)
        assert plant.sql("SELECT amps, bar FROM m WHERE site = 'x'") == [(16, None)]
