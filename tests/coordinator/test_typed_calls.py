"""Typed RPCs of stock clients on a real cluster: redirects, partial failures and unsupported calls."""

import json
import multiprocessing
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from iotdb.thrift.rpc import TSIService
from iotdb.thrift.rpc import ttypes as t
from thrift.protocol.TBinaryProtocol import TBinaryProtocolAccelerated
from thrift.protocol.TCompactProtocol import TCompactProtocolAccelerated
from thrift.transport import TSocket, TTransport

from tests.support.processes import Processes

INT32, DOUBLE, TEXT = 1, 4, 5
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize(
        "cluster", [pytest.param({"nodes": 3, "redirect_clients": "true"}, id="redirecting")], indirect=True
    ),
]


class Client:
    """A session of the stock client's generated code."""

    def __init__(self, port: int, protocol: Any = TBinaryProtocolAccelerated, **configuration: str) -> None:
        """Log in as root. Keyword arguments become the session configuration that 0.13+ clients send."""
        self.transport = TTransport.TFramedTransport(TSocket.TSocket("127.0.0.1", port))
        self.transport.open()
        self.raw = TSIService.Client(protocol(self.transport))
        opened = self.raw.openSession(
            t.TSOpenSessionReq(
                client_protocol=2, username="root", password="root", zoneId="UTC", configuration=configuration
            )
        )
        assert opened.status.code == 200
        self.id = opened.sessionId
        self.statement = self.raw.requestStatementId(self.id)

    def close(self) -> None:
        self.transport.close()

    def record(self, device: str, names: list[str], kinds: list[int], values: list[Any], time: int) -> Any:
        return self.raw.insertRecord(t.TSInsertRecordReq(self.id, device, names, cells(kinds, values), time))

    def query(self, sql: str) -> Any:
        return self.raw.executeQueryStatement(t.TSExecuteStatementReq(self.id, sql, self.statement, 1000))


def cells(kinds: list[int], values: list[Any]) -> bytes:
    out = b""
    for kind, value in zip(kinds, values, strict=True):
        if kind == TEXT:
            out += struct.pack(">bi", kind, len(value)) + value
        else:
            out += struct.pack(">b" + {INT32: "i", DOUBLE: "d"}[kind], kind, value)
    return out


@pytest.fixture(scope="module")
def clients(cluster: Processes) -> Iterator[list[Client]]:
    sessions = [Client(port) for port in cluster.ports]
    yield sessions
    for client in sessions:
        client.close()


def redirect_from(port: int) -> Any:
    with closing(Client(port)) as client:
        status = client.record("root.hint.d1", ["s"], [DOUBLE], [1.0], port)
    assert status.code == 200
    return status.redirectNode


def test_a_process_that_may_forward_connections_gets_no_redirect(cluster: Processes) -> None:
    with socket.create_server(("127.0.0.1", 0)):
        assert [redirect_from(port) for port in cluster.ports] == [None] * 3


def test_insert_through_a_follower_returns_a_redirect_to_the_leader(cluster: Processes) -> None:
    # The sockets of the test runner would make it look like a relay.
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        hints = pool.map(redirect_from, cluster.ports)
    assert [hint is None for hint in hints].count(True) == 1
    leader = cluster.ports[[hint is None for hint in hints].index(True)]
    assert {hint.port for hint in hints if hint is not None} == {leader}
    assert {hint.ip for hint in hints if hint is not None} == {"127.0.0.1"}


def test_multi_device_inserts_and_queries_return_no_redirect(clients: list[Client]) -> None:
    for client in clients:
        devices = [f"root.many{i}.d" for i in range(6)]
        values = [cells([DOUBLE], [2.0])] * 6
        request = t.TSInsertRecordsReq(client.id, devices, [["s"]] * 6, values, list(range(6)))
        status = client.raw.insertRecords(request)
        assert (status.code, status.redirectNode, status.subStatus) == (200, None, None)
        assert client.query("SELECT s FROM root.many1.d").status.redirectNode is None


def test_record_with_a_type_mismatch_stores_its_valid_columns(clients: list[Client]) -> None:
    first = clients[0]
    assert first.record("root.part.d", ["i", "x"], [INT32, DOUBLE], [1, 1.0], 1).code == 200
    for client in clients:
        status = client.record("root.part.d", ["i", "x"], [DOUBLE, DOUBLE], [2.0, 2.0], 2)
        assert status.code == 313
        assert "DataType mismatch" in status.message
    response = first.query("SELECT x FROM root.part.d")
    assert struct.unpack(">2d", response.queryDataSet.valueList[0]) == (1.0, 2.0)


def test_series_recreated_with_another_type_is_writable_through_every_node(clients: list[Client]) -> None:
    for client in clients:
        assert client.record("root.again.d", ["s"], [DOUBLE], [1.0], 1).code == 200
    assert clients[0].raw.deleteTimeseries(clients[0].id, ["root.again.d.s"]).code == 200
    for time, client in enumerate(clients):
        assert client.record("root.again.d", ["s"], [INT32], [7], time).code == 200
    response = clients[2].query("SELECT s FROM root.again.d")
    assert response.dataTypeList == ["INT32"]
    assert struct.unpack(">3i", response.queryDataSet.valueList[0]) == (7, 7, 7)


