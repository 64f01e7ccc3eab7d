"""The target's side of a slot move: each voter fetches the files into a staging area, round by round.

The target's leader polls the voters (`move fetch`) during a round. So it sees their progress, and a round survives a
change of leader. The staged files stay until the group owns the slots, or the move has been cancelled.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import DataMachine, NodeContext, local_replica, wait_until_applied
from iotdb_cluster.cluster.slot_moves.file_copy import FileFetcher, ListedFile, listed_files
from iotdb_cluster.cluster.slot_moves.polling import next_round
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.cluster.transport.messages import FetchRound
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.data.moves import SlotRuns
from iotdb_cluster.runtime.node_tasks import FatalTask
from iotdb_cluster.storage import FileInfo, MoveStage, StagedShard
from iotdb_cluster.storage.types import NO_POSITION

logger = logging.getLogger(__name__)

FETCH_WAIT_MS = 500  # a poll returns the current progress if the round is not done by then
OPEN_MS = 30_000
ROUND_MS = 100
SWEEP_MS = 2_000
ROUND_IDLE_MS_MAX = 30_000  # a round that was not polled for this long is stopped
ROUND_FAILURES = (CallerError, OSError, SystemFault)


@dataclass(slots=True)
class _FetchState:
    """This voter's progress in one copy round of a slot move."""

    round: FetchRound
    polled_ms: float
    task: asyncio.Task[int] | None = None
    bytes: int = 0  # total size of the copy's files
    fetched: int = 0  # bytes received in this round
    missing: int = 0  # size of the files that were missing when the round began
    fenced: bool = False  # whether the slots were fenced when the source made its copy

    @property
    def is_running(self) -> bool:
        return self.task is not None and not self.task.done()


@dataclass(slots=True)
class _StagedFiles:
    """The files that this process has verified in a staging area, as (shard, name, size, checksum)."""

    files: set[tuple[str, str, int, int]] = field(default_factory=set)


