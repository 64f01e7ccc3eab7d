"""Stored files, log entries and messages between nodes, byte for byte as `formats.txt` has them.

A node reads its own disks again after an upgrade, and talks to nodes of the release before. What is new gets a new line
there; a line that is there changes only with a version that the older program refuses by name.
"""

from __future__ import annotations

from ast import literal_eval
from collections import Counter
from pathlib import Path
from random import Random
from unittest.mock import patch

import msgspec
import numpy as np

from iotdb_cluster.cluster.config import NodeAddress
from iotdb_cluster.cluster.log import set_identifier
from iotdb_cluster.cluster.log.identity import open_identity
from iotdb_cluster.cluster.log.recovery import encode_accepted
from iotdb_cluster.cluster.membership.join import JoinRecord, read_join_record, write_join_record
from iotdb_cluster.cluster.replicas.meta_replica import MetaMachine
from iotdb_cluster.common.blocks import RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.compat.schema_digests import digest_input
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.change_tracking import ClaimChanges, ReleaseChanges, TrackedSource
from iotdb_cluster.data.checkpoints import Checkpoint, ImportBlob, SchemaBlob, load_newest, write_checkpoint
from iotdb_cluster.data.correction_entries import (
    BeginCorrection,
    CorrectionSource,
    ForgetCorrections,
    RestoreCorrection,
    StageRows,
    StepWritten,
)
from iotdb_cluster.data.entries import (
    AbortStatement,
    AlterSeries,
    BeginStatement,
    CreateSeriesEntry,
    DeleteInShard,
    DeleteIntent,
    DeleteRetire,
    DropDatabaseEntry,
    EnsureSeries,
    EntryHeader,
    Expire,
    IntentKind,
    ListPartition,
    OpenShard,
    RunStep,
    StageSteps,
    encode,
    encode_insert,
    encode_shards,
)
from iotdb_cluster.data.moves import DiscardImport, Dissolve, DropSlots, Fence, ImportPart, MoveReady, OwnSlots
from iotdb_cluster.data.receipt_entries import OpenReceipt, Receipt, SettleReceipts
from iotdb_cluster.data.state import MoveImport
from iotdb_cluster.meta import MetaState, command_codec, commands
from iotdb_cluster.query import requests as ask
from iotdb_cluster.query.aggregation.partials import of_points
from iotdb_cluster.query.codec import decode_request, decode_response, encode_request, encode_response
from iotdb_cluster.query.devices.series_reads import scan_parts, state_parts
from iotdb_cluster.raft import ConfState, RaftSnapshot
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.schema import PathPattern, SchemaTree, SeriesChange, SeriesSpec
from iotdb_cluster.storage.disk.manifest import ManifestState, manifest_bytes
from iotdb_cluster.storage.disk.move_stage import MoveStage, StagedShard
from iotdb_cluster.storage.statistics.states import States
from iotdb_cluster.storage.types import FileInfo
from iotdb_cluster.tables.layout import ALL_EXACT, BY_STATEMENT
from iotdb_cluster.tables.scans.fragments import Neighbors
from tests.support.meta_model import apply

FILES = RealFileSystem()
READ_DATA = commands.GroupedPrivilege.READ_DATA
COLUMN = ("s", "INT32", "RLE", "LZ4")
PINNED = {
    name: literal_eval(value)
    for name, _, value in (
        line.partition(" ") for line in Path(__file__).with_name("formats.txt").read_text().splitlines()
    )
}


def check(prefix: str, found: dict[str, bytes]) -> None:
    assert {f"{prefix}/{name}": data for name, data in found.items()} == {
        name: data for name, data in PINNED.items() if name.startswith(f"{prefix}/")
    }


