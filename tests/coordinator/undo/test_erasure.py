"""The manual's procedure for erasing values, checked by searching every file of every node."""

import base64
import logging
import zlib
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import lz4.block
import pytest
import zstandard

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.undo.support import WEEK, listed, slip, tree_session
from tests.simulator.disk import SimulatedDisk
from tests.support.simulated_backups import files_below
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

MARK = "Qz7xKw9"  # in every value that must go


class Search:
    """Finds the mark in plain bytes, and in whatever any compressor or Base64 has made of bytes with the mark."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.forms = {MARK.encode()}
        for module in (lz4.block, zlib, zstandard):
            monkeypatch.setattr(module, "compress", self._recording(module.compress))
        monkeypatch.setattr(base64, "b64encode", self._recording(base64.b64encode))
        compressor = zstandard.ZstdCompressor

        def recording_compressor(**options: Any) -> SimpleNamespace:
            real = compressor(**options)  # only the paths of a schema are compressed as a stream
            return SimpleNamespace(compress=self._recording(real.compress), compressobj=real.compressobj)

        monkeypatch.setattr(zstandard, "ZstdCompressor", recording_compressor)

    def _recording(self, compress: Callable[..., bytes]) -> Callable[..., bytes]:
        def record(data: Any, *arguments: Any, **options: Any) -> bytes:
            result = compress(data, *arguments, **options)
            if self.is_in(bytes(data)):
                self.forms.add(bytes(result))
            return result

        return record

    def is_in(self, data: bytes) -> bool:
        return any(form in data for form in self.forms)

    def on_disk(self, disk: SimulatedDisk) -> list[str]:
        paths = (f"/{name}" for name in disk.list("/"))
        return [path for top in paths for path, data in files_below(disk, top) if self.is_in(data)]

    def in_cluster(self, trial: Trial) -> list[str]:
        return [path for number in trial.numbers for path in self.on_disk(trial.disk(number))]


@pytest.fixture
def search(monkeypatch: pytest.MonkeyPatch) -> Search:
    return Search(monkeypatch)


@pytest.fixture
def three() -> Iterator[Trial]:
    with Trial(3) as cluster:
        yield cluster


def create_patients(trial: Trial) -> SqlSession:
    """Store marked values of patient 4 in files and in memory, and have statements repeat them."""
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE visits (patient TAG, name ATTRIBUTE, pulse DOUBLE, remark STRING)")
    for week in range(2):
        rows = (
            f"({week * WEEK + time}, '{patient}', {time}, '{MARK if patient == 4 else 'fine'} {time} {'-' * 80}')"
            for patient in (4, 5)
            for time in range(60)
        )
        sql(f"INSERT INTO visits (time, patient, pulse, remark) VALUES {', '.join(rows)}")
        sql(f"UPDATE visits SET name = 'Ms {MARK} {week}' WHERE patient = '4'")
        sql(f"UPDATE visits SET remark = '{MARK} corrected' WHERE patient = '4' AND time = {week * WEEK + 3}")
        if not week:
            sql("FLUSH")
            trial.execute("CREATE SNAPSHOT FOR SCHEMA")
    sql(f"INSERT INTO visits (time, patient, remark) VALUES (3, '4', '{MARK} corrected')")
    return sql


def begin_erasure(sql: SqlSession) -> None:
    sql(f"DELETE DEVICES FROM visits WHERE name = 'Ms {MARK} 1'")
    sql("PURGE UNDO ON visits")
    sql("FULL MERGE")


def finish_erasure(trial: Trial, sql: SqlSession) -> None:
    for _ in range(300):
        if not sql("SHOW MERGE"):
            return
        trial.simulation.run_until(200)
    pytest.fail(f"FULL MERGE does not end: {sql('SHOW MERGE')}")


def assert_only_the_other_patient_remains(sql: SqlSession) -> None:
    assert sql("SELECT patient, count(*), sum(pulse) FROM visits GROUP BY 1") == [("5", 120, 2.0 * sum(range(60)))]


@pytest.mark.slow
def test_no_file_or_log_has_an_erased_value(three, search, caplog):
    caplog.set_level(logging.INFO, "iotdb_cluster")
    sql = create_patients(three)
    found = " ".join(search.in_cluster(three))
    assert all(kind in found for kind in ("segment-", "meta-", "schema-", "/undo/", ".chunk")), found
    assert len(search.forms) > 1
    sql("TRACING ON")
    sql(f"SELECT * FROM visits WHERE name = 'Ms {MARK} 1'")
    with pytest.raises(CallerError, match=MARK):
        sql(f"UPDATE visits SET pulse = CAST(remark AS DOUBLE) WHERE patient = '4' AND remark <> '{MARK}'")
    sql("CREATE TABLE other (kw DOUBLE)")
    sql("INSERT INTO other VALUES (1, 2.5)")
    mistake = slip(sql, "DELETE FROM other")

    begin_erasure(sql)
    finish_erasure(three, sql)
    for number in three.numbers:
        three.crash(number)
        three.restart(number)
    three.until_serving()

    assert search.in_cluster(three) == []
    assert MARK not in caplog.text + repr(sql("SHOW UNDO"))
    assert "UPDATE visits SET name = *** WHERE patient = '4'" in caplog.text
    assert_only_the_other_patient_remains(sql)
    sql(f"UNDO {mistake}")
    assert sql("SELECT kw FROM other") == [(2.5,)]


def test_dropped_predecessors_columns_and_views_are_erased(trial, search):
    sql = create_patients(trial)
    view = "SELECT date_bin(1h, time) AS time, patient, last(remark) AS remark FROM visits GROUP BY 1, 2"
    sql(f"CREATE MATERIALIZED VIEW hourly AS {view}")
    sql("REFRESH MATERIALIZED VIEW hourly")
    for statement in ("DROP MATERIALIZED VIEW hourly", "ALTER TABLE visits DROP COLUMN name", "DROP TABLE visits"):
        slip(sql, statement)
    sql("CREATE TABLE visits (patient TAG, remark STRING, pulse DOUBLE)")
    sql(f"INSERT INTO visits VALUES (1, '4', '{MARK} interim', 70)")
    sql("ALTER TABLE visits RENAME TO newer")
    slip(sql, "ALTER TABLE newer DROP COLUMN remark")
    sql("CREATE TABLE other (kw DOUBLE)")
    spared = slip(sql, "DROP TABLE other")

    sql("PURGE UNDO ON TABLE plant.newer")
    assert f"kept for UNDO {spared} (plant);" in sql.message("FULL MERGE")
    finish_erasure(trial, sql)

    assert (search.in_cluster(trial), list(listed(sql))) == ([], [spared])
    assert sql("SELECT * FROM newer") == [(1, "4", 70.0)]


def test_a_database_of_the_tree_is_erased(trial, search):
    tree = tree_session(trial)
    for database in ("Ward", "Ward2"):
        tree(f"INSERT INTO root.{database}.bed(time, remark) VALUES (1, '{MARK if database == 'Ward' else 'fine'}')")
    slip(tree, "DELETE DATABASE root.Ward")
    tree(f"INSERT INTO root.Ward.bed(time, remark) VALUES (1, '{MARK} again'), (2, 'fine')")
    slip(tree, "DELETE FROM root.Ward.bed.remark WHERE time = 1")
    spared = slip(tree, "DELETE FROM root.Ward2.bed.remark")

    assert tree.message("PURGE UNDO ON DATABASE root.Ward") == "2 statements can no longer be undone."
    sql = SqlSession(trial)
    sql("FULL MERGE")
    finish_erasure(trial, sql)

    assert (search.in_cluster(trial), list(listed(sql))) == ([], [spared])
    assert tree("SELECT remark FROM root.Ward.bed") == [("fine",)]


def test_the_changes_of_a_table_whose_drop_is_final_can_be_purged(sql):
    slip(sql, "DELETE FROM meters WHERE meter = 'a'")
    sql(f"PURGE UNDO {slip(sql, 'DROP TABLE meters')}")
    sql("PURGE UNDO ON DATABASE plant")
    assert listed(sql) == {}


@pytest.mark.parametrize("target", ["metres", "DATABASE plants", "DATABASE root.plant", "DATABASE plant.meters"])
def test_a_misspelled_name_purges_nothing(sql, target):
    number = slip(sql, "DELETE FROM meters")
    with pytest.raises(CallerError, match=r"there is no|omit DATABASE"):
        sql(f"PURGE UNDO ON {target}")
    assert list(listed(sql)) == [number]


@pytest.mark.slow
def test_a_node_that_is_down_keeps_the_merge_listed_on_all_others(three, search):
    sql = create_patients(three)
    three.crash(3)
    three.simulation.run_until(5_000)
    begin_erasure(sql)
    three.crash_and_restart(2, 1_000)
    three.simulation.run_until(12_000)
    assert all("node-3-unreachable" in repr(SqlSession(three, number)("SHOW MERGE")) for number in (1, 2))

    three.restart(3)
    finish_erasure(three, sql)
    assert search.in_cluster(three) == []
    assert_only_the_other_patient_remains(sql)


@pytest.mark.slow
def test_corrupt_shards_are_erased_after_their_repair(three, search):
    sql = create_patients(three)
    for group, machine in three.machines(2).items():
        for shard in machine.data.store.shards():
            three.mark_corrupt(2, group, shard)
            three.run(three.nodes[2].maintenance.checkpointer.spill(group, shard))
    assert any("spill" in path for path in search.on_disk(three.disk(2)))
    begin_erasure(sql)
    finish_erasure(three, sql)
    assert search.in_cluster(three) == []
    assert_only_the_other_patient_remains(sql)


def test_the_log_is_rewritten_in_place_and_off_the_event_loop(trial, search, monkeypatch):
    sql = create_patients(trial)
    disk, workers = trial.disk(1), trial.nodes[1].context.world.workers
    run, offloaded = workers.run, []

    async def record(work: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        offloaded.append(getattr(work, "__name__", ""))
        return await run(work, *arguments, **options)

    monkeypatch.setattr(workers, "run", record)
    sizes = [disk.used_bytes]
    disk.before_change = lambda _: sizes.append(disk.used_bytes)
    begin_erasure(sql)
    finish_erasure(trial, sql)

    assert search.in_cluster(trial) == []
    assert max(sizes) - sizes[0] < trial.settings(1).log_segment_bytes
    assert {"zero_segment", "remove_older_checkpoints"} <= set(offloaded)


def erase_with_power_cut(search: Search, call: int) -> bool:
    """Cut the power at a call to the disk during FULL MERGE. Return False if that makes fewer calls."""
    with Trial(call, nodes=1, replication=1) as trial:
        sql = create_patients(trial)
        begin_erasure(sql)
        disk = trial.disk(1)
        disk.cut_at = disk.calls + call
        trial.poll(lambda: not trial.is_up(1) or not trial.nodes[1].context.meta.state.pending_erasure)
        if trial.is_up(1):
            return False
        trial.restart(1)
        trial.until_serving()
        finish_erasure(trial, sql)
        assert search.in_cluster(trial) == []
        assert_only_the_other_patient_remains(sql)
        return True


@pytest.mark.parametrize("call", [3, 41, 88])
def test_a_merge_continues_after_a_power_cut(search, call):
    assert erase_with_power_cut(search, call)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1, 5))
def test_a_merge_continues_after_a_power_cut_at_any_call(search, first):
    call = first
    while erase_with_power_cut(search, call):
        call += 4
    assert call > 50
