"""A durable log on a simulated disk in virtual time, and a naive model of what it must hold."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from iotdb_cluster.cluster.log import (
    AppendRecord,
    CompactRecord,
    ConfigurationRecord,
    DurableLog,
    InstallRecord,
    Record,
    RemoveRecord,
    ReplicaLog,
    StateRecord,
)
from iotdb_cluster.cluster.log.durable_log import LogOptions
from iotdb_cluster.raft import ConfState, Entries, HardState
from tests.simulator.disk import SimulatedDisk
from tests.simulator.loop import VirtualLoop
from tests.simulator.world import SimulatedWorkers

BLOCK = 4096
DIRECTORY = "/node/log"


@dataclass
class ModelReplica:
    """The expected contents of one replica's log."""

    hard_state: HardState = field(default_factory=HardState)
    conf_state: ConfState = field(default_factory=ConfState)
    mark: tuple[int, int] = (0, 0)
    configured: int = 0
    entries: dict[int, tuple[int, int, bytes]] = field(default_factory=dict)

    @property
    def last(self) -> int:
        return max(self.entries, default=self.mark[0])


class LogModel:
    """The expected contents of a durable log, by replica."""

    def __init__(self) -> None:
        self.replicas: dict[int, ModelReplica] = {}

    def copy(self) -> LogModel:
        """Return an independent copy that shares the immutable entries."""
        clone = LogModel()
        clone.replicas = {number: replace(log, entries=dict(log.entries)) for number, log in self.replicas.items()}
        return clone

    def apply(self, record: Record) -> None:
        if isinstance(record, RemoveRecord):
            self.replicas.pop(record.replica, None)
            return
        replica = self.replicas.setdefault(record.replica, ModelReplica())
        if isinstance(record, StateRecord):
            replica.hard_state = record.hard_state
        elif isinstance(record, ConfigurationRecord):
            replica.conf_state, replica.configured = record.conf_state, record.index
        elif isinstance(record, AppendRecord):
            entries = record.entries
            replica.entries = {i: entry for i, entry in replica.entries.items() if i < entries.first}
            for offset in range(len(entries)):
                replica.entries[entries.first + offset] = (
                    entries.terms[offset],
                    entries.kinds[offset],
                    entries.data[offset],
                )
        elif isinstance(record, CompactRecord):
            if record.index > replica.mark[0]:
                replica.mark = (record.index, record.term)
                replica.entries = {i: entry for i, entry in replica.entries.items() if i > record.index}
        elif isinstance(record, InstallRecord):
            replica.mark = (record.index, record.term)
            replica.conf_state, replica.configured = record.conf_state, record.index
            replica.entries = {}


def contents_of(log: ReplicaLog) -> ModelReplica:
    contents = ModelReplica(log.hard_state, log.conf_state, log.compacted, configured=log.configured)
    index = log.first_index()
    while index <= log.last_index():
        entries = log.entries(index, log.last_index() + 1, 10_000)
        for offset in range(len(entries)):
            contents.entries[index + offset] = (entries.terms[offset], entries.kinds[offset], entries.data[offset])
            assert log.term(index + offset) == entries.terms[offset]
            assert log.has_changes(index + offset, index + offset + 1) == (entries.kinds[offset] > 0)
        index = entries.last + 1
    return contents


def log_contents(log: DurableLog) -> dict[int, ModelReplica]:
    return {replica: contents_of(log.view(replica)) for replica in log.replicas()}