def test_recreated_database_is_writable_through_every_node(clients: list[Client]) -> None:
    for client in clients:
        assert client.record("root.sgagain.d", ["s"], [DOUBLE], [1.0], 1).code == 200
    assert clients[1].raw.deleteStorageGroups(clients[1].id, ["root.sgagain"]).code == 200
    for time, client in enumerate(clients):
        assert client.record("root.sgagain.d", ["s"], [DOUBLE], [2.0], 10 + time).code == 200
    response = clients[0].query("SELECT count(s) FROM root.sgagain.d")
    assert struct.unpack(">q", response.queryDataSet.valueList[0]) == (3,)


def test_a_point_written_under_an_alias_is_found(clients: list[Client]) -> None:
    create = t.TSCreateTimeseriesReq(clients[0].id, "root.byname.d.s1", DOUBLE, 8, 1, measurementAlias="temperature")
    assert clients[0].raw.createTimeseries(create).code == 200
    for time, client in enumerate(clients):
        assert client.record("root.byname.d", ["temperature"], [DOUBLE], [3.5], time).code == 200
    response = clients[1].query("SELECT count(s1) FROM root.byname.d")
    assert struct.unpack(">q", response.queryDataSet.valueList[0]) == (3,)


def test_compact_protocol_client_can_insert_and_query(cluster: Processes) -> None:
    client = Client(cluster.ports[0], TCompactProtocolAccelerated)
    assert client.record("root.compact.d", ["s", "text"], [DOUBLE, TEXT], [1.5, b"words"], 1).code == 200
    assert client.query("SELECT s FROM root.compact.d").status.code == 200
    client.close()


def test_unsupported_operation_fails_with_status_703(clients: list[Client]) -> None:
    status = clients[0].raw.setSchemaTemplate(t.TSSetSchemaTemplateReq(clients[0].id, "t", "root.x"))
    assert status.code == 703
    assert "setSchemaTemplate" in status.message
    response = clients[0].raw.executeStatement(
        t.TSExecuteStatementReq(clients[0].id, "LOAD 'file.tsfile'", clients[0].statement, 10)
    )
    assert response.status.code == 703


def test_ttl_hides_old_points_and_rejects_expired_inserts(clients: list[Client]) -> None:
    import time

    now = time.time_ns() // 1_000_000
    assert clients[0].record("root.ttl.d", ["s"], [DOUBLE], [1.0], now - 3_600_000).code == 200
    request = t.TSExecuteStatementReq(clients[0].id, "SET TTL TO root.ttl 60000", clients[0].statement, 10)
    assert clients[0].raw.executeStatement(request).status.code == 200
    for client in clients:
        assert client.record("root.ttl.d", ["s"], [DOUBLE], [1.0], now - 3_600_000).code == 305
        assert client.record("root.ttl.d", ["s"], [DOUBLE], [2.0], now).code == 200
        response = client.query("SELECT count(s) FROM root.ttl.d")
        assert struct.unpack(">q", response.queryDataSet.valueList[0]) == (1,)


def test_json_metadata_lists_every_series_with_its_database(clients: list[Client]) -> None:
    raw, session = clients[0].raw, clients[0].id
    assert raw.setStorageGroup(session, "root.json.plant").code == 200
    for name in ("DataType", "x.y", "x.Encoding"):
        create = t.TSCreateTimeseriesReq(session, f"root.json.plant.d.{name}", DOUBLE, 8, 1)
        assert raw.createTimeseries(create).code == 200
    text = clients[1].raw.fetchMetadata(t.TSFetchMetadataReq(clients[1].id, "METADATA_IN_JSON")).metadataInJson
    device = json.loads(text.partition("\n\n")[2])["root"]["json"]["plant"]["d"]
    leaf = {
        "DataType": "DOUBLE",
        "Encoding": "GORILLA",
        "Compressor": "SNAPPY",
        "args": "{}",
        "StorageGroup": "root.json.plant",
    }
    assert device == {"DataType": leaf, "x": {"y": leaf, "Encoding": leaf}}


@pytest.mark.parametrize("paths", [[], ["nonsense.raw.d.s"], ["root.raw.d.s", "s"]])
def test_raw_data_query_rejects_invalid_paths(clients: list[Client], paths: list[str]) -> None:
    assert clients[0].record("root.raw.d", ["s"], [DOUBLE], [1.0], 1).code == 200
    request = t.TSRawDataQueryReq(clients[0].id, paths, 1000, 0, 10, clients[0].statement)
    status = clients[0].raw.executeRawDataQuery(request).status
    assert status.code == 400
    assert "path" in status.message


