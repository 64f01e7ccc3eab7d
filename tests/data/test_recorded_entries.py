"""Every kind of data entry against `entries.txt`: its stored bytes, its outcome, and the state that it leaves.

Nodes of two releases apply the same log, so a line of that file never changes. For a new kind or field, append an entry
to `LOG`, and run `python -m tests.data.test_recorded_entries`, which appends its line.
"""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from iotdb_cluster.common.blocks import Block, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.shard_keys import shard_key
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.data import change_tracking as views
from iotdb_cluster.data import cleanup_entries as cleanups
from iotdb_cluster.data import correction_entries as corrections
from iotdb_cluster.data import entries, moves
from iotdb_cluster.data import link_tracking as links
from iotdb_cluster.data import receipt_entries as receipts
from iotdb_cluster.data import undo_entries as undo
from iotdb_cluster.data.bodies import BODY_TYPES, EntryKind
from iotdb_cluster.data.entries import EntryHeader
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.schema import PathPattern, SeriesChange, SeriesSpec
from tests.simulator.disk import SimulatedDisk

RECORDED = Path(__file__).with_name("entries.txt")
DATABASE, VIEW, DROPPED, UNKNOWN = 5, 6, 7, 8
SLOT = 40
SECOND_BUCKET = shard_key(1, 1)


def rows(time: int) -> list[Block]:
    column = Column(DataType.INT64, np.array([1, 0], ">i8"), np.array([True, False]))
    return [Tablet("root.db.d1", shape_of(("a",), (DataType.INT64,)), np.array([time, time + 1], ">i8"), [column])]


def series(path: str, alias: str | None = None) -> SeriesSpec:
    return SeriesSpec(f"root.db.{path}", DataType.INT64, Encoding.RLE, Compressor.SNAPPY, alias)


def step(value: object) -> str:
    """Encode a statement step without compression, whose output depends on the library's version."""
    return base64.b64encode(zlib.compress(json.dumps(value).encode(), 0)).decode()


def entry(content: Any, **header: int) -> tuple[Any, dict[str, int]]:
    """Return an item of `LOG`: a body or a function that encodes a binary entry, and its unusual header fields."""
    return content, header


