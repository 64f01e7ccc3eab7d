"""Random histories of slot moves between data groups, compared with a dictionary of points.

Each seed gives one history. Three groups of two replicas own the slots of two databases, and a table replaces the meta
group. The steps of a move are interleaved with inserts (some retried under their old request id), range deletes,
expiry, database drops, flushes, checkpoints, snapshots, restarts and power cuts. Moves may be cancelled, restarted by
another leader, or staged on only one replica. The invariants are:

* the owner of an unfenced slot accepts an insert with the current epoch, and applies it once despite retries;
* no slot is served by two groups, and no fenced slot is served;
* reads from the owner match the dictionary, and the replicas of a group have equal states and points.

    python -m tests.data.handoff_model --histories 2000 --seed 1
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import time as clock
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.deletes import DeleteAction, DeleteProgress, due_actions
from iotdb_cluster.data.entries import (
    DeleteInShard,
    DeleteIntent,
    DropDatabaseEntry,
    EnsureSeries,
    EntryHeader,
    Expire,
    IntentKind,
    ListPartition,
    encode,
    encode_insert,
)
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import (
    DiscardImport,
    Dissolve,
    DropSlots,
    Fence,
    ImportPart,
    MoveReady,
    OwnSlots,
    SlotRuns,
    runs_of,
)
from iotdb_cluster.data.outcomes import EntryResult
from iotdb_cluster.schema import PathPattern, SeriesSpec
from iotdb_cluster.storage import ShardId, StagedShard
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.support.store_contents import copy_of

PATHS = {5: "root.a", 6: "root.b"}
SHAPE = shape_of(("s",), (DataType.INT64,))
PARTITIONS = (0, 1, 2)
SLOTS = [base + at for base in (100, 200) for at in range(5)]  # 0 to 2: partitions, 3: nothing, 4: the schema
RETRY_WINDOW = 40  # a request may be retried until this many newer ones have been sent


def slot_of(database: int, partition: int | None) -> int:
    """Return the slot of a partition, or the database's schema slot if `partition` is None."""
    return (database - 4) * 100 + (4 if partition is None else partition)


class ModelMismatch(AssertionError):
    """The data groups disagree with the model."""


def ensure(condition: bool, message: str, *details: object) -> None:
    if not condition:
        raise ModelMismatch(f"{message}: {details}" if details else message)


class Replica:
    """One replica with a disk of its own."""

    def __init__(self, number: int, index: int, log: list[bytes], random_: random.Random) -> None:
        self.number = number
        self.random = random_
        self.log = log
        self.disk = SimulatedDisk(random.Random(random_.random()), directories=("/data",))
        self.base = self.directory = f"/data/group-{number}-1-{index}"
        self.cuts = 0
        self.open()

    def open(self) -> list[EntryResult]:
        self.files = self.disk.mount()
        self.group = DataGroup.open(self.number, self.files, self.directory)
        rest = self.log[self.group.applied :]
        return self.group.apply_many(self.group.applied + 1, [1] * len(rest), rest)

    def run(self, work: Callable[[], Any]) -> Any:
        """Run `work`, sometimes with a power cut. After a cut, reopen the replica and return None."""
        if self.random.random() < 0.1:
            self.disk.cut_at = self.disk.calls + self.random.randrange(1, 25)
        try:
            return work()
        except PowerCut:
            self.recover()
            return None
        finally:
            self.disk.cut_at = None

    def recover(self) -> list[EntryResult]:
        self.cuts += 1
        self.disk.cut_at = None
        self.disk.power_on()
        return self.open()

    def apply(self, payload: bytes) -> EntryResult:
        """Apply the newest log entry, sometimes with a power cut and a recovery."""
        try:
            if self.random.random() < 0.02:
                self.disk.cut_at = self.disk.calls + self.random.randrange(1, 6)
            return self.group.apply(len(self.log), 1, payload)
        except PowerCut:
            return self.recover()[-1]
        finally:
            self.disk.cut_at = None

    def write(self, path: str, data: bytes) -> None:
        file = self.files.open(path, create=True)
        file.truncate(0)
        file.write(0, data)
        file.sync()
        file.close()

    def read(self, path: str) -> bytes:
        file = self.files.open(path)
        data = file.read(0, file.size())
        file.close()
        return data

    def flush(self, shards: list[ShardId] | None = None) -> None:
        jobs = self.group.store.seal(shards)
        for job in jobs:
            job.run()
            job.finish()

    def checkpoint(self) -> None:
        self.group.store.persist_corruption()
        self.group.checkpoint_now()


