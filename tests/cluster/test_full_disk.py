"""On a full disk, inserts fail with the reason, other operations continue, and no acknowledged point is lost."""

from __future__ import annotations

import contextlib

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB
from tests.support.simulated_cluster import Trial

RESERVE = 1 * MIB


class FullDiskTrial(Trial):
    """Three simulated nodes whose disk capacity can be limited."""

    def __init__(self, seed: int) -> None:
        self.count = 0
        super().__init__(
            seed,
            log_segment_bytes=128 * KIB,
            log_bytes_max=512 * KIB,
            memtable_flush_bytes=64 * KIB,
            disk_free_min_bytes=RESERVE,
            undo_retention_ms=0,  # clients of 0.12 cannot run PURGE UNDO
        )

    def leave(self, free: int, *numbers: int) -> None:
        """Limit these nodes' disks, or all, to `free` more bytes. Nodes check free space twice a second."""
        for number in numbers or self.numbers:
            self.disk(number).capacity = self.disk(number).used_bytes + free

    def free(self, number: int) -> int:
        return self.disk(number).free_bytes("/data/data")

    def write(self, count: int, node: int = 1) -> CallerError | None:
        """Insert single points into three databases, and return the first error, if any."""

        async def main() -> CallerError | None:
            client = self.client(node)
            try:
                for _ in range(count):
                    self.count += 1
                    series = f"root.full{self.count % 3}.d.s1"
                    await self.written.insert(client, series, self.count * 7, float(self.count))
            except CallerError as error:
                return error
            finally:
                client.disconnect()
            return None

        return self.run(main(), 600_000)

    def leaders(self) -> dict[int, int]:
        """Return the leading node by group."""
        return {group: number for number, node in self.nodes.items() for group, _ in node.leading()}


@pytest.mark.slow
def test_low_disk_space_rejects_inserts_but_allows_deletes_flushes_and_elections() -> None:
    with FullDiskTrial(1) as trial:
        assert trial.write(300) is None
        trial.execute("CREATE TIMESERIES root.full0.spare.s WITH DATATYPE=DOUBLE, ENCODING=GORILLA")
        trial.leave(RESERVE // 2)
        trial.simulation.run_until(3_000.0)
        error = trial.write(1)
        assert error is not None
        assert error.code == Status.WRITE_PROCESS_REJECT
        assert "kept in reserve" in error.message
        assert all(trial.free(number) > RESERVE // 2 for number in trial.numbers)
        trial.execute("DELETE TIMESERIES root.full0.spare.s")
        trial.execute("CREATE TIMESERIES root.full0.more.s WITH DATATYPE=DOUBLE, ENCODING=GORILLA")
        trial.execute("FLUSH")
        trial.execute("DELETE STORAGE GROUP root.full1")
        del trial.written.acknowledged["root.full1.d.s1"]
        trial.written.maybe.pop("root.full1.d.s1", None)
        trial.simulation.run_until(5_000.0)
        victim = max(trial.leaders().values())
        trial.crash(victim)
        trial.simulation.run_until(5_000.0)
        assert set(trial.leaders()) >= {0, 1, 2, 3}, "elections go on"
        trial.restart(victim)
        trial.verify()
        trial.leave(100 * MIB)
        trial.simulation.run_until(2_000.0)
        assert trial.write(500) is None, "it recovers when there is room"
        trial.verify()


@pytest.mark.slow
def test_flush_fails_on_a_full_disk_and_succeeds_once_space_is_freed() -> None:
    """FLUSH fails on a full disk, and succeeds once space is freed.

    Another process has also used up the reserve.
    """
    with FullDiskTrial(2) as trial:
        assert trial.write(300) is None
        trial.leave(0)
        trial.simulation.run_until(1_000.0)
        error = trial.write(1)
        if error is not None and error.code == Status.TIME_OUT:  # a leadership transfer was in progress
            error = trial.write(1)
        assert error is not None
        assert error.code == Status.WRITE_PROCESS_REJECT
        with pytest.raises(CallerError, match="disk is full"):
            trial.execute("FLUSH")
        trial.simulation.run_until(10_000.0)
        assert all(trial.is_up(number) for number in trial.numbers)
        trial.verify()
        trial.leave(100 * MIB)
        trial.simulation.run_until(5_000.0)
        assert not any(node.context.log.lacks_spares for node in trial.nodes.values())
        trial.execute("FLUSH")
        assert trial.write(300) is None
        trial.verify()


@pytest.mark.slow
def test_cluster_accepts_writes_until_a_majority_of_disks_is_full() -> None:
    with FullDiskTrial(3) as trial:
        assert trial.write(300) is None
        trial.leave(16 * KIB, 2)
        trial.simulation.run_until(10_000.0)
        assert 2 not in trial.leaders().values(), "it has handed over what it led"
        assert trial.write(300) is None
        trial.leave(16 * KIB, 3)
        trial.simulation.run_until(3_000.0)
        error = trial.write(1)
        assert error is not None
        assert "node 2" in error.message
        assert "node 3" in error.message
        trial.leave(100 * MIB)
        trial.simulation.run_until(3_000.0)
        assert trial.write(100) is None
        trial.verify()


@pytest.mark.slow
@pytest.mark.parametrize("copies", [False, True], ids=["overwrites in place", "copies on write"])
@pytest.mark.parametrize("seed", [1, 4])
def test_nodes_start_again_on_a_full_disk(seed: int, copies: bool) -> None:
    """Nodes can restart on a full disk.

    No block is free on any node. A copy-on-write file system then cannot even overwrite the log.
    """
    with FullDiskTrial(seed) as trial:
        assert trial.write(300) is None
        for number in trial.numbers:
            trial.disk(number).copy_on_write = copies
        trial.leave(0)
        trial.simulation.run_until(3_000.0)
        error = trial.write(1)
        assert error is not None
        assert trial.run(trial.client(1).query("SELECT count(s1) FROM root.full0.d")), "reads are served"
        for _ in range(2):
            for number in trial.numbers:
                trial.crash(number)
                trial.leave(0, number)
                trial.restart(number)
            trial.until_serving()
        assert trial.run(trial.client(1).query("SELECT count(s1) FROM root.full0.d"))
        trial.leave(100 * MIB)
        trial.simulation.run_until(5_000.0)
        assert trial.write(300) is None
        trial.verify()


@pytest.mark.slow
def test_failed_writes_leave_no_file_open() -> None:
    with FullDiskTrial(5) as trial:
        assert trial.write(300) is None
        trial.leave(0)
        trial.simulation.run_until(3_000.0)
        before = {number: trial.disk(number).open_files for number in trial.numbers}
        for _ in range(20):
            for statement in ("FLUSH", "FULL MERGE", "CREATE SNAPSHOT FOR SCHEMA"):
                with contextlib.suppress(CallerError):
                    trial.execute(statement)
        assert {number: trial.disk(number).open_files for number in trial.numbers} == before