class MoveTarget:
    """Fetches the files of moves to groups that have a replica on this node."""

    def __init__(self, node: NodeContext, fetcher: FileFetcher) -> None:
        self._node = node
        self._fetcher = fetcher
        self._fetching: dict[int, _FetchState] = {}  # by move
        self._staged: dict[int, _StagedFiles] = {}
        node.calls.serve(messages.MOVE_FETCH, self._handle_fetch)
        node.calls.serve(messages.MOVE_STAGED, self._handle_staged)

    async def close(self) -> None:
        for fetch in list(self._fetching.values()):
            await _cancel_round(fetch)

    # --- a round ------------------------------------------------------------------------------------------------------

    async def _handle_fetch(self, request: messages.FetchMove, deadline: Deadline) -> messages.FetchProgress:
        """Start the requested copy round unless it is running, and return its progress."""
        group, fetch_round = local_replica(self._node.driver, request.group), request.round
        if fetch_round.term < group.raw.term:
            raise CallerError(Status.NO_LEADER, f"group {group.id} is in term {group.raw.term}")
        if self._has_ended(fetch_round.move):
            raise CallerError(Status.PARTITION_NOT_READY, f"move {fetch_round.move} has ended")
        while (fetch := self._fetching.get(fetch_round.move)) is not None and fetch.round != fetch_round:
            if (fetch.round.term, fetch.round.number) > (fetch_round.term, fetch_round.number):
                raise CallerError(Status.PARTITION_NOT_READY, "a later round of the move has started")
            await self._stop(fetch)  # several calls may wait here: the first one to continue starts the new round
        if fetch is None:
            fetch = self._fetching[fetch_round.move] = _FetchState(fetch_round, 0.0)
            fetch.task = asyncio.get_running_loop().create_task(self._fetch(fetch, group.id, tuple(request.slots)))
            fetch.task.add_done_callback(self._on_round_done)
        fetch.polled_ms = self._node.world.clock.monotonic_ms()
        checksum = await self._wait_for_round(fetch, deadline)
        return messages.FetchProgress(
            checksum is not None, fetch.bytes, fetch.missing, fetch.fetched, fetch.fenced, checksum
        )

    async def _handle_staged(self, request: messages.StagedMove, deadline: Deadline) -> int | None:
        """Return the checksum of the files staged for a move that is ready, or None if they are incomplete.

        Afterwards they do not change any more: this replica has applied READY, so no new round begins, and a running
        one is stopped here.
        """
        group, move = local_replica(self._node.driver, request.group), request.move
        await wait_until_applied(self._node.driver, group, request.index, deadline)
        data = self._node.machines[group.id].data
        imported = data.imports().get(move)
        if imported is None or imported.ready is None:
            raise CallerError(Status.PARTITION_NOT_READY, f"move {move} is not ready on this replica")
        while (fetch := self._fetching.get(move)) is not None:
            await self._stop(fetch)
        try:
            if move not in self._staged:  # an earlier process has staged them
                await self._node.world.workers.run(data.stage(move).check_files)
            return await self._node.world.workers.run(data.stage(move).durable_checksum)
        except SystemFault as error:
            logger.warning("move %d: the staged files cannot be read: %s", move, error)
            return None

    async def _stop(self, fetch: _FetchState) -> None:
        """Stop and discard a copy round. Afterwards it no longer touches the staging area."""
        await _cancel_round(fetch)
        if self._fetching.get(fetch.round.move) is fetch:
            del self._fetching[fetch.round.move]

    async def _wait_for_round(self, fetch: _FetchState, deadline: Deadline) -> int | None:
        """Wait briefly for a copy round. Return its checksum, or None if it is still running.

        A failed round is discarded, so the next poll restarts it.
        """
        task = fetch.task
        if task is None:
            return None
        await asyncio.wait([task], timeout=max(0.0, min(FETCH_WAIT_MS, deadline.left_ms - FETCH_WAIT_MS)) / 1000)
        if not task.done():
            return None
        try:
            return task.result()
        except asyncio.CancelledError:
            raise CallerError(Status.PARTITION_NOT_READY, "another round of the move has started") from None
        except ROUND_FAILURES as error:
            if self._fetching.get(fetch.round.move) is fetch:
                del self._fetching[fetch.round.move]
            logger.info("move %d: a round failed: %s", fetch.round.move, error)
            if isinstance(error, CallerError):
                raise
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"files of move {fetch.round.move}: {error}") from None

    def _on_round_done(self, task: asyncio.Task[int]) -> None:
        """Stop the node if a copy round failed unexpectedly. Expected failures are reported to the next poll."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ROUND_FAILURES):
            self._node.tasks.record_failure(FatalTask.STAGING, error)

    async def _read_ahead(self, machine: DataMachine) -> None:
        """Decode complete imports on a worker, so that applying the OWN entry does not block the event loop."""
        for move, work in machine.data.import_decoders().items():
            try:
                await self._node.world.workers.run(work)
            except CorruptData as error:  # applying OWN will fail with the same error
                logger.warning("move %d: the import cannot be read: %s", move, error)

    async def _fetch(self, fetch: _FetchState, group_id: int, runs: SlotRuns) -> int:
        """Fetch the missing files of a move. Return the checksum of the manifests in the final round, else 0."""
        fetch_round = fetch.round
        imported = self._node.machines[group_id].data.imports().get(fetch_round.move)
        if imported is not None and imported.ready is not None:
            raise CallerError(
                Status.PARTITION_NOT_READY,
                f"move {fetch_round.move} is ready and is waiting for the meta group's decision",
            )
        stage = self._node.machines[group_id].data.stage(fetch_round.move)
        staged = self._staged.get(fetch_round.move)
        if staged is None:
            await self._node.world.workers.run(stage.begin, [list(run) for run in runs])
            staged = self._staged[fetch_round.move] = _StagedFiles()
        request = messages.OpenMove(fetch_round.source, fetch_round.move, runs, fetch_round.final, fetch_round.slower)
        copy = await self._node.send(fetch_round.node, messages.MOVE_OPEN, request, OPEN_MS, Channel.SNAPSHOT)
        files, names, fetch.fenced = listed_files(copy), [name for name, _ in copy.shards], copy.fenced
        try:
            missing = await self._node.world.workers.run(_missing_files, stage, staged, files, names)
            fetch.bytes, fetch.missing = sum(file.size for file in files), sum(file.size for file, _ in missing)

            def on_progress(size: int) -> None:
                fetch.fetched += size

            await self._fetcher.fetch(fetch_round.node, copy.copy, missing, on_progress, urgent=fetch_round.final)
            staged.files.update(_file_key(names, file) for file, _ in missing)
            if not fetch_round.final:
                return 0
            shards = [
                StagedShard(name, bytes(manifest), epoch)
                for (name, epoch), manifest in zip(copy.shards, copy.buffers, strict=True)
            ]
            durable = {(shard, file) for shard, file, *_ in staged.files}
            await self._fetcher.run_syncs(await self._node.world.workers.run(stage.prepare_finish, shards, durable))
            checksum: int = await self._node.world.workers.run(stage.finish, shards)
            await self._read_ahead(self._node.machines[group_id])
            return checksum
        finally:
            await self._fetcher.end(fetch_round.node, copy.copy)

    # --- periodic work ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Decode imports in advance and remove the staged files of ended moves, until cancelled."""
        swept_ms = self._node.world.clock.monotonic_ms()
        while True:
            importing = any(machine.data.imports() for machine in self._node.machines.values())
            await next_round(self._node, ROUND_MS, busy=importing)
            for machine in list(self._node.machines.values()):
                await self._read_ahead(machine)
            now = self._node.world.clock.monotonic_ms()
            if now - swept_ms < SWEEP_MS:
                continue
            swept_ms = now
            for move, fetch in list(self._fetching.items()):
                if now - fetch.polled_ms > ROUND_IDLE_MS_MAX or self._has_ended(move):
                    await self._stop(fetch)
            for machine in list(self._node.machines.values()):
                await self._sweep(machine)

    def _has_ended(self, move: int) -> bool:
        return self._node.meta.state.move(move) is None and self._node.meta.index >= move

    async def _sweep(self, machine: DataMachine) -> None:
        data = machine.data
        table = self._node.meta.state.table
        for move, runs in (await self._node.world.workers.run(data.stages)).items():
            if not self._has_ended(move) or move in self._fetching or machine.data is not data:
                continue
            if data.can_remove_stage(move, runs, lambda slot: table.owner(slot)[1]):
                self._staged.pop(move, None)
                try:
                    await self._node.world.workers.run(data.remove_stage, move)
                except SystemFault as error:
                    logger.warning("move %d: its staged files cannot be removed yet: %s", move, error)


