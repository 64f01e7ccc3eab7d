"""Draws the entries of a data group, most of which fit its state, and some of which are late or misrouted."""

from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.shard_keys import key_partition, shard_key
from iotdb_cluster.data import cleanup_entries as cleanups
from iotdb_cluster.data import correction_entries as corrections
from iotdb_cluster.data import entries, moves
from iotdb_cluster.data import receipt_entries as receipts
from iotdb_cluster.data.deletes import DeleteProgress, due_actions
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.schema import PathPattern, SeriesChange, SeriesSpec
from tests.data.random_blocks import DEVICES, draw_block
from tests.data.test_recorded_entries import DATABASE, EMPTY_EXPORT, MEASUREMENT, SLOT, step
from tests.meta.generated_logs import Choices, Draws

KEYS = 0, 1, shard_key(1, 1), 2


class RandomEntries(Draws):
    """The entries of one database, as bodies or as payloads. Each method that returns `Choices` is one subject."""

    def __init__(self, seed: str, group: DataGroup) -> None:
        super().__init__(seed)
        self.group = group
        self.progress = DeleteProgress()

    @property
    def schema(self) -> DatabaseState:
        return self.group.schemas()[DATABASE]

    def header(self, key: int = 0) -> entries.EntryHeader:
        listed = self.schema.directory.get(key_partition(key))
        versions = self.near(self.schema.epoch), key, self.near(listed.generation if listed else 0)
        request = RequestId(1, 1, self.group.applied + 1, max(1, self.group.applied - 6))
        senders = ({"request": other} for other in (request._replace(node=2), NO_REQUEST))
        fault = self.mostly({}, {"slot": SLOT + 1}, {"slot_epoch": 0}, {"slot_epoch": 2}, *senders)
        return entries.EntryHeader(request, DATABASE, SLOT, 1, *versions)._replace(**fault)

    def path(self) -> str:
        return f"{self.choice(DEVICES)}.{self.one('a', 'a', 'b', 'alias')}"

    def delete(self) -> entries.DeleteIntent:
        patterns = (PathPattern.parse(self.one(self.path(), self.choice(DEVICES), "root.db.s.*.a")),)
        if self.flag():
            return entries.DeleteIntent(entries.IntentKind.TIMESERIES, patterns, template=self.mostly(None, "t"))
        bounds = self.one(0, 10), self.one(9, 10, 20), self.one(0, 1), self.one(0, 1, 2)
        return entries.DeleteIntent(entries.IntentKind.RANGE, patterns, *bounds)

    def continue_delete(self) -> Any:
        action = self.known(due_actions(self.group, self.progress), None)
        if action is None:
            return self.mostly(self.delete(), entries.DeleteRetire(self.schema.last_intent + self.flag()))
        self.mostly(self.progress.finished, self.progress.postponed)(action)
        return entries.encode(self.header(action.header.shard_key), action.body)

    def series(self) -> Choices:
        def specs() -> tuple[SeriesSpec, ...]:
            paths = self.mostly(self.path(), "root.db..", DEVICES[0]), self.path()
            return tuple(SeriesSpec(path, *MEASUREMENT[1:4], self.one(None, "alias")) for path in paths)

        def sets() -> entries.EnsureSets:
            devices = self.some(DEVICES) + self.mostly((), ("root.db",), ("root.dbx",))
            measurement = self.one("a", "a", "alias"), *MEASUREMENT[1:]
            return entries.EnsureSets("root.db", (measurement,), ((self.mostly((0,), (), (1,)), devices),))

        return [
            (
                3,
                lambda: self.one(entries.EnsureSeries, entries.CreateSeriesEntry)(
                    self.mostly("root.db", "root.x"), specs()
                ),
            ),
            (2, sets),
            (1, lambda: entries.AlterSeries(self.path(), SeriesChange("upsert", tags={"unit": self.choice("xy")}))),
            (1, lambda: entries.SetAttributes("a", {"site": {self.choice(DEVICES): self.one(None, "x", "y")}})),
            (1.5, self.delete),
            (8, self.continue_delete),
        ]

    def list_or_open(self) -> bytes:
        key = self.choice(KEYS)
        if key in self.schema.directory and self.flag(0.7):
            opening = self.group.listed(DATABASE, key)[1]
            return entries.encode(self.header(key), replace(opening, cleanup=self.near(opening.cleanup)))
        layout = (2, 1, self.some((7, -7, 8))) if key == 1 else (1, 0, ())
        recovered = (self.near(self.schema.epoch), self.schema.last_intent + 1) if self.flag(0.2) else None
        body = entries.ListPartition(SLOT, *layout, recovered, exempt=bool(recovered) or self.flag(0.2))
        return entries.encode(self.header(key), body)

    def write(self) -> bytes:
        header, other = (self.header(self.known((key for _, key in self.group.shards()), 0)) for _ in range(2))
        blocks = [draw_block(self, "ab", (2, 6))[0] for _ in range(2)]
        if self.flag(0.35):
            change = corrections.RowChange(1, self.group.applied // 20, self.one(0, 1), self.flag())
            return entries.encode_row_change(header, change, blocks[:1])
        if header.shard_key == other.shard_key:
            return entries.encode_insert(header, blocks)
        return entries.encode_shards([(header, blocks[:1]), (other, blocks[1:])])

    def points(self) -> Choices:
        return [
            (8, self.list_or_open),
            (5, self.write),
            (0.7, lambda: entries.Expire(self.one(0, 1, 10))),
            (0.7, lambda: entries.ExpirePaths(r".*\.a", self.one(1, 10, 20), self.some(KEYS, 0.7))),
        ]

    def cleanup_step(self) -> Any:
        if self.schema.cleanup is None or self.flag(0.1):
            hashes = cleanups.hash_devices(self.some(DEVICES, 0.3))
            hashes.sort()
            return cleanups.BeginCleanup(
                self.near(self.schema.last_cleanup + 1), self.some((0, 1), 0.8), hashes.tobytes()
            )
        number = self.near(self.schema.last_cleanup)
        shards = tuple((key, self.near(SLOT), 1) for key in KEYS if self.schema.is_locked(key))
        return self.one(
            *[cleanups.MarkShards(number, shards, self.near(self.schema.epoch))] * 2,
            *[cleanups.CloseShards(number, shards, self.some(KEYS, 0.8))] * 2,
            cleanups.RemoveDevices(number, self.some(DEVICES, 0.8), self.flag()),
            cleanups.EndCleanup(number, tuple(key for key in KEYS if (DATABASE, key) not in self.group.shards())),
        )

    def cleanups(self) -> Choices:
        return [(20, self.cleanup_step)]

    def source(self) -> corrections.CorrectionSource:
        return corrections.CorrectionSource(self.choice("kklm"), "", False, "Z", self.group.applied)

    def statement_step(self) -> Any:
        queue = self.group.statements(DATABASE)
        if not queue:
            return entries.BeginStatement()
        statement = self.mostly(queue[0], queue[-1])
        number, correction = self.near(statement.number), self.group.correction(DATABASE, statement.number)
        if correction and correction.steps and self.flag(0.7):
            return corrections.StepWritten(number, self.near(correction.written))
        if correction or self.flag(0.05):
            rows = corrections.StageRows(number, self.some("xy"), self.flag(0.8), self.one(None, 5, 7, 9))
            return self.one(rows, rows, entries.AbortStatement(number))
        if statement.is_committed or self.flag(0.1):
            return entries.RunStep(number, self.near(len(statement.steps)))
        if not statement.steps and self.flag():
            return corrections.BeginCorrection(number, self.source())
        devices = {device: {"site": self.choices([None, "x", "y"], k=2)} for device in self.some(DEVICES, 0.7)}
        delete = replace(self.delete(), template=None).to_json()
        steps = self.some([step({"measurement": "a", "devices": devices}), self.mostly(step(delete), "damaged")])
        return entries.StageSteps(number, steps, self.flag(0.6))

    def statements(self) -> Choices:
        def receipt() -> receipts.Receipt:
            batch = self.one(UNSET, UNSET, receipts.BatchProgress(self.choice("kl"), 1, 0))
            number = self.known(self.schema.statements, 1)
            return receipts.Receipt(self.randint(1, 5), 1, self.choice("kkl"), number, 0, batch=batch)

        return [
            (30, self.statement_step),
            (3, entries.BeginStatement),
            (1, lambda: entries.AbortStatement(self.known(self.schema.statements, 1))),
            (1, corrections.ForgetCorrections),
            (0.5, lambda: corrections.RestoreCorrection(self.source(), self.one(None, 5))),
            (7, lambda: receipts.OpenReceipt(receipt(), self.one(0, 0, self.randint(1, 5)))),
            (1, lambda: receipts.FindReceipts(self.choice("kl"))),
            (2, lambda: receipts.SettleReceipts(self.some(range(6)), self.some(range(6), 0.2))),
        ]

    def move_step(self) -> Any:
        group, meta_index = self.group, self.near(self.group.applied // 10)
        chosen = range(first := self.randrange(3) + group.applied // 30, first + self.one(1, 2))
        slots = moves.runs_of((slot, max(1, group.logged_epoch(slot) + self.one(0, 1, 1, 1, 2))) for slot in chosen)
        move = self.randint(1, 2)
        imported = group.imports().get(move)
        arriving = self.mostly(imported.slots, slots) if imported else slots
        part = self.one(0, 1)
        data = (EMPTY_EXPORT[:9], EMPTY_EXPORT[9:])[part]
        return self.one(
            *[moves.ImportPart(move, arriving, self.near(7), part, self.mostly(2, 2, 3), data)] * 4,
            *[moves.MoveReady(move, 5), moves.OwnSlots(arriving, meta_index, self.mostly(move, 0))] * 2,
            *[moves.Fence(move, slots, meta_index), moves.DropSlots(group.fenced(move) or slots, meta_index)] * 2,
            moves.OwnSlots(self.one(slots, tuple(run._replace(epoch=run.epoch + 1) for run in slots)), meta_index),
            self.one(moves.DiscardImport(move), moves.Dissolve(1)),
        )

    def moves(self) -> Choices:
        return [(1, self.move_step)]
