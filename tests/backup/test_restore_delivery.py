"""How long the delivery of a shard waits for each replica, and how it fails. Node 1 is the leader."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from iotdb_cluster.backup.restore import delivery
from iotdb_cluster.backup.restore.delivery import DamagedDownload, ShardDelivery
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.storage.disk.restore_stage import RestoredCopy
from tests.support.raft_drivers import run_virtual, world_of

ERRORS = {"timeout": Status.TIME_OUT, "refusal": Status.QUERY_PROCESS_ERROR}


@pytest.mark.parametrize(
    ("replicas", "ends_s", "is_staged"),
    [
        ("1, 1, 2", 2, True),
        ("1, 1, 20", 4, True),
        ("1, 5, 20", 10, True),
        ("9, 1, 1", 9, True),
        ("1, 1, 20 unhealthy", 1, True),
        ("1, 1, 1, 2, 20 unhealthy", 2, True),
        ("1, 9 unhealthy", 9, True),
        ("1, 1 learner, 9, 20 unhealthy", 9, True),
        ("1, 1 timeout, 9", 9, True),
        ("9, 1 timeout, 2 timeout", 2, False),
        ("1, 2 timeout", 2, False),
        ("1, 1, 2 refusal", 2, False),
    ],
)
def test_files_reach_the_leader_and_a_majority_and_others_get_as_long_again(
    replicas: str, ends_s: int, is_staged: bool
) -> None:
    """Each replica is described by the seconds until it responds, and anything unusual about it."""
    members = dict(enumerate(map(str.split, replicas.split(",")), 1))

    async def send(member: int, *_: object) -> None:
        await asyncio.sleep(int(members[member][0]))
        if code := ERRORS.get(members[member][-1]):
            raise CallerError(code, "failed")

    async def main() -> None:
        node = SimpleNamespace(id=9, world=world_of(1), send=send, leaders=SimpleNamespace(leader=lambda _: 1))
        copies = SimpleNamespace(share=lambda *_: SimpleNamespace(copy=1, files=()))
        health = SimpleNamespace(penalty_ms=lambda member: members[member].count("unhealthy"))
        voters = [SimpleNamespace(node=member) for member in members if "learner" not in members[member]]
        group = SimpleNamespace(id=1, nodes=list(members), target=voters)
        await asyncio.sleep(100)
        began_ms = node.world.clock.monotonic_ms()
        with nullcontext() if is_staged else pytest.raises(CallerError):
            await ShardDelivery(node, copies, AsyncMock(), health).stage(group, RestoredCopy(1, 0, 0, 1, 1), [])
        assert round((node.world.clock.monotonic_ms() - began_ms) / 1000) == ends_s
        assert len(asyncio.all_tasks()) == 1

    run_virtual(main, debug=False)


@pytest.mark.parametrize("damaged", [None, 0, 1])
@pytest.mark.parametrize("code", [Status.INTERNAL_SERVER_ERROR, Status.PARTITION_NOT_READY, Status.QUERY_PROCESS_ERROR])
def test_a_failure_of_the_source_is_blamed_on_a_download_only_if_that_is_damaged(
    code: Status, damaged: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [SimpleNamespace(name="chunk", path=f"/{number}", bytes=1, crc32c=0) for number in range(2)]
    monkeypatch.setattr(delivery, "manifest_bytes", lambda _: b"")
    monkeypatch.setattr(delivery, "file_damage", AsyncMock(side_effect=["torn" * (n == damaged) for n in range(2)]))
    failure = CallerError(code, "failed")

    async def main() -> None:
        node = SimpleNamespace(id=9, world=world_of(1), send=AsyncMock(side_effect=failure))
        node.leaders = SimpleNamespace(leader=lambda _: 1)
        copies = SimpleNamespace(share=lambda *_: SimpleNamespace(copy=1, files=()))
        group = SimpleNamespace(id=1, nodes=[1], target=[SimpleNamespace(node=1)])
        is_blamed = damaged is not None and code != Status.QUERY_PROCESS_ERROR
        with pytest.raises(DamagedDownload if is_blamed else CallerError, match="torn" if is_blamed else "failed"):
            await ShardDelivery(node, copies, AsyncMock(), None).stage(group, RestoredCopy(1, 0, 0, 1, 1), files)

    run_virtual(main, debug=False)