def written(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


# --- files ------------------------------------------------------------------------------------------------------------


def test_identity(tmp_path: Path) -> None:
    log, data = f"{tmp_path}/log", f"{tmp_path}/data"
    identity = set_identifier(FILES, log, open_identity(FILES, log, [data], Random(1)), 7)
    check("identity", written(tmp_path))
    again = open_identity(FILES, log, [data], Random(2))
    assert (again.identifier, again.incarnation, again.start_number) == (7, identity.incarnation, 2)


def test_accepted_losses() -> None:
    check("accepted", {"two": encode_accepted([(3, 5), (9, 9)])})


def test_joined(tmp_path: Path) -> None:
    joined = JoinRecord(3, (1, 2), {1: NodeAddress("a", 1, 2, 3), 3: NodeAddress("c", 4, 5, 6)})
    write_join_record(FILES, str(tmp_path), joined)
    check("join", written(tmp_path))
    assert read_join_record(FILES, str(tmp_path)) == joined


def test_checkpoint_of_the_meta_group(tmp_path: Path) -> None:
    machine = MetaMachine(FILES, str(tmp_path), lambda: None)
    machine.write_checkpoint(RaftSnapshot(5, 2, ConfState((1, 2), (3,), (4,), (5,), True), b"state"))
    check("meta-checkpoint", written(tmp_path))


def test_state_of_the_meta_group() -> None:
    state = MetaState()
    apply(state, commands.CreateUser("alice", "hash"))
    user = state.dump()
    fields = {"every": 10, "boundary": 0, "start_offset": 20, "end_offset": 5, "skips": 1, "done": 60}
    texts = {"name": "c", "statement": "CREATE ...", "select": "SELECT ...", "user": "alice", "zone": "Z"}
    apply(state, commands.CreateContinuousQuery(**texts, **fields))
    continuous = state.dump()
    apply(state, commands.SetPathTtl("root.sg.**", 5))
    apply(state, commands.GrantGrouped("alice", False, [READ_DATA], ["root.**"], True))
    apply(state, commands.CreateTemplate("t", True, [COLUMN]))
    apply(state, commands.AssignTemplate("t", "root.sg.d", True))
    check("meta-state", {"user": user, "continuous": continuous, "paths": state.dump()})
    assert MetaState.load(state.dump()).dump() == state.dump()


def small_tree() -> SchemaTree:
    tree = SchemaTree("root.sg")
    tree.create_series(SeriesSpec.default("root.sg.d.s", DataType.INT32))
    return tree


def test_tree() -> None:
    check("tree", {"one": digest_input(small_tree())})
    assert SchemaTree.load(PINNED["tree/one"]).dump() == small_tree().dump()


def test_checkpoint_of_a_data_group(tmp_path: Path) -> None:
    tree = small_tree().snapshot()
    arriving = MoveImport(((0, 1, 2),), 11, 1, 4, None, {0: b"part"})
    state = {"position": [6, 1], "imports": [arriving.to_json(8)]}
    checkpoint = Checkpoint(6, 1, state, (SchemaBlob(1, 6, tree),), (ImportBlob(8, 4, arriving),), ())
    with patch.object(type(tree), "dump", digest_input):  # version 1: compressed bytes depend on the library
        write_checkpoint(FILES, str(tmp_path), checkpoint)
    check("data-checkpoint", written(tmp_path))
    found = load_newest(FILES, str(tmp_path))
    assert found is not None
    assert (found[0]["position"], found[1], found[2]) == ([6, 1], [PINNED["tree/one"]], [arriving.dump()])


def test_manifest_and_stage(tmp_path: Path) -> None:
    name = "000001.chunk"
    info = FileInfo(name, f"{tmp_path}/{name}", 5, 0x0B0E3C9D, (1, 2), (1, 3), (0, 0), 10, 20)
    manifest = manifest_bytes(ManifestState((1, 0), (1, 3), 2, {1: info}))
    check("manifest", {"one": manifest})
    stage = MoveStage(FILES, f"{tmp_path}/4")
    stage.begin([[0, 1, 2]])
    Path(stage.make_shard_directory("1.0.1"), name).write_bytes(b"chunk")
    shards = [StagedShard("1.0.1", manifest, 9)]
    (write_manifest,) = stage.prepare_finish(shards)
    write_manifest()
    stage.finish(shards)
    check("stage", written(tmp_path))


# --- entries ----------------------------------------------------------------------------------------------------------

DELETE = DeleteIntent(IntentKind.RANGE, (PathPattern.parse("root.sg.d*"), PathPattern.exact("root.sg.é")), -5, 5, -1, 0)
CORRECTION = CorrectionSource("ab", "SET t = 1", False, "UTC", 9)
BODIES: dict[str, EntryBody] = {
    "ensure": EnsureSeries("root.sg", (SeriesSpec.default("root.sg.d.s", DataType.TEXT),)),
    "create": CreateSeriesEntry(
        "root.sg", (SeriesSpec("root.sg.é", DataType.FLOAT, Encoding.RLE, alias="a", tags={"k": "v"}, attributes={}),)
    ),
    "alter": AlterSeries("root.sg.d.s", SeriesChange.rename("a", "b")),
    "upsert": AlterSeries("root.sg.d.s", SeriesChange.upsert("a", {"é": "v"})),
    "list": ListPartition(17),
    "open": OpenShard(3, 4),
    "delete": DELETE,
    "delete-unit": DeleteInShard(4, 3, DELETE, OpenShard(1, 2)),
    "retire": DeleteRetire(4),
    "own": OwnSlots(((0, 3_333, 1), (9_000, 9_999, 2)), 88),
    "own-of-a-move": OwnSlots(((7, 7, 3),), 95, 91),
    "drop": DropDatabaseEntry(90),
    "expire": Expire(-7),
    "fence": Fence(91, ((7, 7, 3),), 91),
    "import": ImportPart(91, ((7, 7, 3), (9, 12, 4)), 2**63 - 1, 2, 3, b"part"),
    "ready": MoveReady(91, 2**62),
    "drop-slots": DropSlots(((7, 7, 3),), 95),
    "discard": DiscardImport(91),
    "dissolve": Dissolve(99),
    "begin-statement": BeginStatement(),
    "stage-steps": StageSteps(7, ("eAEDAAAAAAE=",), commit=True),
    "abort-statement": AbortStatement(7),
    "run-step": RunStep(7, 2),
    "claim-changes": ClaimChanges(TrackedSource((5,), ("2",), 10, 1, "v")),
    "release-changes": ReleaseChanges((1, 2, 3), ((1, 10),), ((-5, 30),)),
    "begin-correction": BeginCorrection(7, CORRECTION),
    "stage-rows": StageRows(7, ("KLUv/Q==",), commit=True, remaining_from=-5),
    "step-written": StepWritten(7, 2),
    "forget-corrections": ForgetCorrections(),
    "restore-correction": RestoreCorrection(CORRECTION, None),
    "open-receipt": OpenReceipt(Receipt(2**62, 3, "ab", 7, 9, is_committed=True), replaces=5),
    "settle-receipts": SettleReceipts((2**62,), (5, 6)),
}


def test_inserts_of_a_data_group() -> None:
    header = EntryHeader(RequestId(1, 2, 9, 8), 2**40, 9_999, 5, 77, -12)
    shape = shape_of(("é", "b"), (DataType.INT32, DataType.TEXT))
    tablet = Tablet("root.sg.d", shape, np.array([5], ">i8"), [Column.of(kind, [None]) for kind in shape.types])
    plain = shape_of(("s",), (DataType.INT32,))
    rows = RowBlock("root.sg.d", plain, bytes(8) + b"\x01" + bytes(4))
    several = encode_shards([(header, [rows, tablet]), (header._replace(shard_key=3), [rows])])
    check("insert", {"one": encode_insert(header, [tablet, rows]), "units": several})


def test_entries_of_a_data_group() -> None:
    check(
        "entry",
        {name: encode(EntryHeader(NO_REQUEST, 2**40, 9_999, 5, 77, -12), body) for name, body in BODIES.items()},
    )


# --- requests of queries ----------------------------------------------------------------------------------------------

SERIES = ask.SeriesInfo("root.sg.d.s", "s", DataType.DOUBLE, "root.sg", 4)
TAGGED = ask.SeriesInfo(
    *("root.sg.d.é", "é", DataType.TEXT, "root.sg", 4),
    *(Encoding.RLE, Compressor.LZ4, "a", 2, -7, (("k", "v"), ("l", "w")), (("x", "y"),)),
)
BOTH = ask.Needs.SUM | ask.Needs.ENDS
REQUESTS: dict[str, ask.PointRequest] = {
    "scan": ask.OpenScan(scan_parts([SERIES, TAGGED]), ((-1, 9),), batch_rows=100, ascending=False),
    "aggregate": ask.Aggregate(state_parts([SERIES], [BOTH]), True, np.array([0, 10]), np.array([9, 19])),
    "latest": ask.Latest(state_parts([SERIES, TAGGED]), 3, 9, earliest=True),
}


def one_point(slot: int, time: int, kind: DataType, value: object) -> object:
    times = np.array([time])
    state = of_points(times, Column.of(kind, [value]), times, times, ask.Needs.ENDS)
    return {(kind, ask.Needs.ENDS): States(np.array([slot]), state)}


def test_operands_without_nan() -> None:
    fields = b"\xa7columns\x90\xa9partition\x90\xa4time\xa1t\xa3sql\xa0\xa8operands\x80"
    assert msgspec.msgpack.encode(Neighbors([], [], "t", "", {}, {})) == b"\x85" + fields
    encoded = msgspec.msgpack.encode(Neighbors([], [], "t", "", {}, {"a": "b"}))
    assert encoded == b"\x86" + fields + b"\xabwithout_nan\x81\xa1a\xa1b"


def test_flags_of_remainders() -> None:
    assert (BY_STATEMENT, ALL_EXACT) == (0x100000, 0x200000)


def test_point_requests() -> None:
    sent = {name: encode_request(request) for name, request in REQUESTS.items()}
    check("request", sent)
    assert {name: encode_request(decode_request(data)) for name, data in sent.items()} == sent


def test_response_with_counters() -> None:
    request, counters = REQUESTS["latest"], Counter[str]()
    sent = encode_response(request, one_point(0, 3, DataType.DOUBLE, 1.5), Counter(pages_read=2))
    check("response", {"latest": sent})
    assert encode_response(request, decode_response(request, sent, counters), counters) == sent


def test_response_of_a_cursor() -> None:
    batches = [RowBatch(np.array([3]), [Column.of(DataType.TEXT, [None])]), None]
    check("answer", {"pull": encode_response(ask.Pull((7, 8)), batches)})


# --- commands of the meta group ---------------------------------------------------------------------------------------


def test_commands() -> None:
    made: dict[str, commands.Command] = {
        "bootstrap": commands.Bootstrap(
            {"replication": 3}, [(1, "a", 1, 2, 3)], "hash", 1, commands.DATA_REPLICAS_FROM
        ),
        "grant": commands.GrantUserPrivileges("u", [commands.Privilege.LIST_USER], "root"),
        "set-ttl": commands.SetTtl("root.sg", 5),
        "end-window": commands.EndWindow("c", 5, 70),
        "set-path-ttl": commands.SetPathTtl("root.sg.**", None),
        "grant-later": commands.GrantGrouped("u", False, [READ_DATA], ["root.**"], True),
        "create-template": commands.CreateTemplate("t", True, [COLUMN]),
        "place-template": commands.AssignTemplate("t", "root.sg.d", True),
        "force": commands.ForceGroup(1, 2, [4, 5], True),
    }
    check("command", {name: command_codec.encode(command, NO_REQUEST) for name, command in made.items()})