def _missing_files(
    stage: MoveStage, staged: _StagedFiles, files: Sequence[ListedFile], names: Sequence[str]
) -> list[tuple[ListedFile, str]]:
    """Return the listed files that are not staged with the right size and checksum, and their target paths.

    Runs on a worker.
    """
    missing: list[tuple[ListedFile, str]] = []
    for name in names:
        stage.make_shard_directory(name)
    for file in files:
        name = names[file.shard_index]
        info = FileInfo(file.name, "", file.size, file.crc32c, NO_POSITION, NO_POSITION, NO_POSITION, 0, 0)
        if _file_key(names, file) not in staged.files and stage.has_file(name, info):
            staged.files.add(_file_key(names, file))
        if _file_key(names, file) not in staged.files:
            missing.append((file, f"{stage.shard_directory(name)}/{file.name}"))
    return missing


def _file_key(names: Sequence[str], file: ListedFile) -> tuple[str, str, int, int]:
    return names[file.shard_index], file.name, file.size, file.crc32c


async def _cancel_round(fetch: _FetchState) -> None:
    """Cancel a copy round and wait for its task to end."""
    if fetch.is_running and fetch.task is not None:
        if not fetch.task.cancelling():  # only once: a second cancellation would interrupt the wait for its worker
            fetch.task.cancel()
        await asyncio.wait([fetch.task])
