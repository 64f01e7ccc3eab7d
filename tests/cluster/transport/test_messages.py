"""Peer messages stay compatible with earlier releases, because releases are mixed during an upgrade.

The tables below hold each message as it was first encoded, and must not change.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from msgspec import Raw

from iotdb_cluster.cluster.config import NodeAddress
from iotdb_cluster.cluster.transport import (
    PeerMethod,
    ReadSchema,
    SchemaResponse,
    encode_body,
    failure_of,
    schema_messages,
)
from iotdb_cluster.cluster.transport import load_messages as loads
from iotdb_cluster.cluster.transport import messages as m
from iotdb_cluster.cluster.transport import receipt_messages as receipts
from iotdb_cluster.cluster.transport import refresh_messages as refreshes
from iotdb_cluster.cluster.transport import tracker_messages as trackers
from iotdb_cluster.cluster.transport.failures import error_response, unwrap_response
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, CorruptData, Moved, NotLeader, OutcomeUnknown, StaleSchema, Status
from iotdb_cluster.common.nodetool import ConnectedClient, NodeClients, RefusedClient
from iotdb_cluster.common.packing import join, pack, unpack
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.common.postgres.queries import BackendActivity
from iotdb_cluster.data.change_tracking import ChangeTracker, TrackedSource
from iotdb_cluster.data.link_tracking import TableChanges, TrackedTable
from iotdb_cluster.data.outcomes import NotReady, Retiring, StaleRequest
from iotdb_cluster.data.receipt_entries import BatchProgress
from iotdb_cluster.data.schema_outcomes import SetLookup, SetSchema
from iotdb_cluster.query.metadata.schema_reads import FindSeries
from iotdb_cluster.rpc.published_messages import RejectedTopic, RuleCounts
from iotdb_cluster.rpc.rejected_writes import RejectedKind
from iotdb_cluster.storage import ShardId

METHODS = {
    method.name: method
    for module in (m, schema_messages, refreshes, receipts, trackers, loads)
    for method in vars(module).values()
    if isinstance(method, PeerMethod)
}
DIGEST = "2de65720d4aa706aa38daa2f1d060b156f3c6854e88cf2266b72743b897a35ba"
SETTINGS = {
    "admin_name": "root",
    "cluster_name": "default",
    "default_replica_num": 3,
    "hash_salt": 2333,
    "partition_interval": 604800,
    "seed_nodes": ["node1:9003", "node2:9003"],
    "slot_strategy": "hash",
    "timestamp_precision": "ms",
}
TRANSFER = {"group": 2, "generation": 1, "replica": 100006, "leader_term": 7, "transfer": 7323706102237549777}
ADMITTED = {"node": 2, "founders": [1], "nodes": [[1, "a", 9003, 40010, 55560], [2, "b", 9003, 40010, 55560]]}
LEAVING = nodetool.Removal(3, "c:9003:40010:55560", True, change=40, lost=2, dropped=["root.sg"])
CHANGE = {"leader": 3, "nodes": [[1, "a:9003:40010:55560", "normal", False]], "change": None, "slots": {"1": 10000}}
REQUEST = [b'\1\0\0\0\13["Last",[],5]']  # `query.codec` writes it
READ_POINTS = m.ReadPoints(
    group=1,
    consistency="mid",
    database_id=7,
    schema_epoch=3,
    shards=[(-1, 7396, 1), (2, 7376, 2)],
    interval=1000,
    buffers=REQUEST,
)
# Each row has the method name, the released JSON (or raw bytes), and the equivalent typed message.
REQUESTS: list[tuple[str, str | bytes, Any]] = [
    ("propose", b"\x00\x00\x00\x03entry", b"\0\0\0\3entry"),
    ("read tracker", '{"group":3,"view":7}', refreshes.ReadTracker(3, 7)),
    ("check trackers", '{"group":3,"claims":{"7":[1,2,3]}}', refreshes.CheckTrackers(3, {7: (1, 2, 3)})),
    (
        "read link trackers",
        '{"group":3,"link":9,"tables":[{"table":7,"databases":[5],"version":"v","is_buffered":true}]}',
        trackers.ReadLinkTrackers(3, 9, (TrackedTable(7, (5,), "v", True),)),
    ),
    ("read link buffer", '{"group":3,"link":9,"after":4,"keep_ms":2.5}', trackers.ReadBuffer(3, 9, 4, 2.5)),
    ("await link buffer", '{"group":3,"link":9,"after":4,"wait_ms":2.5}', trackers.AwaitBuffer(3, 9, 4, 2.5)),
    ("await refresh", '{"database":"plant","table":7,"ticket":[1,2,3]}', refreshes.AwaitRefresh("plant", 7, (1, 2, 3))),
    ("rollup status", "null", None),
    ("purge columns", '{"group":3,"database":"plant","table":7}', m.PurgeColumns(3, "plant", 7)),
    ("announce widening", '{"database":"plant","table":"m","column":"n","type":4}', m.Widening("plant", "m", "n", 4)),
    ("trace results", '{"tokens":[5,6],"age_ms":1.5}', receipts.TraceResults([5, 6], 1.5)),
    ("trace batches", '{"key":"ab","age_ms":1.5}', receipts.TraceBatches("ab", 1.5)),
    ("insert compared", b"entry", b"entry"),
    (
        "compare load",
        '{"group":3,"database_id":7,"shards":[[9,4,1]],"finds_changes":true}',
        loads.CompareLoad(3, 7, [(9, 4, 1)], True, buffers=[b"blocks"]),
    ),
    ("insert guarded", b"entry", b"entry"),
    ("fill cells", b"entry", b"entry"),
    ("change unchanged", b"entry", b"entry"),
    ("change unchanged together", b"entries", b"entries"),
    ("shard survey", '{"group":3,"storage_group":7}', m.DatabaseRequest(3, 7)),
    ("shard devices", '{"group":3,"storage_group":7,"shard":9}', m.ShardRequest(3, 7, 9)),
    ("digest page", '{"group":3,"storage_group":7,"shard":9,"after":"d"}', m.ReadDigestPage(3, 7, 9, "d")),
    ("deletions", '{"group":3}', m.GroupRequest(3)),
    ("empty shards", '{"group":3,"storage_group":7,"shards":[[9,5,1]]}', m.ShardsRequest(3, 7, [(9, 5, 1)])),
    ("live hashes", '{"group":3,"storage_group":7,"shards":[[9,5,1]]}', m.ShardsRequest(3, 7, [(9, 5, 1)])),
    (
        "live devices",
        '{"group":3,"storage_group":7,"shards":[],"consistency":"mid","low":1,"high":2,"prefixes":["p"],'
        '"after":"d","enough":null}',
        m.FindLiveDevices(3, 7, [], "mid", 1, 2, ("p",), "d", None),
    ),
    (
        "propose together",
        b"\x00\x00\x00\x03\x01\x00\x00\x00\x04null\x00\x00\x00\x02e1\x00\x00\x00\x02e2",
        b"\0\0\0\3" + pack(None, [b"e1", b"e2"]),
    ),
    (
        "look up sets",
        '{"epoch":1,"group":3,"requests":[[["s1","é"],["root.a.d"]]],"slot":7396,"storage_group":7}',
        m.LookUpSets(3, 7, 7396, 1, [(["s1", "é"], ["root.a.d"])]),
    ),
    (
        "read schema",
        '{"consistency":"weak","databases":[[7,"root.a",7396,1]],"group":3,'
        '"read":{"type":"FindSeries","patterns":["root.a.*"],"limit":5}}',
        ReadSchema(3, "weak", [(7, "root.a", 7396, 1)], FindSeries(("root.a.*",), 5)),
    ),
    (
        "retired",
        '{"epoch":1,"group":3,"intent":4,"slot":7396,"storage_group":7}',
        m.AwaitDelete(3, 7, 7396, 1, 4),
    ),
    (
        "points",
        '{"consistency":"mid","group":1,"interval":1000,"schema_epoch":3,"storage_group":7,"units":[[-1,7396,'
        "1],[2,7376,2]]}",
        READ_POINTS,
    ),
    (
        "scan open",
        '{"consistency":"mid","group":1,"interval":1000,"schema_epoch":3,"storage_group":7,"units":[[-1,7396,'
        "1],[2,7376,2]]}",
        READ_POINTS,
    ),
    (
        "scan start",
        '{"consistency":"mid","group":1,"interval":1000,"schema_epoch":3,"storage_group":7,"units":[[-1,7396,'
        "1],[2,7376,2]]}",
        READ_POINTS,
    ),
    ("read index", '{"group":1}', m.GroupRequest(1)),
    ("scan pull", '{"cursor":5}', m.CursorId(5)),
    ("scan close", '{"cursors":[5,6]}', m.CursorIds([5, 6])),
    (
        "copy piece",
        '{"copy":39,"file":"000001.chunk","length":1134,"offset":4096,"place":1,"urgent":false}',
        m.FileRangeRequest(39, 1, "000001.chunk", 4096, 1134, False),
    ),
    ("copy end", '{"copy":39,"damaged":[]}', m.EndOfCopy(39, ())),
    ("copy end", '{"copy":39,"damaged":[1,"000001.chunk"]}', m.EndOfCopy(39, (1, "000001.chunk"))),
    ("mirror open", '{"group":5,"index":29,"unit":[8,-1]}', m.ShardCopyRequest(5, (8, -1), 29)),
    ("damaged units", '{"group":5}', m.GroupRequest(5)),
    (
        "move open",
        '{"final":false,"group":1,"move":20,"slots":[[2500,3333,2]],"slower":1}',
        m.OpenMove(1, 20, [(2500, 3333, 2)], False, 1),
    ),
    ("move fence", '{"group":1,"move":20,"slots":[[2500,3333,2]]}', m.FenceRequest(1, 20, [(2500, 3333, 2)])),
    ("move export", '{"group":1,"move":20,"part":0}', m.ExportRequest(1, 20, 0)),
    (
        "move fetch",
        '{"group":4,"round":[20,1,3,1,2,true,0],"slots":[[2500,3333,2]]}',
        m.FetchMove(4, [(2500, 3333, 2)], m.FetchRound(20, 1, 3, 1, 2, True)),
    ),
    ("move whole", '{"group":4,"index":57,"move":20}', m.StagedMove(4, 20, 57)),
    ("moves", "null", None),
    ("backup open", '{"group":4}', m.OpenBackup(4)),
    ("backup open", '{"group":4,"coordinator":1,"in_sections":true}', m.OpenBackup(4, 1, in_sections=True)),
    ("backup open", '{"group":4,"allows_follower":true}', m.OpenBackup(4, allows_follower=True)),
    ("backup scheduled", '{"revision":7,"began_ms":9}', m.RunSchedule(7, 9)),
    ("backup section", '{"copy":2,"index":1}', m.SectionRequest(2, 1)),
    ("backup without overwrites", '{"copy":2,"indexes":[1,3]}', m.SectionsRequest(2, [1, 3])),
    (
        "backup store",
        '{"location":"/r","lock":"l","generation":1,"source":2,"crc32c":7,"candidates":["a"],'
        '"piece":{"copy":3,"place":0,"file":"f","offset":0,"length":9,"urgent":true}}',
        m.StoreObject("/r", "l", 1, 2, m.FileRangeRequest(3, 0, "f", 0, 9, True), 7, ["a"]),
    ),
    ("restore checksums", '{"group":4,"database_id":9,"partitions":[1,2]}', m.ChecksumRequest(4, 9, (1, 2))),
    (
        "snapshot offer",
        '{"files":[["units/8.1.1/manifest",236,2026382080]],"generation":1,"group":2,"index":65,'
        '"leader_term":7,"replica":100006,"term":7,"transfer":7323706102237549777}',
        m.SnapshotOffer(**TRANSFER, index=65, term=7, files=[("units/8.1.1/manifest", 236, 2026382080)]),
    ),
    (
        "snapshot piece",
        '{"crc":586543866,"file":3,"generation":1,"group":2,"index":65,"leader_term":7,"offset":0,'
        '"replica":100006,"term":7,"transfer":7323706102237549777}',
        m.SnapshotPiece(**TRANSFER, index=65, term=7, file=3, offset=0, crc=586543866, buffers=[b"bytes"]),
    ),
    (
        "snapshot finish",
        '{"generation":1,"group":2,"index":65,"leader_term":7,"replica":100006,"term":7,'
        '"transfer":7323706102237549777}',
        m.SnapshotCall(**TRANSFER, index=65, term=7),
    ),
    (
        "marks",
        '{"applied":[0,3],"free_bytes":1152921504606846976,"node":3,"wall_ms":1700000000008,"water":{"3":[5,9]}}',
        m.GossipUpdate(1700000000008, 1 << 60, 3, {"3": (5, 9)}, [0, 3]),
    ),
    ("marks", '{"free_bytes":6,"node":3,"wall_ms":5,"water":{}}', m.GossipUpdate(5, 6, 3, {})),  # still older programs
    ("state", "null", None),
    ("snapshots", "null", None),
    ("activity", "null", None),
    ("statements", "null", None),
    ("connections", '{"user":"u"}', m.ConnectionsRequest("u")),
    ("tablet senders", "7", 7),
    ("partition sizes", '{"database_ids":[7]}', m.PartitionSizesRequest([7])),
    ("clients", '{"containing":"a"}', m.ClientsRequest("a")),
    ("load", "null", None),
    ("hottest", "null", None),
    ("clock", "null", None),
    ("cluster_time", "null", None),
    ("checkup", "null", None),
    ("kill query", '{"id":1000000000036}', m.KillQueryRequest(1000000000036)),
    ("list backends", '{"user":"u"}', m.ListBackends("u")),
    ("signal backend", '{"pid":7,"secret":0,"user":"u","terminates":true}', m.SignalBackend(7, 0, "u", True)),
    ("kill query", '{"id":null}', m.KillQueryRequest(None)),
    ("digest", '{"group":1,"index":23}', m.AppliedIndexRequest(1, 23)),
    ("content", '{"group":1}', m.GroupRequest(1)),
    ("flush", '{"storage_groups":[7,8]}', m.FlushRequest([7, 8])),
    ("flush", '{"storage_groups":null}', m.FlushRequest(None)),
    ("merge", '{"full":true}', m.CompactionRequest(True)),
    ("erasure status", "null", None),
    ("clear cache", "null", None),
    ("tracing", '{"on":true}', m.TracingRequest(True)),
    ("schema snapshot", "null", None),
    (
        "configuration",
        '{"auto_create_schema":true,"infer_floating":"DOUBLE","query_timeout_ms":60000}',
        {"query_timeout_ms": 60000, "auto_create_schema": True, "infer_floating": "DOUBLE"},
    ),
    ("meta applied", '{"index":11}', m.MetaIndex(11)),
    ("tale", "null", None),
    (
        "join",
        '{"accept_loss":true,"address":["node4",9003,40010,55560],"incarnation":7723005239557276929,'
        '"level":1,"replaces":2,"settings":{"admin_name":"root","cluster_name":"default",'
        '"default_replica_num":3,"hash_salt":2333,"partition_interval":604800,"seed_nodes":["node1:9003",'
        '"node2:9003"],"slot_strategy":"hash","timestamp_precision":"ms"},"start":1}',
        m.JoinRequest(NodeAddress("node4", 9003, 40010, 55560), 7723005239557276929, 1, 1, SETTINGS, 2, True),
    ),
    ("leave", '{"accept_loss":true,"target":"node3:9003"}', m.LeaveRequest("node3:9003", True)),
    ("change", "null", None),
    ("is member", '{"node":3}', m.IsMember(3)),
    ("is member", '{"current":true,"node":0}', m.IsMember(0, True)),
    (
        "whereabouts",
        '{"nodes":[[2,102,5,"b",9003,40010,55560]]}',
        m.AnnouncedAddresses([(2, 102, 5, "b", 9003, 40010, 55560)]),
    ),
    ("announce start", '{"node":3,"position":[102,5,77,900]}', m.AnnouncedStart(3, LogPosition(102, 5, 77, 900))),
    ("reach", '{"node":3}', m.NodeRequest(3)),
    ("ping", '{"node":3}', m.NodeRequest(3)),
    (
        "relay",
        '{"channel":"data","method":"state","node":3}',
        m.RelayedCall(node=3, channel="data", method="state", buffers=[b"request"]),
    ),
    ("exile", '{"node":3}', m.RemovalNotice(3)),
    ("slots held", '{"group":3}', m.GroupRequest(3)),
    ("move loads", '{"group":3}', m.GroupRequest(3)),
    ("reload", "null", None),
    ("certificate warnings", "null", None),
    ("mqtt draining", "null", None),
    ("last logins", '["gw01"]', ["gw01"]),
    ("login coverage", "null", None),
    ("host is certified", "null", None),
    ("backup inodes", "null", None),
    ("backup is pinning", "null", None),
    ("mqtt kept writes", "null", None),
    ("mqtt recount", "null", None),
    ("mqtt rejections", "null", None),
    ("mqtt rule counts", "null", None),
    ("configured", '{"group":0,"index":13,"replica":1}', m.AwaitConfiguration(0, 1, 13)),
    ("log end", '{"generation":2,"group":3,"replica":100001}', m.ReplicaRequest(3, 2, 100001)),
    ("meta log end", '{"node":3}', m.NodeRequest(3)),
    (
        "force meta",
        '{"generation":2,"last":50,"left_out":[2],"survivors":[1,3],"term":4,"winner":1}',
        m.ForceMeta(2, [1, 3], [2], 1, 4, 50),
    ),
]
WITHOUT_RESPONSE = (
    *("retired", "scan close", "copy end", "move fence", "snapshot piece", "snapshot finish", "marks"),
    *("flush", "merge", "clear cache", "tracing", "schema snapshot", "meta applied", "exile", "configured"),
    *("force meta", "ping"),
)
RESPONSES: list[tuple[str, str | bytes, Any]] = [
    *((name, "null", None) for name in WITHOUT_RESPONSE),
    (
        "read link trackers",
        '{"pending":{"7":{"changed":[[0,9]],"attributes":true}},"is_current":true,"is_receiving":false}',
        trackers.GroupPending({7: TableChanges(changed=((0, 9),), attributes=True)}, True, False),
    ),
    (
        "read link buffer",
        '{"end":4,"is_gap":true,"databases":[],"has_more":false}',
        trackers.EncodedRows(4, True, [], False),
    ),
    ("await link buffer", "true", True),
    (
        "read tracker",
        '{"tracker":{"source":{"databases":[5],"attributes":["2"],"width":10,"origin":1,'
        '"version":"v"},"claim":[1,2,3],"pending":[[1,10]],"claimed":[[21,30]],"pending_devices":["a"],'
        '"claimed_devices":["b"]},"is_receiving":false}',
        refreshes.TrackerResponse(
            ChangeTracker(TrackedSource((5,), ("2",), 10, 1, "v"), (1, 2, 3), ((1, 10),), ((21, 30),), ("a",), ("b",)),
            False,
        ),
    ),
    ("check trackers", "[7]", [7]),
    (
        "await refresh",
        '{"ticket":[1,2,3],"is_current":false,"failure":{"message":"m","is_lasting":true,"may_quote_rows":true}}',
        refreshes.RefreshOutcome((1, 2, 3), False, refreshes.RefreshFailure("m", True, True)),
    ),
    (
        "rollup status",
        '[{"table":7,"state":"CURRENT","lag_ms":9,"failure":null}]',
        [refreshes.DerivedTableStatus(7, "CURRENT", 9, None)],
    ),
    ("purge columns", "null", None),
    ("announce widening", "null", None),
    ("trace results", '["received","pending","lost","unknown"]', list(receipts.ResultFate)),
    (
        "trace batches",
        '[{"progress":{"key":"ab","execution":5,"received_ms":9,"attempt":1,"done":2,"failures":[[0,400,7,"no"]]},'
        '"fate":"lost","is_running":false}]',
        [receipts.TracedBatch(BatchProgress("ab", 5, 9, 1, 2, ((0, 400, 7, "no"),)), receipts.ResultFate.LOST, False)],
    ),
    ("erasure status", '{"request":7,"stage":"done"}', m.ErasureStatus(7, "done")),
    ("compare load", "{}", loads.LoadConflicts()),
    ("compare load", '{"changes_values":true,"collision":[4,9]}', loads.LoadConflicts(True, (4, 9))),
    ("insert guarded", "[4,9]", [4, 9]),
    *((name, "[4,9]", [4, 9]) for name in ("insert compared", "fill cells", "shard devices", "empty shards")),
    (
        "shard survey",
        '{"units":{"9":[1,2]},"listed":[9],"layouts":{"0":[4,1]},"roster":"YQ=="}',
        m.ShardSurvey({9: [1, 2]}, [9], {0: (4, 1)}, b"a"),
    ),
    ("digest page", '{"records":[["d","YQ=="]],"more":true}', m.DigestPage([("d", b"a")], True)),
    ("deletions", '{"term":2,"indexes":{"7":40}}', m.LastDeletions(2, {7: 40})),
    (
        "connections",
        '[{"session":"4","user":"u","address":"h:1","active_ms":5}]',
        [m.ClientConnection("4", "u", "h:1", 5)],
    ),
    ("tablet senders", "[4,9]", [4, 9]),
    ("partition sizes", '[{"database_id":7,"group":3,"partition":-1,"bytes":9}]', [m.PartitionSize(7, 3, -1, 9)]),
    (
        "clients",
        '{"connected":[{"interface":"MQTT","user":"u","client_id":"c","address":"h:1","since_ms":5}],'
        '"connected_total":2,"refused":[{"interface":"MQTT","user":"u","client_id":"c","reason":"limit",'
        '"address":"h","message":"m","attempts":3,"last_ms":6}],"refused_total":4}',
        NodeClients(
            [ConnectedClient("MQTT", "u", "c", "h:1", 5)],
            2,
            [RefusedClient("MQTT", "u", "c", "limit", "h", "m", 3, 6)],
            4,
        ),
    ),
    ("live hashes", b"hashes", b"hashes"),
    ("live devices", '{"lines":["d"],"more":false,"has_enough":false}', m.DevicePage(["d"], False)),
    ("propose", "null", None),
    ("change unchanged", "null", None),
    (
        "change unchanged together",
        '[[null,null],[null,{"class":"caller","code":413,"message":"full"}]]',
        [(None, None), (None, m.RemoteFailure("caller", 413, "full"))],
    ),
    ("propose", '{"epoch":2,"series":[4,[300,"there"]]}', {"series": [4, [300, "there"]], "epoch": 2}),
    (
        "propose together",
        '[[{"epoch":2},null],[null,{"class":"caller","code":413,"message":"full"}]]',
        [({"epoch": 2}, None), (None, m.RemoteFailure("caller", 413, "full"))],
    ),
    (
        "look up sets",
        '{"created":false,"epoch":3,"indexes":[[0]],"series_paths":["root.a.d"],"sets":[[[["a",9]],[["a","s1"]],true]]}',
        SetLookup(3, [SetSchema((("a", 9),), (("a", "s1"),), True)], [[0]], ["root.a.d"]),
    ),
    (
        "read schema",
        '[{"epoch":0,"partitions":[-1,2],"value":[[["root.a.d.s1",4,8,1]]]}]',
        [SchemaResponse(0, [-1, 2], Raw(b'[[["root.a.d.s1",4,8,1]]]'))],
    ),
    ("points", b"\x01\x00\x00\x00\x12[[[1, 1.0], null]]", b"\1\0\0\0\22[[[1, 1.0], null]]"),
    ("relay", b"response", b"response"),
    ("scan pull", b"\x01\x00\x00\x00\x06[null]", b"\1\0\0\0\6[null]"),
    ("read schema", '[{"epoch":0,"partitions":[2],"value":7}]', [SchemaResponse(0, [2], Raw(b"7"))]),
    ("scan start", '{"cursor":null}', m.StartedScan(cursor=None)),
    ("read index", "[1,70]", m.ConfirmedIndex(1, 70)),
    ("scan open", '{"cursor":5}', m.CursorId(5)),
    ("copy piece", b"\x01\x00\x00\x00\x04null\x00\x00\x00\x05bytes", pack(None, [b"bytes"])),
    (
        "mirror open",
        '{"copy":1,"files":[[0,"000001.chunk",1134,2796428308]]}',
        m.FileListing(copy=1, files=[(0, "000001.chunk", 1134, 2796428308)], buffers=[b"manifest"]),
    ),
    ("damaged units", "[[8,-1],[9,0]]", [(8, -1), (9, 0)]),
    (
        "move open",
        '{"copy":39,"fenced":true,"files":[[0,"000001.chunk",1134,2796428308]],"units":[["8.1.1",2]]}',
        m.MovedShards(
            copy=39,
            files=[(0, "000001.chunk", 1134, 2796428308)],
            shards=[("8.1.1", 2)],
            fenced=True,
            buffers=[b"manifest"],
        ),
    ),
    (
        "move open",
        '{"copy":3,"fenced":false,"files":[],"units":[]}',
        m.MovedShards(copy=3, files=[], shards=[], fenced=False),
    ),
    (
        "move export",
        '{"export":5702526845455424021,"parts":1,"slots":[[1089,1089,2]]}',
        m.ExportedPart(slots=[(1089, 1089, 2)], export=5702526845455424021, parts=1, buffers=[b"schema"]),
    ),
    (
        "move fetch",
        '{"bytes":9,"checksum":null,"done":false,"fenced":false,"fetched":4,"missing":5}',
        m.FetchProgress(False, 9, 5, 4, False, None),
    ),
    (
        "move fetch",
        '{"bytes":9,"checksum":8203414616412130826,"done":true,"fenced":true,"fetched":9,"missing":9}',
        m.FetchProgress(True, 9, 9, 9, True, 8203414616412130826),
    ),
    ("move whole", "8203414616412130826", 8203414616412130826),
    ("move whole", "null", None),
    (
        "moves",
        '[{"bytes_done":5,"bytes_per_s":2.5,"bytes_total":9,"giver":1,"left_s":1.6,"move":20,'
        '"phase":"copying","receiver":4,"round":2,"since_ms":1234.5,"slots":834,"waits_for":""}]',
        [m.MoveProgress(20, 1, 4, 834, "copying", 2, 5, 9, 2.5, 1.6, "", 1234.5)],
    ),
    ("backup store", '{"name":"a","crc32c":7,"added_bytes":9}', m.StoredObject("a", 7, 9)),
    ("restore checksums", "[[1,5]]", [(1, 5)]),
    (
        "backup open",
        '{"copy":2,"files":[[0,"state-65.ckpt",268,37]],"index":65,"term":7,"sections":[[3,-1,"YWJj"]]}',
        m.BackedUpGroup(
            copy=2, files=[(0, "state-65.ckpt", 268, 37)], index=65, term=7, sections=[m.ListedSection(3, -1, b"abc")]
        ),
    ),
    ("backup scheduled", '{"outcome":null,"found_repository":true}', m.RunProgress()),
    (
        "backup scheduled",
        '{"outcome":{"node":2,"began_ms":9,"snapshot":"s","error":"e","prune_error":"p"},"found_repository":false}',
        m.RunProgress(m.ScheduledRun(2, 9, "s", "e", "p"), found_repository=False),
    ),
    ("backup section", b"shards", b"shards"),
    ("backup without overwrites", "[[3,9]]", (ShardId(3, 9),)),
    ("snapshot offer", '{"have":[0,236],"wanted":true}', m.SnapshotOfferResponse(True, [0, 236])),
    ("snapshot offer", '{"wanted":false}', m.SnapshotOfferResponse(False)),
    (
        "state",
        '[{"applied":14,"commit":15,"damaged":["root.a from 0 to 9: gone"],"first":2,"group":1,'
        '"role":"pre-candidate","term":4,"waits":"for node 2"}]',
        [nodetool.ReplicaReport(1, "pre-candidate", 4, 15, 14, 2, ["root.a from 0 to 9: gone"], "for node 2")],
    ),
    (
        "snapshots",
        '[{"bytes_per_s":50,"done":100,"group":1,"index":65,"to":3,"total":268}]',
        [m.SentSnapshot(1, 3, 65, 100, 268, 50)],
    ),
    (
        "statements",
        '[{"calls":2,"database":null,"last_call_ms":9,"max_ms":1.5,"rows_read":7,"rows_returned":3,'
        '"shape":"SELECT ?","total_ms":2.5,"user":"root"}]',
        [m.StatementTotals("root", None, "SELECT ?", 2, 2.5, 1.5, 7, 3, 9)],
    ),
    (
        "activity",
        '{"flush":[3,1,2],"queries":[[1700000002298,1000000000036,"select *"]]}',
        m.ActivityReport([(1700000002298, 1000000000036, "select *")], (3, 1, 2)),
    ),
    (
        "load",
        '{"figures":{"connections":2.0},"took":{"writes":[1,0]}}',
        m.NodeLoad({"connections": 2.0}, {"writes": [1, 0]}),
    ),
    (
        "load",
        '{"figures":{},"file_bytes":{"3":9},"memory_bytes":{"3":4},"rejected_writes":[["SQL",507,2,17,"ann","why"]]}',
        m.NodeLoad({}, {}, {3: 9}, {3: 4}, [RejectedKind("SQL", 507, 2, 17, "ann", "why")]),
    ),
    ("hottest", '{"seconds":1.5,"devices":[["root.a.d",7]]}', m.HottestDevices(1.5, [("root.a.d", 7)])),
    ("clock", "1700000000000", 1_700_000_000_000),
    ("cluster_time", "1700000000000", 1_700_000_000_000),
    (
        "checkup",
        '{"version":"0.2.0","sync_ms":1.5,"disk_free_bytes":7,"disk_reserve_bytes":1,"unreached":[3],'
        '"machine":{"backlog_max":4096.0},"settings":{"consistency_level":"strong"},"warnings":["x: y"]}',
        nodetool.CheckupReport(
            "0.2.0", 1.5, 7, 1, [3], {"backlog_max": 4096.0}, {"consistency_level": "strong"}, ["x: y"]
        ),
    ),
    (
        "list backends",
        '[{"address":"h:1","application":"psql","cipher":["c","TLSv1.3",256],"database":"d","login_ms":2,"pid":7,'
        '"query":"END","query_start_ms":3,"state":"idle","state_change_ms":4,"transaction_start_ms":null,"user":"u"}]',
        [BackendActivity("u", "d", "h:1", 2, ("c", "TLSv1.3", 256), 7, "psql", "idle", "END", None, 3, 4)],
    ),
    ("signal backend", "true", True),
    ("kill query", "1", 1),
    ("digest", '[23,"2de65720d4aa706aa38daa2f1d060b156f3c6854e88cf2266b72743b897a35ba"]', (23, DIGEST)),
    (
        "content",
        '[[[7,"2de65720d4aa706aa38daa2f1d060b156f3c6854e88cf2266b72743b897a35ba"]],[[7,-1,"92cce8b14136eabc"]]]',
        [[[7, DIGEST]], [[7, -1, "92cce8b14136eabc"]]],
    ),
    ("configuration", '["query_timeout_threshold"]', ["query_timeout_threshold"]),
    (
        "tale",
        '{"address":["node2",9003,40010,55560],"agreement":{"admin_name":"root","cluster_name":"default",'
        '"default_replica_num":3,"hash_salt":2333,"partition_interval":604800,"seed_nodes":["node1:9003",'
        '"node2:9003"],"slot_strategy":"hash","timestamp_precision":"ms"},"formed":true,'
        '"incarnation":5494345533532175735,"incarnations":{"node1:9003":4157246897450667011},'
        '"name":"node2:9003"}',
        m.NodeInfo(
            "node2:9003",
            NodeAddress("node2", 9003, 40010, 55560),
            5494345533532175735,
            SETTINGS,
            True,
            {"node1:9003": 4157246897450667011},
        ),
    ),
    ("join", '{"founders":[1],"node":2,"nodes":[[1,"a",9003,40010,55560],[2,"b",9003,40010,55560]]}', ADMITTED),
    ("join", '{"busy":"another change is under way"}', {"busy": "another change is under way"}),
    ("leave", '{"change":40,"dead":true,"dropped":["root.sg"],"lost":2,"name":"c:9003:40010:55560","node":3}', LEAVING),
    (
        "change",
        '{"change":null,"leader":3,"nodes":[[1,"a:9003:40010:55560","normal",false]],"slots":{"1":10000}}',
        CHANGE,
    ),
    (
        "is member",
        '{"current":true,"nodes":[[1,1709594409422435983,2,"node1",9003,40010,55560]],"removed":false}',
        m.MemberList(False, [(1, 1709594409422435983, 2, "node1", 9003, 40010, 55560)], True),
    ),
    (
        "whereabouts",
        '{"nodes":[[2,102,5,"b",9003,40010,55560]]}',
        m.AnnouncedAddresses([(2, 102, 5, "b", 9003, 40010, 55560)]),
    ),
    ("announce start", "null", None),
    ("reach", "true", True),
    ("slots held", "[[4631,1,5275,3,37]]", [[4631, 1, 5275, 3, 37]]),
    ("move loads", '{"4631":[2,1,5275]}', {4631: (2, 1, 5275)}),
    ("reload", '"changed: nothing"', "changed: nothing"),
    ("certificate warnings", '["it expires: replace it"]', ["it expires: replace it"]),
    ("mqtt draining", "true", True),
    ("last logins", '[{"":5,"ab":7}]', [{"": 5, "ab": 7}]),
    ("login coverage", '{"forgotten_until_ms":5,"unheard_ms":{"2":7}}', m.LoginCoverage(5, {2: 7})),
    ("host is certified", "true", True),
    ("backup inodes", "[7,9]", [7, 9]),
    ("backup is pinning", "true", True),
    ("mqtt kept writes", "3", 3),
    ("mqtt recount", "null", None),
    ("mqtt rejections", '[["a/b",2,17,"ann","why","MS41"]]', [RejectedTopic("a/b", 2, 17, "ann", "why", b"1.5")]),
    (
        "mqtt rule counts",
        '[{"name":"r","created_ms":1,"stored":2,"rejected":3,"last_error_ms":4,"last_error":"why",'
        '"ignored":0,"replaced":0}]',
        [RuleCounts("r", 1, 2, 3, 4, "why")],
    ),
    ("log end", "[2,4,50,0]", m.LogEnd(2, 4, 50)),
    ("log end", "[3,0,0,100001]", m.LogEnd(3, 0, 0, 100001)),
    ("meta log end", '{"end":[1,4,50,0],"left_out":false}', m.MetaLogEnd(m.LogEnd(1, 4, 50), False)),
]
FAILURES: list[tuple[str, CallerError]] = [
    ('{"class":"caller","code":413,"message":"full"}', CallerError(Status.WRITE_PROCESS_REJECT, "full")),
    (
        '{"class":"caller","code":506,"message":"some","parts":[null,{"class":"caller","code":413,"message":"full"}]}',
        CallerError(Status.MULTIPLE_ERROR, "some", [None, CallerError(Status.WRITE_PROCESS_REJECT, "full")]),
    ),
    ('{"class":"moved","code":700,"message":"gone"}', Moved("gone")),
    ('{"class":"stale schema","code":303,"message":"old"}', StaleSchema("old")),
    ('{"class":"unknown","code":701,"message":"?"}', OutcomeUnknown("?")),
    ('{"class":"stale request","code":701,"message":"old"}', StaleRequest("old")),
    ('{"class":"not leader","code":702,"leader":2,"message":"2 leads"}', NotLeader(2, "2 leads")),
    ('{"class":"not leader","code":702,"leader":0,"message":"none"}', NotLeader(0, "none")),
    ('{"class":"not ready","code":700,"message":"closed","unit_closed":true}', NotReady("closed", True)),
    ('{"class":"not ready","code":700,"message":"wait","unit_closed":false}', NotReady("wait")),
    (
        '{"class":"retiring","code":412,"message":"wait","number":7,"partitions":[-1,2]}',
        Retiring("wait", 7, (-1, 2)),
    ),
]


def name_of(value: object) -> str:
    return value if isinstance(value, str) and value in METHODS else ""


def has_all_of(new: Any, old: Any) -> bool:
    """Return whether `new` contains every field of `old` unchanged. It may have more."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(name in new and has_all_of(new[name], value) for name, value in old.items())
    if isinstance(old, list) and isinstance(new, list) and len(new) == len(old):
        return all(map(has_all_of, new, old))
    return type(new) is type(old) and new == old


