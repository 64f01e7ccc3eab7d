"""Typed inserts of 1.0+ clients on three nodes. Values and status codes match Apache IoTDB 2.0.12."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.rpc.codec.idl import client as idl
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

VALUES: dict[str, tuple[str, Any]] = {
    "BOOLEAN": ("?", True),
    "INT32": ("i", 7),
    "INT64": ("q", 8),
    "FLOAT": ("f", 1.5),
    "DOUBLE": ("d", 2.5),
    "TEXT": ("", b"txt"),
    "TIMESTAMP": ("q", 1_704_067_200_000),
    "DATE": ("i", 20240229),
    "BLOB": ("", b"\x01\xff"),
    "STRING": ("", b"str"),
}
# The value types that a series of each type accepts, besides its own.
COMPATIBLE_TYPES = {
    "INT64": "INT32 TIMESTAMP",
    "FLOAT": "INT32",
    "DOUBLE": "INT32 INT64 FLOAT TIMESTAMP",
    "TEXT": "STRING",
    "TIMESTAMP": "INT32 INT64",
    "BLOB": "TEXT STRING",
    "STRING": "TEXT",
}


def cell(kind: str) -> bytes:
    form, value = VALUES[kind]
    return struct.pack(">" + form, value) if form else struct.pack(">i", len(value)) + value


class Client(ServerConnection):
    """A session that logs in with a chosen client version."""

    session = 0

    def log_in(self, version: str = "V_1_0") -> Client:
        opened = self.call("openSession", idl().TSOpenSessionReq(2, "UTC", "root", "root", {"version": version}))
        self.session = opened.sessionId
        return self

    def record(self, device: str, names: list[str], kinds: list[str], time: int = 1, aligned: bool = False) -> Any:
        cells = b"".join(bytes([ClientType[kind]]) + cell(kind) for kind in kinds)
        return self.call("insertRecord", idl().TSInsertRecordReq(self.session, device, names, cells, time, aligned))

    def tablet(self, device: str, names: list[str], kinds: list[str], time: int = 1, aligned: bool = False) -> Any:
        cells, codes = b"".join(map(cell, kinds)), [int(ClientType[kind]) for kind in kinds]
        times = struct.pack(">q", time)
        request = idl().TSInsertTabletReq(self.session, device, names, cells, times, codes, 1, aligned)
        return self.call("insertTablet", request)

    def run(self, *statements: str) -> list[int]:
        return [
            self.call("executeUpdateStatement", idl().TSExecuteStatementReq(self.session, text, 0)).status.code
            for text in statements
        ]


@pytest.fixture(scope="module")
def clients(cluster: Processes) -> Iterator[list[Client]]:
    sessions = [Client("127.0.0.1", port).log_in() for port in cluster.ports]
    yield sessions
    for client in sessions:
        client.close()


@pytest.fixture(scope="module")
def execute(cluster: Processes) -> Iterator[Any]:
    pytest.importorskip("iotdb.thrift.rpc.TSIService")
    peer = TranscriptSession("127.0.0.1", cluster.ports[1], {"version": "V_1_0"})
    yield peer.run_sql
    peer.close()


@pytest.mark.parametrize("call", ["record", "tablet"])
def test_series_accepts_only_compatible_value_types(clients: list[Client], call: str) -> None:
    first, device = clients[0], f"root.takes.{call}"
    assert set(first.run(*(f"CREATE TIMESERIES {device}.{kind.lower()}x {kind}" for kind in VALUES))) == {200}
    for index, kind in enumerate(VALUES):
        for written in VALUES:
            code = getattr(clients[index % 3], call)(device, [f"{kind.lower()}x"], [written]).code
            taken = written == kind or written in COMPATIBLE_TYPES.get(kind, "").split()
            as_text = (
                303 if written == "BLOB" else 200
            )  # this BLOB is not UTF-8, which only Apache IoTDB stores as text
            assert code == (200 if taken else as_text if kind in ("TEXT", "STRING") else 507), (kind, written)


def test_inserted_values_are_converted_to_the_series_type(clients: list[Client], execute: Any) -> None:
    device = "root.widen.d"
    assert set(clients[0].run(*(f"CREATE TIMESERIES {device}.{kind.lower()}x {kind}" for kind in VALUES))) == {200}
    names = ["int64x", "floatx", "doublex", "textx", "timestampx", "datex", "stringx"]
    assert clients[1].tablet(device, names, ["INT32", "INT32", "FLOAT", "STRING", "INT64", "DATE", "TEXT"]).code == 200
    assert (
        clients[2].record(device, names, ["TIMESTAMP", "FLOAT", "INT64", "TEXT", "INT32", "DATE", "STRING"], 2).code
        == 200
    )
    for name, kind, rows in (
        ("int64x", "INT64", ["1 | 7", "2 | 1704067200000"]),
        ("floatx", "FLOAT", ["1 | 7.0", "2 | 1.5"]),
        ("doublex", "DOUBLE", ["1 | 1.5", "2 | 8.0"]),
        ("textx", "TEXT", ['1 | "str"', '2 | "txt"']),
    ):
        assert execute(f"SELECT {name} FROM {device}") == [f"Time:INT64 | {device}.{name}:{kind}", *rows]


def test_new_series_have_the_types_that_the_client_names(clients: list[Client], execute: Any) -> None:
    kinds = list(VALUES)
    assert clients[0].tablet("root.fresh.d", [f"{kind.lower()}x" for kind in kinds], kinds).code == 200
    shown = [line.split(" | ") for line in execute("SHOW TIMESERIES root.fresh.d.*")[1:]]
    definitions = {row[0].strip('"').rsplit(".", 1)[1]: (row[3], row[4], row[5]) for row in shown}
    assert definitions == {
        f"{kind.lower()}x": (f'"{kind}"', f'"{encoding}"', '"LZ4"')
        for kind, encoding in (
            *((kind, "TS_2DIFF") for kind in ("INT32", "INT64", "TIMESTAMP", "DATE")),
            *((kind, "PLAIN") for kind in ("TEXT", "BLOB", "STRING")),
            *((kind, "GORILLA") for kind in ("FLOAT", "DOUBLE")),
            ("BOOLEAN", "RLE"),
        )
    }


def test_blob_reads_back_as_blob_for_modern_clients_and_as_text_for_older_ones(
    clients: list[Client], cluster: Processes
) -> None:
    client = clients[2]
    assert client.record("root.blob.d", ["b"], ["BLOB"]).code == 200
    legacy = Client("127.0.0.1", cluster.ports[1]).log_in("V_0_13")
    for reader, kind, cell in ((client, "BLOB", b"\x01\xff"), (legacy, "TEXT", "\x01\xff".encode())):
        request = idl().TSExecuteStatementReq(reader.session, "SELECT b FROM root.blob.d", 0, 10)
        response = reader.call("executeQueryStatement", request)
        assert response.dataTypeList == [kind]
        assert response.queryDataSet.valueList == [struct.pack(">i", len(cell)) + cell]
    legacy.close()


def test_new_series_adopt_the_alignment_of_their_device(clients: list[Client], execute: Any) -> None:
    first, second, _ = clients
    assert first.record("root.align.a", ["x"], ["DOUBLE"], aligned=True).code == 200
    assert second.tablet("root.align.p", ["x"], ["DOUBLE"]).code == 200
    assert second.tablet("root.align.a", ["x"], ["DOUBLE"], 2).code == 200, "what exists can be written either way"
    for client in clients:
        assert client.record("root.align.a", ["y"], ["DOUBLE"]).code == 200
        assert client.tablet("root.align.p", ["y"], ["DOUBLE"], aligned=True).code == 200
    assert execute("SHOW DEVICES root.align.*")[1:] == [
        '"root.align.a" | "true" | null | "INF"',
        '"root.align.p" | "false" | null | "INF"',
    ]

    def create(device: str, names: list[str], kinds: list[int], encodings: list[int]) -> int:
        request = idl().TSCreateAlignedTimeseriesReq(first.session, device, names, kinds, encodings, [8] * len(names))
        return int(first.call("createAlignedTimeseries", request).code)

    assert create("root.align.c", ["a", "b"], [1, 8], [4, 9]) == 200
    assert create("root.align.c", ["a", "z"], [1, 8], [4, 9]) == 503
    assert create("root.align.e", ["a", "z"], [1, 5], [4, 9]) == 507
    assert create("root.align.f", ["a", "a"], [1, 1], [4, 4]) == 701
    assert create("root.align.p", ["a"], [1], [4]) == 200
    assert first.run("CREATE TIMESERIES root.align.c.plain INT32") == [200]
    shown = execute("SHOW TIMESERIES root.align.c.*")[1:]
    assert [line.split(" | ")[3:6] for line in shown] == [
        ['"INT32"', '"TS_2DIFF"', '"ZSTD"'],
        ['"TIMESTAMP"', '"ZIGZAG"', '"ZSTD"'],
        ['"INT32"', '"TS_2DIFF"', '"LZ4"'],
    ]
    assert first.run("DELETE TIMESERIES root.align.a.x, root.align.c.a, root.align.c.b") == [200]
    assert [line.split(" | ")[1] for line in execute("SHOW DEVICES root.align.*")[1:]] == [
        '"true"',
        '"true"',
        '"false"',
    ]


def test_0_12_clients_see_newer_data_types_as_legacy_types(
    clients: list[Client], cluster: Processes, execute: Any
) -> None:
    assert clients[0].record("root.old.a", ["x", "y"], ["TIMESTAMP", "STRING"], aligned=True).code == 200
    legacy = Client("127.0.0.1", cluster.ports[1]).log_in("")
    shown = legacy.call("fetchMetadata", idl().TSFetchMetadataReq(legacy.session, "METADATA_IN_JSON"))
    assert "$" not in shown.metadataInJson
    assert '"args":"{}"' in shown.metadataInJson.replace(" ", "")
    request = idl().TSExecuteStatementReq(legacy.session, "SELECT x, y FROM root.old.a", 0, 10)
    assert legacy.call("executeQueryStatement", request).dataTypeList == ["INT64", "TEXT"]
    assert legacy.record("root.old.a", ["x", "z"], ["INT64", "INT32"]).code == 200
    legacy.close()
    assert clients[1].record("root.old.a", ["w"], ["INT32"]).code == 200
    assert clients[1].run("DELETE TIMESERIES root.old.a.x, root.old.a.y, root.old.a.w") == [200]
    assert '"true"' in execute("SHOW DEVICES root.old.a")[1], "what they add is aligned, too"


def test_0_13_inserts_must_match_the_alignment_of_the_device(clients: list[Client], cluster: Processes) -> None:
    assert clients[0].record("root.align13.a", ["x"], ["DOUBLE"], aligned=True).code == 200
    legacy = Client("127.0.0.1", cluster.ports[1]).log_in("V_0_13")
    assert legacy.record("root.align13.a", ["x"], ["DOUBLE"]).code == 303
    assert legacy.record("root.align13.a", ["x"], ["DOUBLE"], aligned=True).code == 200
    assert legacy.record("root.align13.a", ["x"], ["DOUBLE"]).code == 303, "also once the node knows the series"
    assert legacy.run("CREATE TIMESERIES root.align13.a.y WITH DATATYPE=INT32") == [319]
    legacy.close()


@pytest.mark.parametrize(
    ("names", "time", "code"),
    [
        ([], 1, 200),
        (["z", "z"], 1, 701),
        (["z"], 10**13 + 1, 701),
        (["a.b"], 1, 509),
        (["a b"], 1, 509),
        (["time"], 1, 509),
        (["5"], 1, 509),
        (["`a.b`"], 1, 200),
    ],
)
def test_insert_validates_measurement_names_and_timestamps(
    clients: list[Client], names: list[str], time: int, code: int
) -> None:
    for call in (clients[0].record, clients[1].tablet):
        assert call("root.named.d", names, ["INT32"] * len(names), time).code == code


def test_insert_cannot_create_a_series_below_another_series(clients: list[Client]) -> None:
    assert clients[0].record("root.below.d", ["s"], ["INT32"]).code == 200
    assert clients[1].record("root.below.d.s", ["x"], ["INT32"]).code == 507


def test_insert_records_returns_only_the_first_failure(clients: list[Client]) -> None:
    client = clients[1]
    assert client.run("CREATE TIMESERIES root.first.d.i INT32") == [200]
    cells = [bytes([ClientType[kind]]) + cell(kind) for kind in ("INT32", "TEXT", "BOOLEAN")]
    request = idl().TSInsertRecordsReq(client.session, ["root.first.d"] * 3, [["i"]] * 3, cells, [1, 2, 3])
    status = client.call("insertRecords", request)
    assert (status.code, status.subStatus) == (507, None)
    assert "inserting type TEXT" in status.message


def test_string_records_infer_types_like_sql_literals(clients: list[Client], execute: Any) -> None:
    client = clients[0]
    strings = {"a": "1", "b": "true", "c": "abc", "d": "'x'", "e": "X'0a'", "f": "null", "g": "2024-01-01"}
    request = idl().TSInsertStringRecordReq(
        client.session, "root.words.d", list(strings), list(strings.values()), 1, True
    )
    assert client.call("insertStringRecord", request).code == 507, "null alone makes no series"
    shown = [line.split(" | ") for line in execute("SHOW TIMESERIES root.words.d.*")[1:]]
    assert [row[3].strip('"') for row in shown] == ["DOUBLE", "BOOLEAN", "TEXT", "TEXT", "BLOB", "TEXT"]
    assert execute("SELECT c, d, g FROM root.words.d")[1:] == ['1 | "abc" | "x" | "2024-01-01"']
