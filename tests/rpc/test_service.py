"""The client service over a real socket, in both protocols."""

from __future__ import annotations

import asyncio
import logging
import resource
import struct
from typing import Any

import numpy as np
import pytest
from thriftpy2.thrift import TApplicationException

from iotdb_cluster.common import limits
from iotdb_cluster.common.blocks import RowBlock, Tablet
from iotdb_cluster.common.columns import Column, RowBatch, TextColumn
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.codec.frames import FramedConnection
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.codec.wire import BINARY, Wire
from iotdb_cluster.rpc.handler import InsertKind, Redirect, ResultHeader
from tests.rpc.fake_service import SAMPLE_HEADER, FakeResult, RunningService, ThriftClient, message, sample


def double(value: float) -> bytes:
    return struct.pack(">bd", 4, value)


def record(client: ThriftClient, device: str = "root.a.d", cells: bytes | None = None, time: int = 5) -> Any:
    return idl().TSInsertRecordReq(client.session, device, ["x"], double(1.5) if cells is None else cells, time)


def records(client: ThriftClient, cells: list[bytes]) -> Any:
    count = len(cells)
    devices = [f"root.a.d{i}" for i in range(count)]
    return idl().TSInsertRecordsReq(client.session, devices, [["x"]] * count, cells, list(range(count)))


def query(client: ThriftClient, text: str = "SELECT", fetch: int | None = 10, timeout: int | None = None) -> Any:
    return idl().TSExecuteStatementReq(client.session, text, 1, fetch, timeout)


def fetch(client: ThriftClient, query_id: int, rows: int = 10, timeout: int = 5000) -> Any:
    return idl().TSFetchResultsReq(client.session, "SELECT", rows, query_id, True, timeout)


async def test_login_checks_password_protocol_version_and_time_zone(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire, login=False)
    response = await client.open()
    assert (response.status.code, response.status.message, response.serverProtocolVersion) == (
        200,
        "Login successfully",
        2,
    )
    assert response.sessionId == 1
    assert response.configuration is None
    wrong = await client.open(password="x")
    assert (wrong.status.code, wrong.sessionId, wrong.serverProtocolVersion) == (600, -1, 2)
    old = await client.open(protocol=1)
    assert old.status.code == 203
    assert old.status.message == "The version is incompatible, please upgrade to 0.12.5"
    assert (await client.open(zone="Mars/Base")).status.code == 402


async def test_set_time_zone_normalizes_valid_zones_and_rejects_unknown_ones(
    served: RunningService, wire: Wire
) -> None:
    client = await served.connect(wire)
    for text, canonical in (("+0000", "Z"), ("Asia/Shanghai", "Asia/Shanghai"), ("GMT+8", "GMT+08:00")):
        status = await client.call("setTimeZone", idl().TSSetTimeZoneReq(client.session, text))
        assert status.code == 200
        response = await client.call("getTimeZone", client.session)
        assert (response.status.code, response.timeZone) == (200, canonical)
    status = await client.call("setTimeZone", idl().TSSetTimeZoneReq(client.session, "nowhere"))
    assert status.code == 403
    assert status.message.startswith("[SET_TIME_ZONE_ERROR] Exception occurred while setting time zone. ")
    assert (await client.call("getTimeZone", 99)).timeZone == "Unknown time zone"


async def test_data_calls_require_login_on_same_connection(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire, login=False)
    other = await served.connect(wire)
    properties = await client.call("getProperties")
    assert (properties.version, properties.timestampPrecision) == ("0.12.5", "ms")
    assert properties.supportedTimeAggregationOperations == ["max_time", "min_time"]
    assert await client.call("requestStatementId", 0) > 0
    client.session = other.session  # another connection's session id is not valid here
    assert (await client.call("executeStatement", query(client))).status.code == 601
    assert (await client.call("insertRecord", record(client))).code == 601
    fetched = await client.call("fetchResults", fetch(client, 1))
    assert (fetched.status.code, fetched.hasResultSet, fetched.isAlign) == (601, False, False)
    assert fetched.status.message
    assert (await client.call("closeSession", idl().TSCloseSessionReq(other.session))).code == 601
    assert (await client.call("testInsertRecord", record(client, cells=b"\x07"))).code == 200
    assert served.handler.calls == []


