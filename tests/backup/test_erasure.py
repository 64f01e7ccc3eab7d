"""New snapshots hold no value that compaction has erased, and still share the shards that have lost nothing."""

from __future__ import annotations

import pytest

from tests.backup.scenario import WEEK_MS, Plant
from tests.support.simulated_backups import files_below
from tests.support.stored_values import stored_doubles

SECRET = 987_654.0
ROW = "site = 'gone' AND time = 5"


def merge_and_back_up(plant: Plant) -> None:
    plant.sql("PURGE UNDO")
    plant.execute("FULL MERGE")
    plant.simulation.run_until(5_000)
    plant.job("backup")


@pytest.mark.parametrize("shared_shards_min", [0, 2], ids=["own", "shared"])
@pytest.mark.parametrize(
    "statement",
    [
        pytest.param(f"DELETE FROM m WHERE {ROW}", id="delete"),
        pytest.param(f"UPDATE m SET w = 1 WHERE {ROW}", id="update"),
        pytest.param(f"UPDATE m SET w = NULL WHERE {ROW}", id="null", marks=pytest.mark.slow),
        pytest.param("DELETE DEVICES FROM m WHERE site = 'gone'", id="device", marks=pytest.mark.slow),
        pytest.param("ALTER TABLE m DROP COLUMN w", id="column", marks=pytest.mark.slow),
        pytest.param("ALTER TABLE m SET PROPERTIES TTL = {ttl}", id="expiry", marks=pytest.mark.slow),
        pytest.param("DROP TABLE m", id="table", marks=pytest.mark.slow),
        pytest.param("DROP DATABASE plant", id="database", marks=pytest.mark.slow),
    ],
)
def test_erased_value_leaves_the_data_files_and_new_snapshots(statement: str, shared_shards_min: int) -> None:
    with Plant(shared_shards_min=shared_shards_min, memtable_flush_bytes=1 << 20) as plant:
        plant.write(range(6), 20)
        plant.sql("ALTER TABLE m ADD COLUMN w DOUBLE")
        plant.sql(f"INSERT INTO m(time, site, w) VALUES (5, 'gone', {SECRET})")
        plant.job("backup")
        assert SECRET in stored_doubles(plant.chunk_objects().values())
        plant.sql(statement.format(ttl=plant.world.clock.wall_ms() - WEEK_MS // 2))
        plant.simulation.run_until(15_000)
        plant.job("backup")
        merge_and_back_up(plant)
        plant.job("prune", keep_last=1)
        assert SECRET not in stored_doubles(data for _, data in files_below(plant.disk(1), "/data"))
        assert SECRET not in stored_doubles(plant.chunk_objects().values())

        stored = plant.chunk_objects()
        merge_and_back_up(plant)
        assert plant.chunk_objects() == stored
        if not statement.startswith("DROP"):
            assert plant.restored_rows() == plant.rows()


def test_only_the_shard_that_lost_a_value_is_copied_again() -> None:
    with Plant(shared_shards_min=0) as plant:
        plant.write(range(4), 20)
        plant.sql("FLUSH")
        plant.sql("DELETE FROM m WHERE site = 's1' AND time = 1")
        plant.job("backup")
        stored = plant.chunk_objects()
        merge_and_back_up(plant)
        assert len(plant.chunk_objects().keys() - stored) == 1


@pytest.mark.parametrize("shared_shards_min", [0, 2], ids=["own", "shared"])
@pytest.mark.parametrize(
    "statement",
    [
        pytest.param("DELETE FROM m WHERE site = 'typo'", id="delete"),
        pytest.param("DELETE DEVICES FROM m WHERE site = 'typo'", id="device", marks=pytest.mark.slow),
        pytest.param("ALTER TABLE m DROP COLUMN w", id="column", marks=pytest.mark.slow),
    ],
)
def test_backup_after_the_removal_of_a_mistake_reads_no_unchanged_file(statement: str, shared_shards_min: int) -> None:
    with Plant(shared_shards_min=shared_shards_min, memtable_flush_bytes=1 << 20) as plant:
        plant.write(range(6), 20)
        plant.sql("FLUSH")
        plant.sql("ALTER TABLE m ADD COLUMN w DOUBLE")
        plant.sql(f"INSERT INTO m(time, site, w) VALUES ({6 * WEEK_MS}, 'typo', {SECRET})")
        plant.job("backup")
        unchanged = {path: data for path, data in plant.chunk_objects().items() if SECRET not in stored_doubles([data])}
        plant.sql(statement)
        plant.job("backup")  # the deletions are still pending
        plant.sql("PURGE UNDO ON m")
        plant.execute("FULL MERGE")
        plant.simulation.run_until(5_000)
        rows = plant.rows()
        local = dict(files_below(plant.disk(1), "/data"))
        assert SECRET not in stored_doubles(local.values())

        # A backup that read one of these files would fail.
        paths = [path for path, data in local.items() if data in unchanged.values()]
        assert len(paths) == len(unchanged) > 0
        for path in paths:
            plant.disk(1).flip(path, 20)
        plant.job("backup")
        plant.job("prune", keep_last=1)
        assert len(plant.chunk_objects().keys() - unchanged) == ("COLUMN" in statement)  # the row stays then
        assert SECRET not in stored_doubles(plant.chunk_objects().values())
        assert plant.restored_rows() == rows


def test_merge_is_not_copied_if_it_is_known_to_erase_nothing() -> None:
    with Plant(shared_shards_min=0) as plant:
        for site in "ab":
            plant.sql(f"INSERT INTO m VALUES (1, '{site}', 1), (9, '{site}', 2)")
            plant.job("backup")
        stored = plant.chunk_objects()
        for _ in range(2):
            merge_and_back_up(plant)
            assert not plant.chunk_objects().keys() - stored