def test_create_timeseries_accepts_every_compressor_and_rejects_unknown_codes(clients: list[Client]) -> None:
    names = ["UNCOMPRESSED", "SNAPPY", "GZIP", "LZO", "SDT", "PAA", "PLA", "LZ4"]
    for code in range(len(names)):
        create = t.TSCreateTimeseriesReq(clients[0].id, f"root.packed.d.s{code}", DOUBLE, 8, code)
        assert clients[0].raw.createTimeseries(create).code == 200
    shown = clients[0].query("SHOW TIMESERIES root.packed.d")
    column = shown.columns.index("compression")
    assert sorted(decode_strings(shown.queryDataSet.valueList[column])) == sorted(names)
    for wrong in ([99, 8, 1], [DOUBLE, 99, 1], [DOUBLE, 8, 99]):
        status = clients[0].raw.createTimeseries(t.TSCreateTimeseriesReq(clients[0].id, "root.packed.d.x", *wrong))
        assert status.code == 400
        assert "99; valid values are" in status.message


def test_a_key_may_be_tag_and_attribute_in_a_typed_call(clients: list[Client]) -> None:
    create = t.TSCreateTimeseriesReq(clients[0].id, "root.keys.d.s", DOUBLE, 8, 1)
    create.tags, create.attributes = {"unit": "C"}, {"unit": "Celsius"}
    assert clients[0].raw.createTimeseries(create).code == 200
    shown = clients[1].query("SHOW TIMESERIES root.keys.d.s")
    cells = {
        name: decode_strings(shown.queryDataSet.valueList[shown.columns.index(name)]) for name in ("tags", "attributes")
    }
    assert cells == {"tags": ['{"unit":"C"}'], "attributes": ['{"unit":"Celsius"}']}


def test_insert_rejects_names_that_a_query_could_not_address(clients: list[Client]) -> None:
    refused = clients[0].record("root.names.d", ['pump."temp"'], [DOUBLE], [1.0], 1)
    assert refused.code == 315
    assert "a single name" in refused.message
    assert clients[0].record("root.names.*", ["s"], [DOUBLE], [1.0], 1).code == 315
    assert clients[0].record("root.names.d", ["pump.temp"], [DOUBLE], [1.0], 1).code == 200
    assert clients[0].record("root.names.d", ['"pump.temp"'], [DOUBLE], [1.0], 2).code == 200
    assert clients[1].query('SELECT "pump.temp" FROM root.names.d').columns == ['root.names.d."pump.temp"']


def decode_strings(column: bytes) -> list[str]:
    """Decode a TEXT column without nulls."""
    strings = []
    while column:
        (size,) = struct.unpack_from(">i", column)
        strings.append(column[4 : 4 + size].decode())
        column = column[4 + size :]
    return strings


def test_delete_calls_interpret_paths_by_the_client_version(clients: list[Client], cluster: Processes) -> None:
    def remaining_series() -> list[str]:
        shown = clients[1].query("SHOW TIMESERIES root.later")
        return decode_strings(shown.queryDataSet.valueList[0]) if shown.queryDataSet.valueList else []

    def fill() -> None:
        for device in ("root.later.d", "root.later.d.sub", "root.later.e"):
            assert clients[0].record(device, ["s", "t"], [DOUBLE, DOUBLE], [1.0, 2.0], 1).code == 200

    modern = Client(cluster.ports[2], version="V_1_0")
    try:
        fill()
        assert modern.raw.deleteTimeseries(modern.id, ["root.later.d"]).code == 508, "no series has that name"
        assert modern.raw.deleteTimeseries(modern.id, ["root.later.d.*"]).code == 200
        assert remaining_series() == ["root.later.d.sub.s", "root.later.d.sub.t", "root.later.e.s", "root.later.e.t"]
        fill()
        assert modern.raw.deleteTimeseries(modern.id, ["root.later.d.**"]).code == 200
        assert remaining_series() == ["root.later.e.s", "root.later.e.t"]
        fill()
        request = t.TSDeleteDataReq(modern.id, ["root.later.d.*"], 0, 9)
        assert modern.raw.deleteData(request).code == 200
        rows = clients[0].query("SELECT count(s) FROM root.later.d, root.later.d.sub")
        assert sorted(struct.unpack(">q", value)[0] for value in rows.queryDataSet.valueList) == [0, 1]
        assert clients[0].raw.deleteTimeseries(clients[0].id, ["root.later.d"]).code == 200, "0.12: all below"
        assert remaining_series() == ["root.later.e.s", "root.later.e.t"]
        assert modern.raw.deleteStorageGroups(modern.id, ["root.late"]).code != 200
        assert modern.raw.deleteStorageGroups(modern.id, ["root.later"]).code == 200
    finally:
        modern.close()


def test_an_unknown_sql_dialect_is_refused_at_login(cluster: Processes) -> None:
    transport = TTransport.TFramedTransport(TSocket.TSocket("127.0.0.1", cluster.ports[0]))
    transport.open()
    request = t.TSOpenSessionReq(
        client_protocol=2, username="root", password="root", zoneId="UTC", configuration={"sql_dialect": "graph"}
    )
    refused = TSIService.Client(TBinaryProtocolAccelerated(transport)).openSession(request)
    transport.close()
    assert (refused.status.code, "tree or table" in refused.status.message) == (205, True)
