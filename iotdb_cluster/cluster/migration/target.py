"""The target's side of a slot move: each voter fetches the files into a staging area, round by round.

The target's leader polls the voters (`move fetch`) during a round. So it sees their progress, and a round survives a
change of leader. The staged files stay until the group owns the slots, or the move has been cancelled.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field

from iotdb_cluster.cluster.migration.file_copy import BrokenFile, Fetcher, ListedFile, listed_files
from iotdb_cluster.cluster.migration.rounds import next_round
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import DataMachine, NodeContext, applied_here, replica_here
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.cluster.transport.messages import FetchRound
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.data.moves import Runs
from iotdb_cluster.storage import FileInfo, Stage, StagedUnit

logger = logging.getLogger(__name__)

FETCH_WAIT_MS = 500  # a poll returns the current progress if the round is not done by then
OPEN_MS = 30_000
ROUND_MS = 100
SWEEP_MS = 2_000
_NOWHERE = (0, 0)
STARTED_IDLE_MS_MAX = 30_000  # a round that was not polled for this long is stopped
ROUND_FAILURES = (CallerError, OSError, SystemFault)


@dataclass(slots=True)
class _Fetching:
    """This voter's progress in one copy round of a slot move."""

    round: FetchRound
    polled_ms: float
    task: asyncio.Task[int] | None = None
    bytes: int = 0  # total size of the copy's files
    fetched: int = 0  # bytes received in this round
    missing: int = 0  # size of the files that were missing when the round began
    fenced: bool = False  # whether the slots were fenced when the source made its copy

    @property
    def under_way(self) -> bool:
        return self.task is not None and not self.task.done()


@dataclass(slots=True)
class _Staged:
    """The files that this process has verified in a staging area, as (shard, name, size, checksum)."""

    held: set[tuple[str, str, int, int]] = field(default_factory=set)


