"""Background jobs always report how they ended, and release the files that they pinned."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from iotdb_cluster.backup.capture import COPIES_MAX, COPY_IDLE_MS_MAX, Capturer
from iotdb_cluster.backup.jobs import JOBS_KEPT_MAX, Job, JobRunner
from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.replicas import Bandwidth
from iotdb_cluster.cluster.slot_moves.file_copy import CopyServer, FileFetcher
from iotdb_cluster.cluster.transport.calls import Deadline
from iotdb_cluster.cluster.transport.messages import BACKUP_OPEN, OpenBackup
from iotdb_cluster.common.errors import CallerError, CorruptData, InvariantViolation, Status
from iotdb_cluster.data.copies import CopiedFile
from iotdb_cluster.meta.levels import ALL_FEATURES
from iotdb_cluster.runtime.node_tasks import NodeTasks
from tests.support.raft_drivers import context_of, run_virtual, world_of

HERE = NodeAddress("127.0.0.1", 9003, 40010, 55560)


@pytest.mark.parametrize(
    ("error", "failure", "is_reported"),
    [
        (None, "", False),
        (CallerError(Status.ILLEGAL_PARAMETER, "not so"), "not so", False),
        (CorruptData("bad bytes"), "bad bytes", False),
        (KeyError("files"), "internal error: KeyError('files')", True),
        (InvariantViolation("1 is not 2"), "internal error: InvariantViolation('1 is not 2')", True),
    ],
)
def test_job_progress_reports_the_result_or_failure(error: Exception | None, failure: str, is_reported: bool) -> None:
    async def main() -> None:
        faults: list[BaseException] = []
        world = world_of(1)
        tasks = NodeTasks(world.clock, world.random, faults.append)
        jobs = JobRunner(context_of(world, tasks=tasks))

        async def work(job: Job) -> dict[str, Any]:
            job.begin_phase("works", 2, "things")
            job.report_outage("refused")
            job.note = "slowly"
            await asyncio.sleep(0.05)
            progress = jobs.progress()
            assert (progress.seconds, progress.outage, progress.note) == (0.05, "refused", "slowly")
            assert progress.arguments == {"directory": "/backup"}
            job.outage = job.note = ""
            if error is not None:
                raise error
            job.done = 2
            return {"done": True}

        await asyncio.sleep(1)
        jobs.start("backup", work, directory="/backup")
        with pytest.raises(CallerError, match="a backup is already running on this node"):
            jobs.start("restore", work)
        await asyncio.sleep(0.1)
        seen = jobs.progress()
        assert (seen.ended, seen.failure, seen.result) == (True, failure, None if error else {"done": True})
        assert (faults, list(tasks.failures)) == ([], ["backup"] if is_reported else [])
        await jobs.close()

    run_virtual(main)


def test_the_latest_jobs_are_found_by_number_even_if_they_were_cancelled_at_once() -> None:
    async def main() -> None:
        jobs = JobRunner(context_of(world_of(1)))
        with pytest.raises(CallerError, match="no job has been started"):
            jobs.progress()
        with pytest.raises(CallerError, match="no job is running"):
            await jobs.cancel()
        started = []
        for number in range(JOBS_KEPT_MAX + 1):
            started.append(jobs.start(f"job {number}", lambda _: asyncio.Future()))
            with pytest.raises(CallerError, match=f"a job {number} is already running"):
                jobs.start("other", lambda _: asyncio.Future())
            assert f"job {number} was cancelled" in (await jobs.cancel()).failure
        assert all(jobs.progress(job.number).name == job.name for job in started[1:])
        with pytest.raises(CallerError, match="is unknown"):
            jobs.progress(started[0].number)

    run_virtual(main, debug=False)


class BackupSource(Capturer):
    """A backup source that leads group 7 and awaits a callback before it creates each copy."""

    def __init__(self, wait: Callable[[], Awaitable[None]]) -> None:
        async def barrier(*_: Any, **__: Any) -> int:
            return 1

        state = SimpleNamespace(
            features=ALL_FEATURES,
            members_changed=1,
            table=SimpleNamespace(epochs_of=lambda _: {}),
            moves=(),
            move=lambda _: None,
        )
        data = SimpleNamespace(number=7, slots=dict, schemas=dict, imports=dict, outgoing_moves=list)
        self.context = context_of(
            world_of(1),
            settings=Settings(address=HERE, seeds=(HERE,), directory="/d"),
            driver=SimpleNamespace(groups={7: SimpleNamespace(id=7, leads=True)}, read_barrier=barrier),
            machines={7: SimpleNamespace(data=data)},
            meta=SimpleNamespace(state=state, index=1, barrier=barrier),
        )
        bandwidth = Bandwidth(self.context)
        self.copies = CopyServer(self.context, bandwidth)
        comparison = SimpleNamespace(confirm_group=barrier)
        merge = AsyncMock(return_value=False)
        fetcher = FileFetcher(self.context, bandwidth)
        super().__init__(self.context, self._create_copy, merge, comparison, self.copies, fetcher)
        self.files: tuple[CopiedFile, ...] = ()
        self._wait = wait
        self.released = 0

    async def _create_copy(self, group: int) -> Any:
        assert group == 7
        await self._wait()

        def release() -> None:
            self.released += 1

        return None, SimpleNamespace(sections=[], index=1, term=1, checkpoint=self.files, release=release)

    async def open(self, coordinator: int = 0) -> int:
        deadline = Deadline(self.context.world, 5_000)
        return (await self.context.calls.call(1, BACKUP_OPEN, OpenBackup(7, coordinator), deadline)).copy


def test_idle_backup_copy_is_released_after_a_timeout() -> None:
    """An unused backup copy is released after a timeout.

    Otherwise the files pinned for a vanished receiver would occupy the disk until the next backup.
    """

    async def main() -> None:
        backup = BackupSource(lambda: asyncio.sleep(0))
        sweep = asyncio.ensure_future(backup.context.runner.run("abandoned_copies"))
        await backup.open()
        await asyncio.sleep(COPY_IDLE_MS_MAX / 2000)
        assert not backup.released
        await asyncio.sleep(COPY_IDLE_MS_MAX / 1000)
        assert backup.released == 1
        sweep.cancel()
        await asyncio.wait([sweep])

    run_virtual(main, limit_s=3_600, debug=False)


def test_idle_timeout_of_a_backup_copy_starts_when_it_is_ready() -> None:
    async def main() -> None:
        backup = BackupSource(lambda: asyncio.sleep(COPY_IDLE_MS_MAX / 1000 - 10))
        sweep = asyncio.ensure_future(backup.context.runner.run("abandoned_copies"))
        await backup.open()
        await asyncio.sleep(60)
        assert not backup.released
        sweep.cancel()
        await asyncio.wait([sweep])

    run_virtual(main, limit_s=3_600, debug=False)


def test_backup_copy_limit_includes_copies_still_being_created() -> None:
    async def main() -> None:
        backup = BackupSource(lambda: asyncio.sleep(1))
        outcomes = await asyncio.gather(*(backup.open() for _ in range(COPIES_MAX + 3)), return_exceptions=True)
        refused = [outcome for outcome in outcomes if isinstance(outcome, CallerError)]
        assert len(refused) == 3
        assert all(outcome.code == Status.WRITE_PROCESS_REJECT for outcome in refused)
        backup.copies.close()
        assert backup.released == COPIES_MAX
        outcomes = await asyncio.gather(*(backup.open() for _ in range(COPIES_MAX + 1)), return_exceptions=True)
        assert sum(isinstance(outcome, CallerError) for outcome in outcomes) == 1

    run_virtual(main)


def test_a_restarted_coordinator_releases_its_earlier_copy() -> None:
    async def main() -> None:
        backup = BackupSource(lambda: asyncio.sleep(0))
        for coordinator, released in ((2, 0), (3, 0), (2, 1)):
            await backup.open(coordinator)
            assert backup.released == released

    run_virtual(main)