@dataclass
class Move:
    """The progress of one slot move."""

    source: int
    target: int
    runs: SlotRuns
    parts: list[ImportPart] = field(default_factory=list)
    fenced: bool = False
    staged: int | None = None
    ready: bool = False
    to: int = 0  # the group that the meta group chose as the owner
    meta_index: int = 0
    owned: bool = False
    left: bool = False

    @property
    def slots(self) -> list[int]:
        return [slot for first, last, _ in self.runs for slot in range(first, last + 1)]


class History:
    """Three data groups, their expected content, and the random operations of one seed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.logs: dict[int, list[bytes]] = {number: [] for number in (1, 2, 3)}
        self.replicas = {
            number: [Replica(number, index, log, self.random) for index in (1, 2)] for number, log in self.logs.items()
        }
        self.meta_index = 1
        self.sequence = {1: 0, 2: 0}
        self.owner: dict[int, tuple[int, int]] = {}  # (group, epoch)
        self.highest = dict.fromkeys(SLOTS, 1)
        self.moves: dict[int, Move] = {}
        self.finished_moves: dict[int, Move] = {}
        self.points: dict[tuple[int, int], dict[int, int]] = {}  # (database, partition) -> time -> value
        self.series: dict[int, set[str]] = {number: set() for number in PATHS}
        self.intents: dict[tuple[int, int], int] = {}
        self.sent: list[tuple[EntryHeader, int, list[int]]] = []
        self.applied: set[RequestId] = set()
        self.dropped: dict[int, int] = {}  # database -> meta index
        self.dropped_in: dict[int, set[int]] = {number: set() for number in self.logs}
        self.counts: Counter[str] = Counter()
        self.expiries: list[EntryHeader] = []
        for number in self.logs:
            slots = [slot for index, slot in enumerate(SLOTS) if index % 3 == number - 1]
            self.owner.update(dict.fromkeys(slots, (number, 1)))
            self.add(number, OwnSlots(runs_of((slot, 1) for slot in slots), 1))

    # --- entries ------------------------------------------------------------------------------------------------------

    def put(self, number: int, payload: bytes) -> EntryResult:
        """Apply an entry to both replicas, and check that they agree with each other and with `validate`."""
        first = self.replicas[number][0].group
        refused = None
        try:
            first.validate(payload)
        except CallerError as error:
            refused = type(error)
        self.logs[number].append(payload)
        result, other = (replica.apply(payload) for replica in self.replicas[number])
        ensure((result.value, type(result.error)) == (other.value, type(other.error)), "replicas differ", result, other)
        ensure(refused in (None, type(result.error)), "validate refused what apply took", refused, result)
        return result

    def add(self, number: int, body: EntryBody, header: EntryHeader | None = None) -> EntryResult:
        return self.put(number, encode(header or EntryHeader(NO_REQUEST), body))

    def request(self) -> RequestId:
        node = self.random.choice([1, 2])
        self.sequence[node] += 1
        return RequestId(node, 1, self.sequence[node], max(1, self.sequence[node] - RETRY_WINDOW))

    def header(self, database: int, partition: int | None) -> EntryHeader:
        slot = slot_of(database, partition)
        return EntryHeader(self.request(), database, slot, self.owner[slot][1], 0, partition or 0)

    def serves(self, slot: int) -> bool:
        """Return whether the slot's owner has applied its ownership and has not fenced the slot."""
        number, epoch = self.owner[slot]
        group = self.replicas[number][0].group
        return group.slot_epoch(slot) == epoch and not group.is_fenced(slot)

    # --- client operations --------------------------------------------------------------------------------------------

    def create(self) -> None:
        database, name = self.random.choice(list(PATHS)), self.random.choice("st")
        header = self.header(database, None)
        path = PATHS[database]
        body = EnsureSeries(path, (SeriesSpec.default(f"{path}.d.{name}", DataType.INT64),))
        if self.add(self.owner[header.slot][0], body, header).error is None:
            self.series[database].add(f"{path}.d.{name}")
        else:
            ensure(not self.serves(header.slot) or database in self.dropped, "not created")

    def open(self, database: int, partition: int) -> bool:
        if (database, partition) in self.points:
            return True
        header = self.header(database, None)._replace(shard_key=partition)
        slot = slot_of(database, partition)
        result = self.add(self.owner[header.slot][0], ListPartition(slot), header)
        if result.error is not None or not self.serves(slot) or database in self.dropped:
            return False
        listed = self.replicas[self.owner[header.slot][0]][0].group.listed(database, partition)[1]
        opened = self.add(self.owner[slot][0], listed, self.header(database, partition))
        ensure(opened.error is None, "not opened", opened)
        self.points[database, partition] = {}
        self.intents[database, partition] = listed.last_intent
        return True

    def insert(self) -> None:
        database, partition = self.random.choice(list(PATHS)), self.random.choice(PARTITIONS)
        if not self.open(database, partition):
            return
        header = self.header(database, partition)
        value = self.meta_index * 1_000 + len(self.sent)
        times = [self.random.randrange(12) for _ in range(self.random.randrange(1, 4))]
        if self.random.random() < 0.1:  # from a coordinator with an outdated slot table
            header = header._replace(slot_epoch=max(1, header.slot_epoch - self.random.randrange(3)))
        self.sent.append((header, value, times))
        self.send(header, value, times)

    def repeat(self) -> None:
        """Resend a recent insert to the current owner of its slot."""
        if self.sent:
            header, value, times = self.random.choice(self.sent[-15:])
            self.send(header._replace(slot_epoch=self.owner[header.slot][1]), value, times)

    def send(self, header: EntryHeader, value: int, times: list[int]) -> None:
        column = Column.of(DataType.INT64, [value] * len(times))
        tablet = Tablet(f"{PATHS[header.database_id]}.d", SHAPE, np.array(times, np.int64), [column])
        payload = encode_insert(header, [tablet])
        number, epoch = self.owner[header.slot]
        if self.random.random() < 0.2:
            number = self.random.choice(list(self.logs))
        result = self.put(number, payload)
        serving = header.slot_epoch == epoch and number == self.owner[header.slot][0] and self.serves(header.slot)
        if result.error is None:
            self.counts["inserts"] += 1
            self.counts["repeated"] += header.request in self.applied
            if header.request not in self.applied:
                self.applied.add(header.request)
                self.points[header.database_id, header.shard_key].update(dict.fromkeys(times, value))
        else:
            code = result.error.code
            ensure(not serving or code in (Status.STORAGE_GROUP_NOT_EXIST, Status.TIME_OUT), "refused", result, header)

    def delete(self) -> None:
        database = self.random.choice(list(PATHS))
        low = self.random.randrange(12)
        pattern = PathPattern.parse(f"{PATHS[database]}.d.*")
        body = DeleteIntent(IntentKind.RANGE, (pattern,), low, low + self.random.randrange(4))
        header = self.header(database, None)
        self.add(self.owner[header.slot][0], body, header)

    def drive_deletes(self) -> None:
        """Perform some of the pending delete actions of a random group, as its leader would."""
        progress = DeleteProgress()
        for key, number in self.intents.items():
            for intent in range(1, number + 1):
                progress.done.setdefault((key[0], intent), set()).add(key[1])
        number = self.random.choice(list(self.logs))
        actions: list[DeleteAction] = list(due_actions(self.replicas[number][0].group, progress))
        for action in actions[:3]:
            owner, epoch = self.owner[action.header.slot]
            body = action.body
            if not isinstance(body, DeleteInShard):
                self.add(number, body, action.header)
                continue
            where = action.header.database_id, action.header.shard_key
            if self.add(owner, body, action.header._replace(slot_epoch=epoch)).error is None:
                self.points.setdefault(where, {})
                if self.intents.get(where, 0) < body.number:
                    self.intents[where] = body.number
                    self.counts["deletes"] += 1
                    for time in [time for time in self.points[where] if body.delete.low <= time <= body.delete.high]:
                        del self.points[where][time]

    def expire(self) -> None:
        database, number = self.random.choice(list(PATHS)), self.random.choice(list(self.logs))
        header, before = EntryHeader(self.request(), database), self.random.randrange(5)
        group = self.replicas[number][0].group
        stored = [
            key for key, shard in group.shards().items() if key[0] == database and not group.is_fenced(shard.slot)
        ]
        if self.add(number, Expire(before), header).error is None:
            for key in stored:
                for time in [time for time in self.points[key] if time < before]:
                    del self.points[key][time]

    def drop(self) -> None:
        """Occasionally drop a database, and deliver an earlier drop to one random group."""
        if not self.dropped and self.random.random() < 0.1:
            self.meta_index += 1
            self.dropped[self.random.choice(list(PATHS))] = self.meta_index
        for database, meta_index in self.dropped.items():
            number = self.random.choice(list(self.logs))
            result = self.add(number, DropDatabaseEntry(meta_index), EntryHeader(NO_REQUEST, database))
            ensure(result.error is None, "not dropped")
            self.dropped_in[number].add(database)

    # --- moves --------------------------------------------------------------------------------------------------------

    def begin_move(self) -> None:
        busy = {slot for move in self.moves.values() for slot in move.slots}
        source, target = self.random.sample(list(self.logs), 2)
        free = [slot for slot, owner in self.owner.items() if owner[0] == source and slot not in busy]
        if not free or len(self.moves) >= 3:
            return
        slots = self.random.sample(free, self.random.randrange(1, min(4, len(free)) + 1))
        self.meta_index += 1
        runs = runs_of((slot, self.owner[slot][1] + 1) for slot in slots)
        self.moves[self.meta_index] = Move(source, target, runs)

    def step_move(self) -> None:
        if not self.moves:
            self.begin_move()
            return
        number = self.random.choice(list(self.moves))
        move = self.moves[number]
        if move.to:
            self.finish(number, move)
        elif self.random.random() < 0.05:
            self.decide(move, move.source)
        elif not move.fenced:
            for slot in move.slots:
                self.announce_epoch(slot)
            ensure(self.add(move.source, Fence(number, move.runs, number)).error is None, "not fenced", move)
            move.fenced = True
        elif move.staged is None or self.random.random() < 0.1:
            if not move.ready:
                self.stage(number, move)
        elif not move.parts or self.random.random() < 0.1:
            export = self.random.choice(self.replicas[move.source]).group.export(number)
            move.parts = export.parts()
            for part in self.random.sample(move.parts, self.random.randrange(1, len(move.parts) + 1)):
                ensure(self.add(move.target, part).error is None, "not imported")
            self.counts["exports"] += 1
        elif not move.ready:
            whole = self.replicas[move.target][0].group.imports()[number].is_complete
            move.ready = self.add(move.target, MoveReady(number, move.staged)).error is None
            ensure(move.ready == whole, "ready", whole)
            if not whole:
                move.parts = []
        else:
            self.decide(move, move.target)

    def announce_epoch(self, slot: int) -> None:
        """Make the slot's owner apply the current slot epoch, if it has not yet."""
        number, epoch = self.owner[slot]
        if self.replicas[number][0].group.slot_epoch(slot) < epoch:
            result = self.add(number, OwnSlots(((slot, slot, epoch),), self.meta_index))
            ensure(result.error is None, "not owned", result)

    def stage(self, number: int, move: Move) -> None:
        """Copy the flushed shards of a move from one source replica to one or both target replicas."""
        source = self.random.choice(self.replicas[move.source])
        shards = source.group.shards_in(move.slots)
        if any(shard in source.group.store.corrupt for shard in shards):
            self.repair()
            return
        source.flush(shards)
        targets = self.random.sample(self.replicas[move.target], self.random.randrange(1, 3))
        checksums = [
            replica.run(lambda replica=replica: self.copy(number, move, source, replica)) for replica in targets
        ]
        move.staged = next((checksum for checksum in checksums if checksum is not None), None)
        self.counts["staged"] += move.staged is not None
        for replica in self.replicas[move.target]:
            for work in replica.group.import_decoders().values():
                replica.run(work)

    def copy(self, number: int, move: Move, source: Replica, target: Replica) -> int:
        stage = target.group.stage(number)
        stage.begin([list(run) for run in move.runs])
        shards = []
        for pinned, epoch in source.group.pin_fenced(number):
            directory = stage.make_shard_directory(pinned.name)
            for info in pinned.files:
                if not stage.has_file(pinned.name, info):
                    target.write(f"{directory}/{info.name}", source.read(info.path))
            shards.append(StagedShard(pinned.name, pinned.manifest, epoch))
            pinned.release()
        for write_manifest in stage.prepare_finish(shards):
            write_manifest()
        return stage.finish(shards)

    def decide(self, move: Move, to: int) -> None:
        self.meta_index += 1
        move.to, move.meta_index = to, self.meta_index
        for first, last, epoch in move.runs:
            for slot in range(first, last + 1):
                self.owner[slot] = (to, epoch if to == move.target else epoch + 1)

    def finish(self, number: int, move: Move) -> None:
        """Deliver the meta group's decision on a move to one of its two groups."""
        first, second = (not move.owned), (not move.left)
        if first and (not second or self.random.random() < 0.5):
            runs = runs_of((slot, self.owner[slot][1]) for slot in move.slots)
            moved = move.to == move.target
            result = self.add(move.to, OwnSlots(runs, move.meta_index, number if moved else 0))
            ensure(result.value == {"slots": len(move.slots)} or not moved, "not owned", result)
            move.owned = True
            self.counts["moved" if moved else "cancelled"] += 1
        elif move.to == move.target:
            result = self.add(move.source, DropSlots(move.runs, move.meta_index))
            ensure(result.value == {"slots": len(move.slots)}, "not dropped", result)
            move.left = True
        else:
            ensure(self.add(move.target, DiscardImport(number)).error is None, "not discarded")
            move.left = True
        if move.owned and move.left:
            self.finished_moves[number] = self.moves.pop(number)

    def dissolve(self) -> None:
        """Check that a random group refuses to dissolve while it owns slots."""
        number = self.random.choice(list(self.logs))
        group = self.replicas[number][0].group
        if group.slots():
            ensure(self.add(number, Dissolve(self.meta_index)).error is not None, "dissolved", number)

    # --- node maintenance ---------------------------------------------------------------------------------------------

    def maintain(self) -> None:
        replica = self.random.choice(self.replicas[self.random.choice(list(self.logs))])
        draw = self.random.random()
        if draw < 0.3:
            replica.run(replica.flush)
        elif draw < 0.6:
            replica.run(replica.checkpoint)
        elif draw < 0.7:
            replica.open()
        elif draw < 0.75:
            replica.disk.power_cut()
            replica.recover()
        elif draw < 0.8:
            self.install(replica)
        elif draw < 0.9:
            replica.run(lambda: self.sweep(replica))
        else:
            self.repair()

    def sweep(self, replica: Replica) -> None:
        for number, runs in replica.group.stages().items():
            active = number in self.moves
            if not active and replica.group.can_remove_stage(number, runs, lambda slot: self.owner[slot][1]):
                replica.group.remove_stage(number)
                self.counts["swept"] += 1
        replica.group.store.collect_garbage()

    def install(self, replica: Replica) -> None:
        """Replace a replica with a snapshot of the group's other replica."""
        (source,) = (one for one in self.replicas[replica.number] if one is not replica)
        if source.group.store.corrupt:
            return
        source.checkpoint()
        copy = copy_of(source.group.store, *source.group.read_checkpoint())
        directory = f"{replica.base}.{copy.index:020d}"
        if directory == replica.directory or source.random.random() < 0.3:
            copy.release()
            return
        for copied_file in copy.snapshot_files():
            path = f"{directory}/{copied_file.path}"
            parent = path.rpartition("/")[0]
            replica.files.make_directories(parent)
            replica.write(path, copied_file.read(source.files, 0, copied_file.size))
            while parent != "/":
                replica.files.sync_directory(parent)
                parent = parent.rpartition("/")[0] or "/"
        copy.release()
        if replica.directory != replica.base:
            replica.files.remove_tree(replica.directory)
        replica.directory = directory
        replica.open()
        self.counts["installed"] += 1

    def repair(self) -> None:
        """Repair every missing or corrupt shard from the other replica."""
        for first, second in (pair for pair in self.replicas.values()):
            for corrupt, intact in ((first, second), (second, first)):
                for shard in sorted(corrupt.group.store.corrupt):
                    if shard not in intact.group.store.corrupt:
                        corrupt.run(
                            lambda shard=shard, corrupt=corrupt, intact=intact: self.fetch(shard, corrupt, intact)
                        )

    def fetch(self, shard: ShardId, corrupt: Replica, intact: Replica) -> None:
        store = corrupt.group.store
        store.persist_corruption()
        intact.flush([shard])
        pinned = intact.group.store.pin_files(shard)
        directory = store.begin_repair(shard)
        corrupt.files.make_directories(directory)
        for info in pinned.files:
            corrupt.write(f"{directory}/{info.name}", intact.read(info.path))
        corrupt.files.sync_directory(directory)
        corrupt.files.sync_directory(store.directory)
        store.finish_repair(store.open_repaired(shard, directory, pinned.manifest))
        pinned.release()
        store.collect_garbage()
        self.counts["fetched"] += 1

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check_invariants(self) -> None:
        for number, (first, second) in self.replicas.items():
            ensure(first.group.dump_state() == second.group.dump_state(), "states differ", number)
        for slot, (owner, epoch) in self.owner.items():
            serving = [number for number in self.logs if self.accepts_read(number, slot)]
            ensure(len(serving) <= 1 and serving in ([], [owner]), "served", slot, serving, owner, epoch)

    def accepts_read(self, number: int, slot: int) -> bool:
        """Return whether a group accepts a read of the slot under any epoch."""
        group = self.replicas[number][0].group
        accepted = False
        for epoch in range(1, self.owner[slot][1] + 2):
            try:
                group.schema(9, slot, epoch)
                accepted = True
            except CallerError:
                continue
        return accepted

    def compare(self) -> None:
        """Compare the points and series of all served slots with the model. At most one replica may lack a shard."""
        for (database, partition), points in sorted(self.points.items()):
            slot = slot_of(database, partition)
            owner, epoch = self.owner[slot]
            read = 0
            for replica in self.replicas[owner]:
                try:
                    actual = self.read(replica, database, partition, slot, epoch)
                except CorruptData:
                    continue
                except CallerError as error:
                    gone = database in self.dropped_in[owner] or replica.group.is_dropped(database)
                    ensure(gone or (not self.serves(slot)), "not read", error.message)
                    continue
                read += 1
                ensure(actual == points, "points differ", database, partition, owner, actual, points)
            served = self.serves(slot) and not self.replicas[owner][0].group.is_dropped(database)
            ensure(read > 0 or not served, "lost", slot)
        for database, series in self.series.items():
            slot = slot_of(database, None)
            owner, epoch = self.owner[slot]
            group = self.replicas[owner][0].group
            if self.serves(slot) and not group.is_dropped(database):
                schema = group.schema(database, slot, epoch)
                actual = [] if schema is None else schema.tree.match(PathPattern.parse(f"{PATHS[database]}.*.*"))
                ensure({match.path for match in actual} == series, "series differ", actual, series)

    def read(self, replica: Replica, database: int, partition: int, slot: int, epoch: int) -> dict[int, int]:
        points: dict[int, int] = {}
        with replica.group.reader(database, partition, slot, epoch, 1_000) as reader:
            device = f"{PATHS[database]}.d"
            for times, values in reader.read(device, "s", DataType.INT64, INT64_MIN, INT64_MAX):
                points.update(zip(times.tolist(), values.tolist(), strict=True))
        return points

    def run(self, steps: int) -> None:
        operations: list[tuple[Callable[[], None], int]] = [
            (self.insert, 10),
            (self.repeat, 3),
            (self.create, 1),
            (self.delete, 1),
            (self.drive_deletes, 3),
            (self.expire, 1),
            (self.drop, 1),
            (self.step_move, 14),
            (self.begin_move, 1),
            (self.dissolve, 1),
            (self.maintain, 6),
        ]
        for index in range(steps):
            self.random.choices([operation for operation, _ in operations], [weight for _, weight in operations])[0]()
            self.check_invariants()
            if index % 10 == 9:
                self.compare()
        while self.moves:
            self.step_move()
        for database, meta_index in self.dropped.items():
            for number in self.logs:
                self.add(number, DropDatabaseEntry(meta_index), EntryHeader(NO_REQUEST, database))
                self.dropped_in[number].add(database)
                group = self.replicas[number][0].group
                stored = {key[0] for key in group.shards()} | set(group.database_ids())
                ensure(database not in stored, "dropped, and still here", number, database)
        self.check_invariants()
        self.compare()
        for _ in range(20):  # a power cut may interrupt a repair
            if any(replica.group.store.corrupt for replicas in self.replicas.values() for replica in replicas):
                self.repair()
        for first, second in self.replicas.values():
            ensure(not first.group.store.corrupt and not second.group.store.corrupt, "shards are missing")
            digest = first.group.digest()
            ensure(digest == second.group.digest(), "digests differ", first.number)
            for replica in (first, second):
                replica.open()
                ensure(replica.group.digest() == digest, "another digest after a restart", first.number)
        self.compare()
        self.counts["cuts"] += sum(replica.cuts for replicas in self.replicas.values() for replica in replicas)


def run(seed: int, steps: int = 150) -> Counter[str]:
    """Run the history of one seed and return its event counts. Raise ModelMismatch if an invariant fails."""
    history = History(seed)
    history.run(steps)
    return history.counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--histories", type=int, default=2_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=150)
    arguments = parser.parse_args()
    began, counts = clock.monotonic(), Counter[str]()
    failed: list[int] = []
    for seed in range(arguments.seed, arguments.seed + arguments.histories):
        try:
            counts += run(seed, arguments.steps)
        except Exception as error:  # report every failing seed
            failed.append(seed)
            print(f"seed {seed}: {type(error).__name__}: {str(error)[:300]}", file=sys.stderr)
    line = {
        "target": "handoff-model",
        "ok": not failed,
        "seed": arguments.seed,
        "histories": arguments.histories,
        "failed": failed[:20],
        "seconds": round(clock.monotonic() - began, 1),
    }
    print(json.dumps({**line, **counts}))
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
