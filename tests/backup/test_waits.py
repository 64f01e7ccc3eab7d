"""How long backups and restores wait for disk space and repeat failed steps, and what they show meanwhile."""

import asyncio
import errno
from collections.abc import Iterator
from contextlib import nullcontext
from itertools import chain, repeat
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.mounts import backup_files
from iotdb_cluster.backup.restore.delivery import ShardDelivery
from iotdb_cluster.backup.restore.room import RestoredSize, check_room
from iotdb_cluster.backup.retries import retry_copy
from iotdb_cluster.cluster.replicas.copy_failures import CopyFailures
from iotdb_cluster.cluster.transport import COPY_ROOM
from iotdb_cluster.common.errors import CallerError, CorruptData, NoRoom, Status
from tests.backup.scenario import Fleet
from tests.support.stub_nodes import StubCluster, StubNode, simulate

FULL, CORRUPT, SLOW = NoRoom("the disk is full"), CorruptData("bad bytes"), CallerError(Status.TIME_OUT, "slow")


@pytest.mark.parametrize(
    ("rooms", "waited_s", "short_nodes"),
    [
        ([[100], [100]], 0, ()),
        ([[99], [100]], 5, (1,)),
        ([[50], [60]], 5, (1, 2)),
        ([[50, 49], [100, 200]], 5, (1,)),
        ([[50, 100], [100]], 5, ()),
        ([[50, 51, 52], [60]], 15, (1, 2)),
        ([[50], [60, 70, 100]], 10, (1,)),
        ([[50], [100, 90]], 5, (1, 2)),
        ([list(range(99)), [100]], 120, (1,)),
    ],
)
def test_a_restore_waits_for_room_only_while_some_is_being_freed(
    rooms: list[list[int]], waited_s: int, short_nodes: tuple[int, ...]
) -> None:
    """Each of two replicas needs 100 bytes. `rooms` has their successive reports, of which the last one repeats."""

    async def main() -> None:
        cluster = StubCluster(SimpleNamespace(groups=[SimpleNamespace(nodes=(1, 2))]))
        for number, reports in enumerate(rooms, 1):
            remaining = chain(reports, repeat(reports[-1]))
            StubNode(cluster, number).serve(COPY_ROOM, lambda *_, own=remaining: asyncio.sleep(0, next(own)))
        with pytest.raises(NoRoom, match=r"needs at least 0\.1 KiB") if short_nodes else nullcontext() as failure:
            await check_room(cluster.nodes[1], RestoredSize(100, 100))
        assert asyncio.get_running_loop().time() == pytest.approx(waited_s)
        assert short_nodes == tuple(node for node in (1, 2) if failure and f"node {node} " in failure.value.message)

    simulate(main())


@pytest.mark.parametrize(
    ("errors", "raised"),
    [([], None), ([FULL, SLOW, FULL], None), ([SLOW, CORRUPT], "bad bytes"), ([FULL] * 999, "run the backup again")],
)
def test_a_copy_is_repeated_for_five_minutes_of_a_full_disk_or_as_its_caller_allows(
    errors: list[Exception], raised: str | None
) -> None:
    async def main() -> None:
        node = StubNode(StubCluster(None), 1)
        node.copy_failures = Mock(wraps=CopyFailures(node.world))
        job, remaining, loop = Job(1, "backup", 0, note="slowly"), iter(errors), asyncio.get_running_loop()
        starts_s, notes = [], []

        async def step() -> str:
            assert job.note == "slowly"
            starts_s.append(loop.time())
            if error := next(remaining, None):
                loop.call_later(1, lambda: notes.append(job.note))
                raise error
            return "copied"

        with pytest.raises((NoRoom, CorruptData), match=raised) if raised else nullcontext():
            assert await retry_copy(node, job, "a copy", step, lambda error: error is SLOW) == "copied"
        if len(errors) > 3:
            assert starts_s[-2] < 300 <= starts_s[-1]
        else:
            assert starts_s == pytest.approx(range(0, 2 * (len(errors) + (not raised)), 2))
        repeated = errors[: len(starts_s) - 1]
        assert [note.startswith("waiting for disk space") for note in notes] == [error is FULL for error in repeated]
        recorded = [call.args for call in node.copy_failures.record.call_args_list]
        assert [(name, error, is_needed()) for name, error, _, is_needed in recorded] == [
            ("a copy", error, True) for error in repeated
        ]
        node.copy_failures.clear.assert_called_once_with("a copy")

    simulate(main())


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with Fleet() as cluster:
        cluster.write([0], 40)
        cluster.job("backup")
        yield cluster


@pytest.mark.parametrize(
    ("code", "outage_s", "ends_s"),
    [(Status.NO_LEADER, 5, None), (Status.NO_LEADER, 999, 60), (Status.QUERY_PROCESS_ERROR, 999, 0)],
)
def test_a_delivery_is_repeated_for_a_minute_unless_it_needs_an_operator(
    fleet: Fleet, code: Status, outage_s: int, ends_s: int | None
) -> None:
    install, attempts_s = ShardDelivery.install, []

    async def fail_at_first(*arguments: object) -> bool:
        attempts_s.append(fleet.simulation.now_ms / 1000)
        if attempts_s[-1] < attempts_s[0] + outage_s:
            raise CallerError(code, "planted")
        return await install(*arguments)

    fleet.sql("DROP DATABASE IF EXISTS copy")
    with patch.object(ShardDelivery, "install", fail_at_first):
        failure = fleet.failure("restore", database="plant", new_database="copy")
    duration_s = attempts_s[-1] - attempts_s[0]
    assert len(attempts_s) <= 5 + 2 * duration_s
    if ends_s is None:
        assert (failure, fleet.rows("copy.m")) == ("", fleet.model)
    else:
        assert failure == "planted"
        assert ends_s <= duration_s <= 1.5 * ends_s


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF, errno.EIO, errno.ENOSPC])
def test_a_mount_may_lack_directory_syncs_but_not_fail_them(code: int) -> None:
    mount = Mock(**{"sync_directory.side_effect": OSError(code, "planted")})
    with pytest.raises(OSError, match="planted") if code in (errno.EIO, errno.ENOSPC) else nullcontext():
        backup_files(mount).sync_directory("/backup")
    mount.sync_directory.assert_called_once_with("/backup")