class SubmissionGenerator:
    """Generates random submissions that Raft could make after the earlier ones."""

    def __init__(self, rng: random.Random, replicas: int = 3, payload_max: int = 3_000) -> None:
        self.rng = rng
        self.replicas = replicas
        self.payload_max = payload_max

    def submission(self, model: LogModel) -> list[Record]:
        rng = self.rng
        replica = rng.randint(1, self.replicas)
        state = model.replicas.get(replica, ModelReplica())
        records: list[Record] = []
        term = max([state.hard_state.term, state.mark[1], *(entry[0] for entry in state.entries.values())])
        if rng.random() < 0.3:
            term += rng.random() < 0.3
            records.append(StateRecord(replica, HardState(max(term, 1), rng.randint(0, 3), rng.randint(0, state.last))))
        action = rng.random()
        if action < 0.7:
            first = state.last + 1
            if rng.random() < 0.2 and state.entries:
                first = rng.randint(min(state.entries), state.last)
            count = rng.choice((1, 1, 2, 5))
            below = state.entries.get(first - 1, (state.mark[1], 0, b""))[0]
            terms = sorted(rng.randint(below, max(term, below) + 1) for _ in range(count))
            data = [self._payload(rng.choice((0, 10, 200, self.payload_max))) for _ in range(count)]
            kinds = [rng.randint(0, 2) for _ in range(count)]
            records.append(AppendRecord(replica, Entries(first, terms, kinds, data)))
        elif action < 0.88 and state.entries:
            index = rng.randint(min(state.entries), state.last)
            records.append(CompactRecord(replica, index, state.entries[index][0]))
        elif action < 0.92:
            voters = tuple(range(rng.randint(0, 4)))
            records.append(
                ConfigurationRecord(
                    replica,
                    ConfState(voters, (9,), (), (7, 8), rng.random() < 0.5),
                    rng.randrange(99),
                    rng.randrange(9),
                    8,
                )
            )
        elif action < 0.96:
            index = state.last + rng.randint(1, 20)
            records.append(InstallRecord(replica, index, term + 1, ConfState((1, 2, 3))))
        elif action < 0.98:
            records = [RemoveRecord(replica)]
        return records

    def _payload(self, size: int) -> bytes:
        """Return a random payload, which is compressible half of the time."""
        return (
            self.rng.randbytes(size) if self.rng.random() < 0.5 else (b"%d " % self.rng.getrandbits(60)) * (size // 20)
        )


class LogHarness:
    """Opens, drives and crashes one log."""

    def __init__(self, seed: int, **options: Any) -> None:
        self.rng = random.Random(seed)
        self.loop = VirtualLoop()
        self.loop.set_exception_handler(lambda loop, context: None)  # noqa: ARG005
        self.disk = SimulatedDisk(self.rng, directories=("/node",))
        self.options = LogOptions(
            **{"segment_bytes": 16 * BLOCK, "batch_bytes_max": 6 * BLOCK, "cache_bytes_max": 20_000, **options}
        )
        self.faults: list[BaseException] = []

    def open(self, **options: Any) -> DurableLog:
        chosen = LogOptions(**{**{name: getattr(self.options, name) for name in self.options.__slots__}, **options})
        return DurableLog.open(
            self.disk.mount(),
            DIRECTORY,
            self.rng,
            chosen,
            workers=SimulatedWorkers(self.loop, self.rng),
            on_fault=self.faults.append,
        )

    def run(self, main: Coroutine[Any, Any, Any]) -> Any:
        return self.loop.run_until_complete(main)

    def write(self, log: DurableLog, submissions: Sequence[Sequence[Record]], close: bool = True) -> list[int]:
        """Submit the records, wait until they are durable, and return the submissions' indexes in completion order."""
        completed: list[int] = []

        async def main() -> None:
            writer = asyncio.ensure_future(log.run())
            for number, records in enumerate(submissions):
                log.submit(records, lambda number=number: completed.append(number))
            while len(completed) < len(submissions) and not self.faults:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            if close:
                await log.close()
                await writer
            else:
                writer.cancel()
                await asyncio.gather(writer, return_exceptions=True)

        self.run(main())
        return completed

    def reopened(self, **options: Any) -> dict[int, ModelReplica]:
        """Open the log, read its contents, and abandon it without a clean close."""
        log = self.open(**options)
        contents = log_contents(log)
        log.abandon()
        return contents

    def close(self) -> None:
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.loop.run_until_complete(asyncio.sleep(1))
        self.loop.close()