async def test_query_is_fetched_in_pages_and_closed_at_end(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    response = await client.call("executeQueryStatement", query(client))
    assert (response.status.code, response.status.message) == (200, None)
    assert response.columns == ["root.a.x", "root.a.y", "root.a.x"]
    assert response.dataTypeList == ["INT32", "TEXT", "INT32"]
    assert response.columnNameIndexMap == {"root.a.x": 0, "root.a.y": 1}
    assert (response.ignoreTimeStamp, response.operationType) == (None, "QUERY")
    assert response.nonAlignQueryDataSet is None
    block = response.queryDataSet
    assert block.time == np.arange(10, dtype=">i8").tobytes()
    assert len(block.valueList) == len(block.bitmapList) == 2
    assert block.valueList[0] == np.array([0, 2, 3, 5, 6, 8, 9], ">i4").tobytes()
    assert block.bitmapList[0] == bytes([0b10110110, 0b11000000])
    assert block.valueList[1][:10] == b"\0\0\0\x06text 0"
    counts = []
    for _ in range(3):
        fetched = await client.call("fetchResults", fetch(client, response.queryId))
        counts.append((fetched.hasResultSet, len(fetched.queryDataSet.time) // 8, fetched.isAlign))
    assert counts == [(True, 10, True), (True, 5, True), (False, 0, True)]
    assert served.handler.result.closed == 1
    assert (await client.call("fetchResults", fetch(client, response.queryId))).status.code == 400
    for _ in range(2):
        close = idl().TSCloseOperationReq(client.session, response.queryId, 1)
        assert (await client.call("closeOperation", close)).code == 200
    assert (await client.call("closeOperation", idl().TSCloseOperationReq(client.session, 1))).code == 501


async def test_close_operation_without_statement_id_releases_query(served: RunningService, wire: Wire) -> None:
    """`closeOperation` releases a query even without a statement id.

    The stock Go client sends only the query id. It gets status 501, but the result must be closed.
    """
    client = await served.connect(wire)
    response = await client.call("executeQueryStatement", query(client))
    assert served.handler.result.closed == 0
    assert (
        await client.call("closeOperation", idl().TSCloseOperationReq(client.session, response.queryId))
    ).code == 501
    assert served.handler.result.closed == 1
    assert (await client.call("fetchResults", fetch(client, response.queryId))).status.code == 400


async def test_update_rpc_accepts_ddl_and_query_rpc_rejects_it(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    update = await client.call("executeUpdateStatement", query(client, "CREATE", fetch=None))
    assert (update.status.code, update.status.message) == (200, "Execute successfully")
    assert update.queryId is not None
    assert update.columns is None
    assert (await client.call("executeQueryStatement", query(client, "CREATE"))).status.code == 400
    call = served.handler.calls[0]
    assert call[:3] == ("execute", "CREATE", "update")
    assert call[3]["fetch_rows"] == limits.FETCH_ROWS_DEFAULT
    assert call[3]["timeout_ms"] == 0  # the default for the statement


async def test_cancel_and_close_operation_release_result(served: RunningService) -> None:
    client = await served.connect()
    first = await client.call("executeStatement", query(client))
    assert first.queryId
    cancel = idl().TSCancelOperationReq(client.session, first.queryId)
    assert (await client.call("cancelOperation", cancel)).code == 200
    assert (await client.call("cancelOperation", cancel)).code == 200, "as closeOperation: it may be over already"
    assert served.handler.result.closed == 1
    served.handler.result = None
    await client.call("executeStatement", query(client))
    assert (await client.call("closeOperation", idl().TSCloseOperationReq(client.session, None, 1))).code == 200
    assert served.handler.result.closed == 1


async def call_and_cancel(
    served: RunningService, client: ThriftClient, method: str, request: Any, query_id: int
) -> Any:
    """Send a call, cancel its query while it runs, and return the call's response."""
    served.handler.killed = asyncio.Event()
    await client.send(message(BINARY, method, request))
    await served.settle(lambda: len(served.handler.calls) == 1)
    cancel = idl().TSCancelOperationReq(client.session, query_id)
    await client.send(message(BINARY, "cancelOperation", cancel))
    response = client.unpack(method, await client.receive())
    assert client.unpack("cancelOperation", await client.receive()).code == 200
    return response


@pytest.mark.parametrize("method", ["executeStatement", "executeQueryStatement", "executeUpdateStatement"])
async def test_pipelined_cancel_operation_stops_running_statement(served: RunningService, method: str) -> None:
    client = await served.connect()
    response = await call_and_cancel(served, client, method, query(client), 0)
    assert (response.status.code, served.handler.ended) == (411, [1])


async def test_cancel_with_wrong_query_or_session_id_has_no_effect(served: RunningService) -> None:
    client = await served.connect()
    served.handler.killed = asyncio.Event()
    await client.send(message(BINARY, "executeStatement", query(client)))
    await served.settle(lambda: len(served.handler.calls) == 1)
    for session, number in ((client.session, 77), (client.session + 1, 0)):
        await client.send(message(BINARY, "cancelOperation", idl().TSCancelOperationReq(session, number)))
    await client.send(message(BINARY, "getTimeZone", client.session))
    await asyncio.sleep(0.02)
    assert served.handler.ended == []
    served.handler.killed.set()
    codes = [client.unpack("executeStatement", await client.receive()).status.code]
    codes += [client.unpack("cancelOperation", await client.receive()).code for _ in range(2)]
    assert codes == [411, 200, 601]
    assert client.unpack("getTimeZone", await client.receive()).status.code == 200


async def test_disconnect_cancels_query_started_by_execute_statement(served: RunningService) -> None:
    served.handler.killed = asyncio.Event()
    client = await served.connect()
    await client.send(message(BINARY, "executeStatement", query(client)))
    await served.settle(lambda: len(served.handler.calls) == 1)
    client.writer.transport.abort()
    await served.settle(lambda: served.handler.ended == [1])
    await served.settle(lambda: served.service.connections == 0)


async def test_query_timeout_returns_701_and_cancels_handler(served: RunningService) -> None:
    client = await served.connect()
    served.handler.wait = asyncio.Event()
    response = await client.call("executeQueryStatement", query(client, timeout=20))
    assert response.status.code == 701
    assert response.status.message.startswith("Current query is time out")
    assert served.handler.cancelled == 1


async def test_unaligned_result_is_paged_per_column(served: RunningService, wire: Wire) -> None:
    header = ResultHeader(["a", "b"], [DataType.INT32, DataType.INT32], None, "QUERY", {"a": 0, "b": 1}, True)
    series = [(np.arange(n, dtype=np.int64), Column(DataType.INT32, np.arange(n, dtype=np.int32))) for n in (3, 12)]
    served.handler.result = FakeResult(header, None, series)
    client = await served.connect(wire)
    response = await client.call("executeStatement", query(client))
    assert response.queryDataSet is None
    assert [len(times) // 8 for times in response.nonAlignQueryDataSet.timeList] == [3, 10]
    fetched = await client.call("fetchResults", fetch(client, response.queryId))
    assert (fetched.hasResultSet, fetched.isAlign) == (True, False)
    assert [len(times) // 8 for times in fetched.nonAlignQueryDataSet.timeList] == [0, 2]
    fetched = await client.call("fetchResults", fetch(client, response.queryId))
    assert (fetched.hasResultSet, fetched.isAlign) == (False, False)


async def test_calls_after_failed_login_repeat_login_error(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire, login=False)
    assert (await client.call("setTimeZone", idl().TSSetTimeZoneReq(-1, "UTC"))).code == 601
    refused = (await client.open(password="x")).status
    after = await client.call("setTimeZone", idl().TSSetTimeZoneReq(-1, "UTC"))
    assert (after.code, after.message) == (600, refused.message)
    assert (await client.call("insertRecord", record(client))).code == 600
    assert (await client.open()).status.code == 200
    assert (await client.call("setTimeZone", idl().TSSetTimeZoneReq(-1, "UTC"))).code == 601


async def test_get_time_zone_works_from_another_connection(served: RunningService, wire: Wire) -> None:
    first, second = await served.connect(wire), await served.connect(wire)
    assert (await first.call("setTimeZone", idl().TSSetTimeZoneReq(first.session, "Asia/Tokyo"))).code == 200
    assert (await second.call("getTimeZone", first.session)).timeZone == "Asia/Tokyo"
    await first.close()
    await served.settle(lambda: served.service.connections == 1)
    assert (await second.call("getTimeZone", first.session)).timeZone == "Unknown time zone"


@pytest.mark.slow
async def test_large_rows_are_split_across_responses(served: RunningService) -> None:
    count, text = 40, b"x" * limits.MIB
    header = ResultHeader(["t"], [DataType.TEXT], True, "SHOW")
    rows = RowBatch(np.arange(count, dtype=np.int64), [Column(DataType.TEXT, TextColumn.full(count, text))])
    served.handler.result = FakeResult(header, rows)
    client = await served.connect()
    response = await client.call("executeStatement", query(client, fetch=1000))
    seen = len(response.queryDataSet.time) // 8
    assert 1 <= seen <= 14
    while True:
        fetched = await client.call("fetchResults", fetch(client, response.queryId, 1000))
        if not fetched.hasResultSet:
            break
        assert len(fetched.queryDataSet.valueList[0]) < limits.RESPONSE_BYTES_MAX
        seen += len(fetched.queryDataSet.time) // 8
    assert seen == count


@pytest.mark.slow
async def test_response_never_exceeds_client_frame_limit(served: RunningService) -> None:
    """A query response never exceeds the client's frame size limit.

    The header counts towards the limit. A single row that exceeds it fails and closes the query.
    """
    names = [f"count(root.plant.{'turbine' * 12}.{number})" for number in range(20_000)]
    header = ResultHeader(
        names, [DataType.INT64] * len(names), False, "GROUP_BY_TIME", {name: index for index, name in enumerate(names)}
    )
    rows = RowBatch(np.arange(100), [Column(DataType.INT64, np.arange(100))] * len(names))
    served.handler.result = FakeResult(header, rows)
    client = await served.connect()
    await client.send(message(client.wire, "executeQueryStatement", query(client, fetch=1000)))
    first = await client.receive()
    assert 10_000_000 < len(first) <= limits.RESPONSE_FRAME_BYTES_MAX
    text = ResultHeader(["t"], [DataType.TEXT], True, "SHOW")
    long = RowBatch(np.arange(1), [Column(DataType.TEXT, TextColumn.full(1, b"x" * limits.RESPONSE_FRAME_BYTES_MAX))])
    result = served.handler.result = FakeResult(text, long)
    refused = (await client.call("executeStatement", query(client))).status
    assert refused.code == 411
    assert "fewer columns" in refused.message
    assert result.closed == 1


async def test_a_fetch_that_fails_raises_in_the_python_client(served: RunningService) -> None:
    result = served.handler.result = FakeResult(SAMPLE_HEADER, sample(30))
    client = await served.connect()
    response = await client.call("executeStatement", query(client))
    result.fail = CallerError(Status.QUERY_PROCESS_ERROR, "the query was killed")
    with pytest.raises(TApplicationException, match="the query was killed"):
        await client.call("fetchResults", fetch(client, response.queryId, timeout=1_000))


async def test_failing_fetch_ends_the_query(served: RunningService) -> None:
    result = served.handler.result = FakeResult(SAMPLE_HEADER, sample(30))
    client = await served.connect()
    response = await client.call("executeStatement", query(client))
    result.fail = CallerError(Status.QUERY_PROCESS_ERROR, "the cursor expired")
    assert (await client.call("fetchResults", fetch(client, response.queryId))).status.message == "the cursor expired"
    assert (await client.call("fetchResults", fetch(client, response.queryId))).status.code == 400
    assert result.closed == 1


async def test_batch_statement_reports_status_per_statement(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    good = await client.call("executeBatchStatement", idl().TSExecuteBatchStatementReq(client.session, ["a", "b"]))
    assert (good.code, good.subStatus) == (200, None)
    bad = await client.call(
        "executeBatchStatement", idl().TSExecuteBatchStatementReq(client.session, ["a", "bad", "c"])
    )
    assert (bad.code, bad.message) == (506, f"1 of 3 failed; the first: {bad.subStatus[1].message}")
    assert [part.code for part in bad.subStatus] == [200, 401, 200]


async def test_schema_rpcs_pass_their_arguments_to_handler(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    number = client.session
    assert (await client.call("setStorageGroup", number, "root.a")).code == 200
    assert (await client.call("deleteStorageGroups", number, ["root.a"])).code == 200
    assert (await client.call("deleteTimeseries", number, ["root.a.b.c"])).code == 200
    assert (await client.call("deleteData", idl().TSDeleteDataReq(number, ["root.a.b.c"], -5, 5))).code == 200
    spec = idl().TSCreateTimeseriesReq(number, "root.a.b.c", 1, 2, 1, None, {"k": "v"}, None, "alias")
    assert (await client.call("createTimeseries", spec)).code == 200
    multi = idl().TSCreateMultiTimeseriesReq(number, ["root.a.b.c", "root.a.b.d"], [1, 2], [0, 0], [1, 1])
    multi.measurementAliasList = ["m", "n"]
    assert (await client.call("createMultiTimeseries", multi)).code == 200
    kinds = [call[0] for call in served.handler.calls]
    assert kinds[:4] == ["set_storage_group", "delete_storage_groups", "delete_timeseries", "delete_data"]
    (_, (single,), is_multi), (_, two, _) = served.handler.calls[4:]
    assert (single.path, single.type, single.encoding, single.compressor, single.tags, single.alias) == (
        "root.a.b.c", 1, 2, 1, {"k": "v"}, "alias",
    )  # fmt: skip
    assert not is_multi
    assert [(spec.path, spec.alias, spec.tags) for spec in two] == [
        ("root.a.b.c", "m", None),
        ("root.a.b.d", "n", None),
    ]
    multi.dataTypes = [1]
    assert (await client.call("createMultiTimeseries", multi)).code == 318
    served.handler.fail = CallerError(Status.MULTIPLE_ERROR, "", [None, CallerError(Status.TIMESERIES_NOT_EXIST, "b")])
    deleted = await client.call("deleteTimeseries", number, ["a", "b"])
    assert (deleted.code, [(part.code, part.message) for part in deleted.subStatus]) == (506, [(200, None), (304, "b")])


async def test_metadata_and_raw_query_rpcs_return_handler_results(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)

    async def fetch_metadata(kind: str, path: str | None = None) -> Any:
        return await client.call("fetchMetadata", idl().TSFetchMetadataReq(client.session, kind, path))

    assert (await fetch_metadata("METADATA_IN_JSON")).metadataInJson == "text"
    assert (await fetch_metadata("COLUMN", "root.a")).dataType == "text"
    assert (await fetch_metadata("ALL_COLUMNS", "root")).columnsList == ["root.a", "root.b"]
    wrong = await fetch_metadata("OTHER")
    assert (wrong.status.code, wrong.status.message) == (303, "OTHER")
    raw = idl().TSRawDataQueryReq(client.session, ["root.a.x"], 2, 1, 9, 1)
    response = await client.call("executeRawDataQuery", raw)
    assert len(response.queryDataSet.time) == 16
    assert served.handler.calls[-1] == ("raw_query", ["root.a.x"], 1, 9)


async def test_template_rpcs_of_0_12_reach_handler(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    template = idl().TSCreateSchemaTemplateReq(client.session, "t", ["a"], [["m", "n"]], [[1, 2]], [[0, 0]], [1])
    assert (await client.call("createSchemaTemplate", template)).code == 200
    assert served.handler.calls[-1][1].measurements == [["m", "n"]]
    assert (
        await client.call("setSchemaTemplate", idl().TSSetSchemaTemplateReq(client.session, "t", "root.a"))
    ).code == 200
    assert served.handler.calls[-1] == ("set_template", "t", "root.a")
    newer = idl().TSCreateSchemaTemplateReq(client.session, "t")
    assert (await client.call("createSchemaTemplate", newer)).code == 703


async def test_unsupported_and_unknown_rpcs_fail_without_closing_session(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    prune = await client.call("pruneSchemaTemplate", idl().TSPruneSchemaTemplateReq(client.session, "t", "x"))
    assert prune.code == 703
    assert "pruneSchemaTemplate" in prune.message
    await client.send(wire.head(1, "dance", 7) + b"\0")
    with pytest.raises(TApplicationException) as caught:
        client.unpack("dance", await client.receive())
    assert caught.value.type == 1
    assert (await client.call("executeStatement", query(client, "DROP"))).status.code == 200  # still served


async def test_insert_rpcs_pass_rows_to_handler_and_return_redirects(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    served.handler.redirect = Redirect("host", 6667)
    response = await client.call("insertRecord", record(client))
    assert (response.code, response.message) == (200, "Execute successfully")
    assert (response.redirectNode.ip, response.redirectNode.port) == ("host", 6667)
    _, (rows,), kind = served.handler.calls[-1]
    assert isinstance(rows, RowBlock)
    assert kind is InsertKind.RECORD
    assert bytes(rows.packed) == struct.pack(">q", 5) + double(1.5)
    response = await client.call("insertRecords", records(client, [double(1), double(2)]))
    assert (response.code, response.redirectNode, response.subStatus) == (200, None, None)
    times, cells = np.array([3, 1], ">i8").tobytes(), np.array([1, 2, 3, 4], ">i4").tobytes()
    tablet = idl().TSInsertTabletReq(client.session, "root.a.d", ["x", "y"], cells, times, [1, 1], 2)
    response = await client.call("insertTablet", tablet)
    assert response.redirectNode.port == 6667
    block = served.handler.calls[-1][1][0]
    assert isinstance(block, Tablet)
    assert [column.tolist() for column in block.columns] == [[1, 2], [3, 4]]
    single = idl().TSInsertRecordsOfOneDeviceReq(client.session, "root.a.d", [["x"]], [double(1)], [1])
    response = await client.call("insertRecordsOfOneDevice", single)
    assert (response.code, [part.code for part in response.subStatus]) == (200, [200])
    tablet.size, tablet.values, tablet.timestamps = 0, b"", b""
    calls = len(served.handler.calls)
    assert (await client.call("insertTablet", tablet)).code == 200
    assert len(served.handler.calls) == calls


async def test_insert_errors_are_reported_at_index_of_failed_record(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    mismatch = CallerError(Status.STORAGE_ENGINE_ERROR, "DataType mismatch")
    served.handler.fail = CallerError(Status.MULTIPLE_ERROR, "", [None, mismatch])
    cells = [double(1), b"\x04\x00", double(3)]  # the second is refused here, the third by the handler
    response = await client.call("insertRecords", records(client, cells))
    assert (response.code, [part.code for part in response.subStatus]) == (506, [200, 318, 313])
    assert all(part.message for part in response.subStatus[1:])
    served.handler.fail = CallerError(Status.NO_LEADER, "nobody leads")  # fails every record that reaches the handler
    response = await client.call("insertRecords", records(client, cells))
    assert (response.code, [part.code for part in response.subStatus]) == (506, [702, 318, 702])
    served.handler.fail = CallerError(Status.MULTIPLE_ERROR, "", [None, mismatch])
    single = idl().TSInsertRecordsOfOneDeviceReq(client.session, "root.a.d", [["x"]] * 2, cells[::2], [1, 2])
    response = await client.call("insertRecordsOfOneDevice", single)
    assert (response.code, [part.code for part in response.subStatus]) == (506, [313])
    assert response.message == "1 of 2 failed; the first: DataType mismatch"
    served.handler.fail = mismatch
    assert (await client.call("insertRecord", record(client))).code == 313
    assert (await client.call("insertRecords", records(client, cells[::2]))).code == 313  # refused as a whole
    assert (await client.call("insertRecords", records(client, []))).code == 411
    single = idl().TSInsertRecordsOfOneDeviceReq(client.session, "root.a.d", [], [], [])
    assert (await client.call("insertRecordsOfOneDevice", single)).code == 200
    uneven = records(client, cells)
    uneven.timestamps = [1]
    response = await client.call("insertRecords", uneven)
    assert response.code == 318
    assert "3, 3, 3, 1" in response.message


async def test_tablet_inserts_report_status_per_row_or_tablet(served: RunningService) -> None:
    client = await served.connect()
    ttl = CallerError(Status.OUT_OF_TTL, "too old")
    served.handler.fail = CallerError(Status.MULTIPLE_ERROR, "", [ttl, None])
    times = np.array([1, 2], ">i8").tobytes()
    tablet = idl().TSInsertTabletReq(client.session, "root.a.d", ["x"], times, times, [2], 2)
    response = await client.call("insertTablet", tablet)
    assert (response.code, [part.code for part in response.subStatus]) == (506, [305, 200])
    served.handler.fail = CallerError(Status.MULTIPLE_ERROR, "", [None, ttl])
    tablets = idl().TSInsertTabletsReq(
        client.session, ["root.a.d"] * 4, [["x"]] * 4, [times] * 3 + [b""], [times] * 3 + [b""], [[2], [9], [2], [2]],
        [2, 2, 2, 0],
    )  # fmt: skip
    response = await client.call("insertTablets", tablets)
    assert (response.code, [part.code for part in response.subStatus]) == (506, [200, 318, 305, 200])


async def test_string_record_inserts_reach_handler_as_text_rows(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    req = idl().TSInsertStringRecordReq(client.session, "root.a.d", ["x", "y"], ["1.5", ""], 5)
    assert (await client.call("insertStringRecord", req)).code == 200
    _, (row,), kind = served.handler.calls[-1]
    assert (row.values, row.time, kind) == (["1.5", ""], 5, InsertKind.STRING_RECORD)
    req.measurements, req.values = [], []
    assert (await client.call("insertStringRecord", req)).code == 411
    many = idl().TSInsertStringRecordsReq(
        client.session, ["a", "b", "c"], [["x", "y"], ["x"], ["x", "y"]], [["1", ""], [""], ["1"]], [1, 2, 3]
    )
    response = await client.call("insertStringRecords", many)
    assert [part.code for part in response.subStatus] == [200, 200, 318]
    _, (row,), _ = served.handler.calls[-1]
    assert (row.device, row.measurements, row.values) == ("a", ("x",), ["1"])
    untyped = b"\xff" + struct.pack(">i2s", 2, b"12") + double(1.5)
    req = idl().TSInsertRecordReq(client.session, "root.a.d", ["x", "y"], untyped, 9)
    assert (await client.call("insertRecord", req)).code == 200
    _, (row,), _ = served.handler.calls[-1]
    assert (row.values, row.types) == (["12", "1.5"], (None, DataType.DOUBLE))


async def test_unexpected_exception_is_logged_and_returns_500(
    served: RunningService, wire: Wire, caplog: pytest.LogCaptureFixture
) -> None:
    client = await served.connect(wire)
    served.handler.fail = ValueError("wrong 5")
    with caplog.at_level(logging.ERROR):
        response = await client.call("executeStatement", query(client, "SELECT `{}`, 'text'"))
        assert response.status.code == 500
        assert response.status.message == (
            '[INTERNAL_SERVER_ERROR] Exception occurred while executing "SELECT `{}`, ***". ValueError: wrong 5'
        )
        assert (await client.call("insertRecord", record(client))).code == 500
    logged = [(entry.name, entry.exc_info is not None) for entry in caplog.records]
    assert logged == [("iotdb_cluster.rpc.clients.service", True)] * 2
    assert served.faults == []
    served.handler.fail = InvariantViolation("1 is 2")
    with caplog.at_level(logging.CRITICAL):
        assert (await client.call("insertRecord", record(client))).code == 500
    assert served.faults == [served.handler.fail]


async def test_closed_connection_releases_its_open_result(served: RunningService) -> None:
    client = await served.connect()
    result = served.handler.result = FakeResult(SAMPLE_HEADER, sample(30))
    await client.call("executeStatement", query(client))
    served.handler.wait = asyncio.Event()
    await client.send(b"")  # an empty frame closes the connection
    await served.settle(lambda: served.service.connections == 0)
    assert result.closed == 1

    client = await served.connect()
    await client.send(b"")
    await served.settle(lambda: served.service.connections == 0)


async def test_disconnect_cancels_queries_but_not_writes(served: RunningService) -> None:
    served.handler.wait = asyncio.Event()
    reader = await served.connect()
    await reader.send(message(BINARY, "executeQueryStatement", query(reader)))
    await served.settle(lambda: len(served.handler.calls) == 1)
    reader.writer.transport.abort()
    await served.settle(lambda: served.handler.cancelled == 1)
    writer = await served.connect()
    await writer.send(message(BINARY, "insertRecord", record(writer)))
    await served.settle(lambda: len(served.handler.calls) == 2)
    writer.writer.transport.abort()
    await asyncio.sleep(0.02)
    assert served.handler.cancelled == 1
    served.handler.wait.set()
    await served.settle(lambda: served.service.connections == 0)


@pytest.mark.parametrize(
    "junk",
    [
        b"\xff\xff\xff\xff",
        b"\x80\x00\x00\x00",
        struct.pack(">i", limits.FRAME_BYTES_MAX + 1),
        struct.pack(">i", limits.FRAME_BYTES_BEFORE_LOGIN_MAX + 1),
        b"GET / HTTP/1.1\r\n\r\n",
        struct.pack(">i", 4) + b"\x80\x02\x00\x01",
        struct.pack(">i", 3) + b"\x82\x00\x00",
        struct.pack(">i", 9) + b"\x80\x01\x00\x01\x7f\xff\xff\xff\x00",
        struct.pack(">i", 16) + b"\x80\x01\x00\x02\x00\x00\x00\x04abcd\x00\x00\x00\x00",
    ],
)
async def test_invalid_frame_closes_only_its_connection(served: RunningService, junk: bytes) -> None:
    other = await served.connect()
    client = await served.connect(login=False)
    client.writer.write(junk)
    assert await client.gone()
    assert (await other.call("executeStatement", query(other, "DROP"))).status.code == 200


async def test_missing_rpc_argument_returns_protocol_error(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    for name in ("insertRecord", "executeStatement", "insertTablet"):
        whole = message(wire, name, None)
        await client.send(whole)
        with pytest.raises(TApplicationException) as caught:
            client.unpack(name, await client.receive())
        assert caught.value.type == 7
        assert name in caught.value.message
    assert (await client.call("executeStatement", query(client, "DROP"))).status.code == 200


async def test_truncated_rpc_arguments_return_protocol_error(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    for name, request in (("insertRecord", record(client)), ("executeStatement", query(client, "DROP"))):
        whole = message(wire, name, request)
        start = wire.message(whole, 0).body
        for stop in range(start, len(whole)):
            await client.send(whole[:stop])
            with pytest.raises(TApplicationException) as caught:
                client.unpack(name, await client.receive())
            assert caught.value.type == 7
    assert served.handler.calls == []


async def test_partial_frame_memory_is_released_on_disconnect(served: RunningService) -> None:
    client = await served.connect()
    client.writer.write(struct.pack(">i", 1000) + b"\x80\x01")
    await asyncio.sleep(0.02)
    assert served.service.budget.used == 6
    await client.close()
    await served.settle(lambda: served.service.connections == 0)
    assert served.service.budget.used == 0


async def test_pipelined_calls_get_responses_in_order(served: RunningService) -> None:
    client = await served.connect()
    calls = 500
    data = b""
    for number in range(calls):
        call = message(BINARY, "executeStatement", query(client, f"DROP {number}"), seqid=number)
        data += struct.pack(">i", len(call)) + call
    client.writer.write(data)
    for number in range(calls):
        assert BINARY.message(await client.receive(), 0).seqid == number
    assert [call[1] for call in served.handler.calls] == [f"DROP {number}" for number in range(calls)]


async def test_pipelined_requests_are_buffered_only_up_to_limit(
    served: RunningService, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken: list[int] = []
    take = FramedConnection.data_received

    def counted(self: FramedConnection, data: bytes) -> None:
        taken.append(len(data))
        take(self, data)

    monkeypatch.setattr(FramedConnection, "data_received", counted)
    served.handler.wait = asyncio.Event()
    client = await served.connect()
    call = message(BINARY, "executeStatement", query(client, "x" * 50_000))
    client.writer.write((struct.pack(">i", len(call)) + call) * 400)  # 20 MB
    await asyncio.sleep(0.3)
    assert len(served.handler.calls) == 1
    assert sum(taken) <= 2 * limits.MIB
    served.handler.wait.set()
    await served.settle(lambda: len(served.handler.calls) == 400)


async def test_service_pauses_client_that_does_not_read_responses(served: RunningService) -> None:
    header = ResultHeader(["t"], [DataType.TEXT], True, "SHOW")
    rows = RowBatch(np.zeros(1, np.int64), [Column(DataType.TEXT, TextColumn.full(1, b"x" * 8 * limits.MIB))])
    client = await served.connect()
    for _ in range(30):
        served.handler.result = FakeResult(header, rows)
        await client.send(message(BINARY, "executeStatement", query(client)))
    await asyncio.sleep(0.3)
    assert len(served.handler.calls) <= 3
    client.writer.transport.abort()
    await served.settle(lambda: served.service.connections == 0)


async def test_large_tablet_and_statement_are_accepted(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire)
    rows = 100_000
    times = np.arange(rows, dtype=">i8").tobytes()
    tablet = idl().TSInsertTabletReq(client.session, "root.a.d", ["x", "y"], times * 2, times, [2, 2], rows)
    assert (await client.call("insertTablet", tablet)).code == 200
    assert len(served.handler.calls[-1][1][0]) == rows
    assert (await client.call("executeStatement", query(client, "DROP " + "x" * 2 * limits.MIB))).status.code == 200


async def test_connection_over_limit_is_closed(served: RunningService) -> None:
    served.service.limits.connections_max = 1
    first = await served.connect()
    second = await served.connect(login=False)
    assert await second.gone()
    assert (await first.call("executeStatement", query(first, "DROP"))).status.code == 200


async def test_stalled_frame_is_evicted_when_active_client_needs_memory(
    served: RunningService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("iotdb_cluster.rpc.transfer_buffers.STALL_S", 0)
    buffers = served.service.buffers
    buffers.soft_bytes = limits.MIB
    stalled, active = await served.connect(), await served.connect()
    stalled.writer.write((2 * limits.MIB).to_bytes(4) + bytes(limits.MIB))
    await served.settle(lambda: buffers.used_bytes == limits.MIB)
    assert (await active.call("executeStatement", query(active, "DROP " + "x" * 2 * limits.MIB))).status.code == 200
    assert await stalled.gone()
    assert buffers.used_bytes == 0


async def test_connections_are_refused_near_file_descriptor_limit(
    served: RunningService, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await served.connect()
    monkeypatch.setattr(resource, "getrlimit", lambda _: (first.writer.get_extra_info("socket").fileno(),) * 2)
    assert await (await served.connect(login=False)).gone()
    assert (await first.call("executeStatement", query(first, "DROP"))).status.code == 200
    monkeypatch.undo()
    await served.connect()


async def test_query_over_session_limit_is_rejected_and_closed(
    served: RunningService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("iotdb_cluster.rpc.clients.cursors.SESSION_QUERIES_MAX", 2)
    client = await served.connect()
    results = []
    codes = []
    for _ in range(3):
        served.handler.result = None
        codes.append((await client.call("executeStatement", query(client))).status.code)
        results.append(served.handler.result)
    assert codes == [200, 200, 411]
    assert [result.closed for result in results] == [0, 0, 1]


async def test_closing_service_cancels_calls_and_disconnects_clients(served: RunningService) -> None:
    served.handler.wait = asyncio.Event()
    client = await served.connect()
    await client.send(message(BINARY, "insertRecord", record(client)))
    await served.settle(lambda: len(served.handler.calls) == 1)
    await served.service.close()
    assert await client.gone()
    assert served.handler.cancelled == 1
    assert served.service.connections == 0