class MoveTarget:
    """Fetches the files of moves to groups that have a replica on this node."""

    def __init__(self, node: NodeContext, fetcher: Fetcher) -> None:
        self._node = node
        self._fetcher = fetcher
        self._fetching: dict[int, _Fetching] = {}  # by move
        self._staged: dict[int, _Staged] = {}
        node.calls.serve(messages.MOVE_FETCH, self._fetch_call)
        node.calls.serve(messages.MOVE_STAGED, self._staged_call)

    async def close(self) -> None:
        for one in list(self._fetching.values()):
            await _stopped(one)

    # --- a round ------------------------------------------------------------------------------------------------------

    async def _fetch_call(self, asked: messages.FetchMove, deadline: Deadline) -> messages.FetchProgress:
        """Start the requested copy round unless it is running, and return its progress."""
        group, wanted = replica_here(self._node.driver, asked.group), asked.round
        if wanted.term < group.raw.term:
            raise CallerError(Status.NO_LEADER, f"group {group.id} is in term {group.raw.term}")
        if self._has_ended(wanted.move):
            raise CallerError(Status.PARTITION_NOT_READY, f"move {wanted.move} has ended")
        while (one := self._fetching.get(wanted.move)) is not None and one.round != wanted:
            if (one.round.term, one.round.number) > (wanted.term, wanted.number):
                raise CallerError(Status.PARTITION_NOT_READY, "a later round of the move has started")
            await self._stop(one)  # several calls may wait here: the first one to continue starts the new round
        if one is None:
            one = self._fetching[wanted.move] = _Fetching(wanted, 0.0)
            one.task = asyncio.get_running_loop().create_task(self._fetch(one, group.id, tuple(asked.slots)))
            one.task.add_done_callback(self._round_ended)
        one.polled_ms = self._node.world.clock.monotonic_ms()
        checksum = await self._waited(one, deadline)
        return messages.FetchProgress(checksum is not None, one.bytes, one.missing, one.fetched, one.fenced, checksum)

    async def _staged_call(self, asked: messages.StagedMove, deadline: Deadline) -> int | None:
        """Return the checksum of the files staged for a move that is ready, or None if they are incomplete.

        Afterwards they do not change any more: this replica has applied READY, so no new round begins, and a running
        one is stopped here.
        """
        group, move = replica_here(self._node.driver, asked.group), asked.move
        await applied_here(self._node.driver, group, asked.index, deadline)
        data = self._node.machines[group.id].data
        known = data.imports().get(move)
        if known is None or known.ready is None:
            raise CallerError(Status.PARTITION_NOT_READY, f"move {move} is not ready on this replica")
        while (one := self._fetching.get(move)) is not None:
            await self._stop(one)
        try:
            complete = await self._node.world.workers.run(data.stage(move).whole)
        except SystemFault as error:
            logger.warning("move %d: the staged files cannot be read: %s", move, error)
            return None
        return None if complete is None else complete[0]

    async def _stop(self, one: _Fetching) -> None:
        """Stop and discard a copy round. Afterwards it no longer touches the staging area."""
        await _stopped(one)
        if self._fetching.get(one.round.move) is one:
            del self._fetching[one.round.move]

    async def _waited(self, one: _Fetching, deadline: Deadline) -> int | None:
        """Wait briefly for a copy round. Return its checksum, or None if it is still running.

        A failed round is discarded, so the next poll restarts it.
        """
        task = one.task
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
            if self._fetching.get(one.round.move) is one:
                del self._fetching[one.round.move]
            logger.info("move %d: a round failed: %s", one.round.move, error)
            if isinstance(error, CallerError):
                raise
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"files of move {one.round.move}: {error}") from None

    def _round_ended(self, task: asyncio.Task[int]) -> None:
        """Stop the node if a copy round failed unexpectedly. Expected failures are reported to the next poll."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ROUND_FAILURES):
            self._node.fault(error)

    async def _read_ahead(self, machine: DataMachine) -> None:
        """Decode complete imports on a worker, so that applying the OWN entry does not block the event loop."""
        for move, work in machine.data.reading_ahead().items():
            try:
                await self._node.world.workers.run(work)
            except CorruptData as error:  # applying OWN will fail with the same error
                logger.warning("move %d: the import cannot be read: %s", move, error)

    async def _fetch(self, one: _Fetching, number: int, runs: Runs) -> int:
        """Fetch the missing files of a move. Return the checksum of the manifests in the final round, else 0."""
        wanted = one.round
        known = self._node.machines[number].data.imports().get(wanted.move)
        if known is not None and known.ready is not None:
            raise CallerError(
                Status.PARTITION_NOT_READY, f"move {wanted.move} is ready and is waiting for the meta group's decision"
            )
        stage = self._node.machines[number].data.stage(wanted.move)
        staged = self._staged.get(wanted.move)
        if staged is None:
            await self._node.world.workers.run(stage.begin, [list(run) for run in runs])
            staged = self._staged[wanted.move] = _Staged()
        question = messages.OpenMove(wanted.source, wanted.move, runs, wanted.final, wanted.slower)
        copy = await self._node.ask(wanted.node, messages.MOVE_OPEN, question, OPEN_MS, Channel.SNAPSHOT)
        files, names, one.fenced = listed_files(copy), [name for name, _ in copy.units], copy.fenced
        broken: BrokenFile | None = None
        try:
            lacking = await self._node.world.workers.run(_lacking, stage, staged, files, names)
            one.bytes, one.missing = sum(file.size for file in files), sum(file.size for file, _ in lacking)
            self._check_disk_space(stage, one.missing)

            def fetched(size: int) -> None:
                one.fetched += size

            await self._fetcher.fetch(wanted.node, copy.copy, lacking, fetched, urgent=wanted.final)
            staged.held.update(_held(names, file) for file, _ in lacking)
            if not wanted.final:
                return 0
            units = [
                StagedUnit(name, bytes(manifest), epoch)
                for (name, epoch), manifest in zip(copy.units, copy.buffers, strict=True)
            ]
            durable = {(unit, file) for unit, file, *_ in staged.held}
            checksum: int = await self._node.world.workers.run(stage.finish, units, durable)
            await self._read_ahead(self._node.machines[number])
            return checksum
        except BrokenFile as error:
            broken = error
            raise
        finally:
            await self._fetcher.end(wanted.node, copy.copy, broken)

    def _check_disk_space(self, stage: Stage, missing: int) -> None:
        free = self._node.world.files.free_bytes(stage.directory)
        if missing and free - missing < self._node.settings.disk_free_min_bytes:
            raise SystemFault(f"not enough disk space: {missing} more bytes are needed, {free} are free")

    # --- periodic work ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Decode imports in advance and remove the staged files of ended moves, until cancelled."""
        swept_ms = self._node.world.clock.monotonic_ms()
        while True:
            importing = any(machine.data.imports() for machine in self._node.machines.values())
            await next_round(self._node, ROUND_MS, busy=importing)
            self._fetcher.sample()
            for machine in list(self._node.machines.values()):
                await self._read_ahead(machine)
            now = self._node.world.clock.monotonic_ms()
            if now - swept_ms < SWEEP_MS:
                continue
            swept_ms = now
            for move, one in list(self._fetching.items()):
                if now - one.polled_ms > STARTED_IDLE_MS_MAX or self._has_ended(move):
                    await self._stop(one)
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
            if data.is_over(move, runs, lambda slot: table.owner(slot)[1]):
                self._staged.pop(move, None)
                try:
                    await self._node.world.workers.run(data.remove_stage, move)
                except SystemFault as error:
                    logger.warning("move %d: its staged files cannot be removed yet: %s", move, error)


def _lacking(
    stage: Stage, staged: _Staged, files: Sequence[ListedFile], names: Sequence[str]
) -> list[tuple[ListedFile, str]]:
    """Return the listed files that are not staged with the right size and checksum, and their target paths.

    Runs on a worker.
    """
    lacking: list[tuple[ListedFile, str]] = []
    for name in names:
        stage.make_unit(name)
    for file in files:
        name = names[file.place]
        info = FileInfo(file.name, "", file.size, file.crc32c, _NOWHERE, _NOWHERE, _NOWHERE, 0, 0)
        if _held(names, file) not in staged.held and stage.holds(name, info):
            staged.held.add(_held(names, file))
        if _held(names, file) not in staged.held:
            lacking.append((file, f"{stage.unit_directory(name)}/{file.name}"))
    return lacking


def _held(names: Sequence[str], file: ListedFile) -> tuple[str, str, int, int]:
    return names[file.place], file.name, file.size, file.crc32c


async def _stopped(one: _Fetching) -> None:
    """Cancel a copy round and wait for its task to end."""
    if one.under_way and one.task is not None:
        if not one.task.cancelling():  # only once: a second cancellation would interrupt the wait for its worker
            one.task.cancel()
        await asyncio.wait([one.task])