CLAIM = views.ClaimChanges(views.TrackedSource((DATABASE,), ("site",), 10, 0, "v"))
LINKED = (links.TrackedTable(1, (DATABASE,), "v", True), links.TrackedTable(2, (DATABASE,), "v", True, 50))
LINK_CLAIM = links.ClaimLinkChanges(9, LINKED, 10, 4)
MEASUREMENT = ("a", DataType.INT64, Encoding.RLE, Compressor.SNAPPY, ())
RANGE = entries.DeleteIntent(entries.IntentKind.RANGE, (PathPattern.exact("root.db.d1.a"),), 300, 310, 0, 0)
SERIES = entries.DeleteIntent(entries.IntentKind.TIMESERIES, (PathPattern.exact("root.db.d2.a"),))
UNDOABLE = msgspec.structs.replace(RANGE, undo=30)
LAST_INTENT = 9
LOADED = 99
WATCHED = corrections.RowChange(1, 1, 0, False, 32, is_watched=True)
REMOVAL = corrections.REVERSION._replace(deletes_last=True)
ATTRIBUTES = {"root.db.d1": {"site": [None, "x"]}, "root.db.d4": {"model": ["m", None]}}
SOURCE = corrections.CorrectionSource("key", "SET a = 1", False, "UTC", 1_000)
EMPTY_EXPORT = pack({"units": [], "storage_groups": [], "dropped": [], "requests": []})
LOG = [
    entry(moves.Dissolve(0)),
    entry(moves.OwnSlots(((SLOT, SLOT + 9, 1),), 3)),
    entry(entries.DropDatabaseEntry(4), database_id=DROPPED),
    entry(CLAIM, database_id=VIEW),
    entry(LINK_CLAIM),
    entry(entries.CreateSeriesEntry("root.db", (series("d1.a", "first"), series("d1.a")))),
    entry(entries.EnsureSeries("root.db", (series("d1.first"), series("d2.a"), series("d1..")))),
    entry(entries.EnsureSets("root.db", (MEASUREMENT,), (((0,), ("root.db.d1", "root.db.d3", "root.db.d4")),))),
    entry(entries.AlterSeries("root.db.d1.a", SeriesChange("upsert", tags={"unit": "K"}))),
    entry(entries.SetAttributes("a", {"site": {"root.db.d2": "y"}, "model": {"root.db.d4": "m"}})),
    entry(entries.ListPartition(SLOT)),
    entry(entries.ListPartition(SLOT, 2, 1, (7, -7), exempt=True), shard_key=1),
    entry(entries.ListPartition(SLOT), shard_key=SECOND_BUCKET),
    entry(entries.OpenShard(0, 0)),
    entry(entries.OpenShard(0, 0, (2, 1)), shard_key=SECOND_BUCKET),
    entry(lambda header: entries.encode_insert(header, rows(20))),
    entry(lambda header: entries.encode_shards([(header, rows(100)), (header, rows(200))])),
    entry(RANGE),
    entry(entries.DeleteInShard(1, 0, RANGE, entries.OpenShard(0, 0))),
    entry(entries.DeleteRetire(1)),
    entry(SERIES),
    entry(entries.EnsureSeries("root.db", (series("d2.a"),))),
    entry(entries.DeleteRetire(2, "", "root.db.d3")),
    entry(entries.DeleteRetire(2, "root.db.d3")),
    entry(entries.BeginStatement()),
    entry(receipts.OpenReceipt(receipts.Receipt(11, 1, "key", 3, 1_000))),
    entry(entries.StageSteps(3, (step({"measurement": "a", "devices": ATTRIBUTES}),))),
    entry(entries.StageSteps(3, commit=True)),
    entry(entries.RunStep(3, 1)),
    entry(entries.BeginStatement()),
    entry(receipts.OpenReceipt(receipts.Receipt(12, 1, "key", 4, 2_000, batch=receipts.BatchProgress("b", 1, 2_000)))),
    entry(corrections.BeginCorrection(4, SOURCE)),
    entry(corrections.StageRows(4, ("rows",), True, 600)),
    entry(lambda header: entries.encode_row_change(header, corrections.RowChange(1, 4, 0, False), rows(400))),
    entry(lambda header: entries.encode_row_change(header, corrections.RowChange(1, 4, 1, True), rows(500))),
    entry(corrections.StepWritten(4, 0)),
    entry(entries.AbortStatement(4)),
    entry(corrections.ForgetCorrections()),
    entry(corrections.RestoreCorrection(SOURCE, 600)),
    entry(receipts.FindReceipts("b")),
    entry(receipts.SettleReceipts((11,), (12,))),
    entry(entries.Expire(150, (links.SparedRows(9, 1, 0),))),
    entry(entries.Expire(5), database_id=VIEW),
    entry(entries.ExpirePaths(r"root\.db\.d1\..*", 150, (0,))),
    entry(CLAIM, database_id=VIEW),
    entry(views.ReleaseChanges((1, 1, 45), ((0, 150),), ((700, 710),)), database_id=VIEW),
    entry(LINK_CLAIM),
    entry(links.ReleaseLinkChanges(9, (1, 1, 47), ((1, links.TableChanges(changed=((0, 150),))),))),
    entry(links.ForgetLinkTrackers(((9, 2),))),
    entry(cleanups.BeginCleanup(1, (1,), cleanups.hash_devices(["root.db.d3"]).tobytes())),
    entry(cleanups.MarkShards(1, ((SECOND_BUCKET, SLOT, 1),), 6)),
    entry(cleanups.CloseShards(1, ((SECOND_BUCKET, SLOT, 1),), (SECOND_BUCKET,))),
    entry(cleanups.RemoveDevices(1, ("root.db.d3",), True)),
    entry(cleanups.EndCleanup(1, (1, SECOND_BUCKET))),
    entry(entries.ListPartition(SLOT)),
    entry(entries.ListPartition(SLOT, recovered=(7, 8)), shard_key=2, generation=1),
    entry(moves.Fence(20, ((SLOT + 9, SLOT + 9, 2),), 20)),
    entry(moves.DropSlots(((SLOT + 9, SLOT + 9, 2),), 21)),
    entry(moves.ImportPart(22, ((60, 61, 2),), 77, 0, 2, b"half")),
    entry(moves.MoveReady(22, 5)),
    entry(moves.DiscardImport(22)),
    entry(moves.ImportPart(23, ((60, 61, 2),), 78, 0, 1, EMPTY_EXPORT)),
    entry(moves.MoveReady(23, 5)),
    entry(LINK_CLAIM),
    entry(moves.OwnSlots(((60, 61, 2),), 24, 23)),
    entry(moves.Dissolve(25)),
    entry(entries.InstallShard(entries.OpenShard(0, 0), 77, entries.InstalledCounts(4, 2, 2, 1)), database_id=VIEW),
    entry(UNDOABLE),
    entry(entries.DeleteInShard(LAST_INTENT, 0, UNDOABLE, entries.OpenShard(0, 0))),
    entry(entries.DeleteRetire(LAST_INTENT)),
    entry(lambda header: entries.encode_row_change(header, corrections.REVERSION, rows(400))),
    entry(undo.ListUndoSteps(30)),
    entry(undo.ForgetUndoSteps((30,))),
    entry(undo.ListUndoSteps(30)),
    entry(undo.SealDatabase(("a",))),
    entry(lambda header: entries.encode_insert(header, rows(600))),
    entry(entries.EnsureSeries("root.db", (series("d1.a"),)), database_id=LOADED),
    entry(entries.OpenShard(0, 0), database_id=LOADED),
    entry(lambda header: entries.encode_insert(header, rows(600), 31), database_id=LOADED),
    entry(lambda header: entries.encode_row_change(header, WATCHED, rows(600)), database_id=LOADED),
    entry(lambda header: entries.encode_insert(header, rows(600)), database_id=LOADED),
    entry(lambda header: entries.encode_insert(header, rows(600), entries.RESTORED), database_id=LOADED),
    entry(lambda header: entries.encode_row_change(header, REMOVAL, rows(600)), database_id=LOADED),
    entry(entries.SetAttributes("a", {"site": {"root.db.d1": "north"}}, 31), database_id=LOADED),
    entry(undo.ListWatches(32, ((SLOT, 1),)), database_id=LOADED),
    entry(undo.RetractNotes(32, ((SLOT, 1),)), database_id=LOADED),
    entry(undo.ForgetWatches((31, 32))),
]