def check(read: Callable[[memoryview], Any], old: str | bytes, message: Any) -> None:
    """Assert that the released bytes decode to `message`, and that its encoding keeps all released fields."""
    if isinstance(old, bytes):
        assert encode_body(message) == old
        assert read(memoryview(old)) == old
        return
    buffers = getattr(message, "buffers", [])
    assert read(memoryview(join(old.encode(), buffers))) == message  # new fields need defaults
    body = memoryview(encode_body(message))
    assert encode_body(read(body)) == body
    head, decoded_buffers = unpack(body)
    assert decoded_buffers == buffers
    assert has_all_of(head, json.loads(old)), head


@pytest.mark.parametrize(("name", "old", "message"), REQUESTS, ids=name_of)
def test_request_encoding_is_compatible_with_the_released_format(name: str, old: str | bytes, message: Any) -> None:
    check(METHODS[name].decode_request, old, message)


@pytest.mark.parametrize(("name", "old", "message"), RESPONSES, ids=name_of)
def test_response_encoding_is_compatible_with_the_released_format(name: str, old: str | bytes, message: Any) -> None:
    check(METHODS[name].decode_response, old, message)


def test_every_peer_method_has_a_compatibility_sample() -> None:
    assert {name for name, *_ in REQUESTS} == {name for name, *_ in RESPONSES} == METHODS.keys()


@pytest.mark.parametrize(("old", "failure"), FAILURES, ids=lambda value: type(value).__name__)
def test_error_encoding_is_compatible_with_the_released_format(old: str, failure: CallerError) -> None:
    with pytest.raises(type(failure)) as caught:
        unwrap_response(b"\1" + join(old.encode()))
    assert failure_of(caught.value) == failure_of(failure)
    mark, body = error_response(failure)
    assert (mark, unpack(body)[0]) == (b"\1", json.loads(old))


def test_unknown_message_fields_are_ignored() -> None:
    assert m.SCAN_PULL.decode_request(memoryview(pack({"cursor": 5, "new": [1]}, [b"more"]))) == m.CursorId(5)


@pytest.mark.parametrize(
    "body", [b"", pack(None), pack({}), pack({"cursor": "5"}), pack({"cursor": 5})[:-1], b"\1\0\0\0\1{"]
)
def test_malformed_message_raises_corrupt_data(body: bytes) -> None:
    with pytest.raises(CorruptData):
        m.SCAN_PULL.decode_request(memoryview(body))