def encoded(content: Any, header: EntryHeader) -> bytes:
    return bytes(content(header)) if callable(content) else entries.encode(header, content)


def refusal(error: CallerError) -> str:
    return f"{type(error).__name__} {int(error.code)}"


def validated(group: DataGroup, payload: bytes) -> str:
    try:
        group.validate(payload)
    except CallerError as error:
        return refusal(error)
    return "valid"


def applied(group: DataGroup, payload: bytes) -> str:
    result = group.apply(group.applied + 1, 1, payload)
    return refusal(result.error) if result.error else json.dumps(result.value, sort_keys=True, separators=(",", ":"))


def state_of(group: DataGroup) -> list[Any]:
    """Return a group's state, with the number of series in place of the compressed schemas."""
    return [unpack(group.dump_state())[0], group.series_count(), sorted(group.last_deletions.items()), group.last_drop]


def replayed_lines() -> Iterator[str]:
    """Yield a line for each entry: its kind, bytes and outcome, and a digest of its other effects.

    The digest covers the state, a second delivery, and copies with a wrong header, which another group applies.
    """
    group = DataGroup.open(1, SimulatedDisk(), "/group")
    other = DataGroup.open(1, SimulatedDisk(), "/group")
    for sequence, (content, fields) in enumerate(LOG, 1):
        header = EntryHeader(RequestId(1, 1, sequence, 1), DATABASE, SLOT, 1)._replace(**fields)  # type: ignore[arg-type]
        payload = encoded(content, header)
        wrong_headers = (
            header._replace(request=RequestId(2, 1, sequence, 1), slot_epoch=2),
            header._replace(request=RequestId(3, 1, sequence, 1), slot=SLOT + 1),
            header._replace(request=RequestId(4, 1, sequence, 1), database_id=DROPPED),
            header._replace(request=RequestId(5, 1, sequence, 1), database_id=UNKNOWN),
            header._replace(request=NO_REQUEST),
        )
        copies = [payload[:-1], payload, *(encoded(content, wrong) for wrong in wrong_headers)]
        effects = [validated(group, copy) for copy in copies]
        outcome = applied(group, payload)
        effects += [applied(group, payload), *(validated(group, copy) for copy in copies)]
        effects += [applied(other, copy) for copy in copies]
        digest = hashlib.sha256(pack([effects, state_of(group), state_of(other)])).hexdigest()[:12]
        head, body = payload[: entries.HEADER_BYTES], payload[entries.HEADER_BYTES :]
        yield f"{EntryKind(payload[1]).name} {head.hex()} {body!r} -> {outcome} {digest}"


def test_entries_have_their_recorded_bytes_and_outcomes() -> None:
    assert list(replayed_lines()) == RECORDED.read_text("utf-8").splitlines()


def test_every_kind_of_entry_is_recorded() -> None:
    assert {line.split()[0] for line in RECORDED.read_text("utf-8").splitlines()} == set(EntryKind.__members__)


def test_recorded_outcomes_have_their_declared_types() -> None:
    checked = set()
    for line in RECORDED.read_text("utf-8").splitlines():
        kind = EntryKind[line.split()[0]]
        text = line.rpartition(" -> ")[2].rpartition(" ")[0]
        if kind in BODY_TYPES and not text[0].isupper():  # a refusal begins with the name of its class
            outcome = BODY_TYPES[kind].read_outcome(json.loads(text))
            assert json.loads(msgspec.json.encode("done" if outcome is None else outcome)) == json.loads(text)
            checked.add(kind)
    assert checked == set(BODY_TYPES)


if __name__ == "__main__":
    recorded = RECORDED.read_text("utf-8").splitlines()
    RECORDED.write_text("\n".join([*recorded, *list(replayed_lines())[len(recorded) :], ""]), "utf-8")
