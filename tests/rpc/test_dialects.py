"""Tests the status codes and calls that differ between client releases."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from thriftpy2.thrift import TPayload, TType

from iotdb_cluster.common import limits
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import V0_12, V0_13, V1_0
from iotdb_cluster.rpc.clients.methods import NOT_SUPPORTED
from iotdb_cluster.rpc.clients.template_calls import create_statement
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import Wire
from iotdb_cluster.rpc.handler import ResultHeader
from tests.rpc.fake_service import SAMPLE_HEADER, FakeResult, RunningService, ThriftClient, message

REDIRECTION_RECOMMEND = 400  # success to clients from 1.0 on
BAD_CELLS = b"\x63"


def query(client: ThriftClient, text: str = "SELECT", fetch: int = 10) -> Any:
    return idl().TSExecuteStatementReq(client.session, text, 1, fetch)


def fetch(session: int, query_id: int, statement: int = 1) -> Any:
    return idl().TSFetchResultsReq(session, "SELECT", 10, query_id, True, 5_000, statement)


async def connect(served: RunningService, wire: Wire, **configuration: str) -> Any:
    client = await served.connect(wire, login=False)
    assert (await client.open(**configuration)).status.code == 200
    return client


def test_error_never_maps_to_success_code_in_any_dialect() -> None:
    for code in Status:
        if code is Status.SUCCESS:
            continue
        for dialect in (V0_13, V1_0):
            assert dialect.status.code(CallerError(code, "why")) not in (200, REDIRECTION_RECOMMEND), code
        assert V0_12.status.code(CallerError(code, "why")) == code
    assert V1_0.status.code(CallerError(Status.METADATA_ERROR, "why", detailed_code=501)) == 501
    assert V0_13.status.code(CallerError(Status.METADATA_ERROR, "why", detailed_code=501)) == 303


@pytest.mark.parametrize(
    ("login", "codes"),
    [
        ({}, (601, 401, 506, 318, 400)),
        ({"version": "V_0_13"}, (601, 401, 506, 318, 411)),
        ({"version": "V_1_0"}, (802, 700, 302, 303, 301)),
        ({"version": "V_9_9"}, (802, 700, 302, 303, 301)),
    ],
    ids=["0.12", "0.13", "1.0", "not known yet"],
)
async def test_status_codes_match_client_version(
    served: RunningService, wire: Wire, login: dict[str, str], codes: tuple[int, ...]
) -> None:
    client = await connect(served, wire, **login)
    not_login, parse, several, parameter, execute = codes
    batch = await client.call("executeBatchStatement", idl().TSExecuteBatchStatementReq(client.session, ["a", "bad"]))
    assert (batch.code, [part.code for part in batch.subStatus]) == (several, [200, parse])
    assert batch.message
    assert batch.subStatus[1].message
    item = idl().TSInsertRecordReq(client.session, "root.a.d", ["x"], BAD_CELLS, 5)
    assert (await client.call("insertRecord", item)).code == parameter
    two = idl().TSInsertRecordsReq(client.session, ["root.a.d"] * 2, [["x"]] * 2, [BAD_CELLS, b"\1\0\0\0\1"], [1, 2])
    response = await client.call("insertRecords", two)
    if several == 302:  # from 1.0 on, the response is the first failure
        assert (response.code, response.subStatus) == (parameter, None)
    else:
        assert (response.code, [part.code for part in response.subStatus]) == (several, [parameter, 200])
        assert response.message.startswith("1 of 2 failed")
    served.handler.fail = CallerError(Status.EXECUTE_STATEMENT_ERROR, "")
    refused = await client.call("deleteTimeseries", client.session, ["root..x"])
    assert (refused.code, refused.message) == (execute, "EXECUTE_STATEMENT_ERROR")
    served.handler.fail = None
    if login:
        other = await served.connect(wire, login=False)
        wrong = await other.open(password="x", **login)
        assert wrong.status.code == (801 if not_login == 802 else 600)


async def test_need_retry_flag_is_sent_only_to_1_0_clients(served: RunningService, wire: Wire) -> None:
    old, new = await connect(served, wire), await connect(served, wire, version="V_1_0")
    for code, again in ((Status.NO_LEADER, True), (Status.WRITE_PROCESS_REJECT, True), (Status.PATH_ILLEGAL, False)):
        served.handler.fail = CallerError(code, "why")
        assert (await new.call("setStorageGroup", new.session, "root.a")).needRetry is again
        assert (await old.call("setStorageGroup", old.session, "root.a")).needRetry is None


async def test_v2_call_switches_session_to_1_0_dialect(served: RunningService, wire: Wire) -> None:
    """A V2 call such as `executeStatementV2` switches the session to the 1.0 dialect.

    Java and JDBC 1.0 identify themselves as 0.13, and Go clients send no version.
    """
    for configuration in ({}, {"version": "V_0_13"}):
        client = await connect(served, wire, **configuration)
        assert (await client.call("executeBatchStatement", batch(client))).code == 506
        assert (await client.call("executeStatementV2", query(client, "CREATE"))).status.code == 200
        assert (await client.call("executeBatchStatement", batch(client))).code == 302


def batch(client: ThriftClient) -> Any:
    return idl().TSExecuteBatchStatementReq(client.session, ["bad"])


async def test_every_execute_rpc_accepts_queries_and_updates_from_1_0_clients(
    served: RunningService, wire: Wire
) -> None:
    client = await connect(served, wire, version="V_1_0")
    for method in ("executeStatement", "executeQueryStatement", "executeUpdateStatement"):
        for name in (method, method + "V2"):
            assert (await client.call(name, query(client, "CREATE"))).columns is None
            served.handler.result = None
            response = await client.call(name, query(client))
            assert (response.status.code, len(response.columns)) == (200, 3)
            assert (response.queryDataSet is None, response.queryResult is None) == (name != method, name == method)


async def test_fetch_accepts_swapped_session_and_statement_ids(served: RunningService, wire: Wire) -> None:
    """`fetchResultsV2` accepts a request whose session id and statement id are swapped.

    The Python client 2.0 swaps the session id and the statement id after its first response.
    """
    client = await connect(served, wire, version="V_1_0")
    response = await client.call("executeQueryStatementV2", query(client))
    assert response.columns == ["root.a.x", "root.a.y", "root.a.x"]
    assert (response.columnNameIndexMap, response.ignoreTimeStamp) == ({"root.a.x": 0, "root.a.y": 1}, False)
    assert response.columnIndex2TsBlockColumnIndexList == [0, 1, 0]
    assert (response.moreData, response.tableModel, len(response.queryResult)) == (True, False, 1)
    swapped, statement, seen = client.session + 10, client.session, []
    for _ in range(3):
        more = await client.call("fetchResultsV2", fetch(swapped, response.queryId, statement))
        assert more.status.code == 200
        seen.append((more.hasResultSet, more.moreData, len(more.queryResult)))
    assert seen == [(True, True, 1), (True, True, 1), (False, False, 0)]
    assert served.handler.result.closed == 1
    close = idl().TSCloseOperationReq(swapped, response.queryId, statement)
    assert (await client.call("closeOperation", close)).code == 200
    assert (await client.call("closeSession", idl().TSCloseSessionReq(swapped))).code == 200
    assert (await client.call("executeQueryStatementV2", query(client))).status.code == 601  # the session is closed


async def test_wrong_session_id_from_0_13_client_is_rejected(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire, version="V_0_13")
    close = idl().TSCloseOperationReq(client.session + 10, 1, 1)
    assert (await client.call("closeOperation", close)).code == 601


async def test_query_is_closed_when_first_response_holds_all_rows(served: RunningService, wire: Wire) -> None:
    """The server closes a query whose first response holds all rows.

    JDBC then calls closeOperation with the statement id -1, which must succeed.
    """
    client = await connect(served, wire, version="V_1_0")
    header = ResultHeader(["b", "a"], [DataType.TEXT, DataType.INT32], True, "SHOW", {"a": 0, "b": 1})
    rows = RowBatch(np.arange(2), [Column.of(DataType.INT32, [1, 2]), Column.of(DataType.TEXT, ["x", "y"])])
    result = served.handler.result = FakeResult(header, rows)
    result.done = True
    response = await client.call("executeStatementV2", query(client))
    assert (response.moreData, response.ignoreTimeStamp, result.closed) == (False, True, 1)
    assert response.columnIndex2TsBlockColumnIndexList == [1, 0], "the rows have the columns in the order of the map"
    close = idl().TSCloseOperationReq(client.session, -1, -1)
    assert (await client.call("closeOperation", close)).code == 200
    lost = await client.call("fetchResultsV2", fetch(client.session, response.queryId))
    assert (lost.status.code, lost.hasResultSet) == (301, False)
    assert lost.status.message


async def test_duplicate_column_names_map_to_correct_result_columns(served: RunningService, wire: Wire) -> None:
    """Duplicate column names map to the correct columns of a result.

    TsBlock responses give each column's index. Clients that look up columns by name get the first match.
    """
    client = await connect(served, wire, version="V_1_0")
    kinds, indexes = [DataType.INT32, DataType.TEXT, DataType.INT32, DataType.INT32], (0, 1, 0, 2)
    header = ResultHeader(["i", "i", "i", "x"], kinds, True, "SHOW", physical=indexes)
    columns = [Column.of(DataType.INT32, [1]), Column.of(DataType.TEXT, ["a"]), Column.of(DataType.INT32, [3])]
    served.handler.result = FakeResult(header, RowBatch(np.arange(1), columns))
    response = await client.call("executeQueryStatementV2", query(client))
    assert response.columnIndex2TsBlockColumnIndexList == list(indexes)
    assert response.dataTypeList == ["INT32", "TEXT", "INT32", "INT32"]
    served.handler.result = FakeResult(header, RowBatch(np.arange(1), columns))
    response = await client.call("executeQueryStatement", query(client))
    assert response.dataTypeList == ["INT32"] * 4
    assert response.queryDataSet.valueList == [b"\0\0\0\1", b"\0\0\0\3"]


async def test_1_0_client_receives_date_and_blob_types(served: RunningService, wire: Wire) -> None:
    kinds, names = [DataType.INT32, DataType.TEXT, DataType.INT32], ("DATE", "BLOB", "DATE")
    header = ResultHeader(["n", "b", "n"], kinds, True, "SHOW", None, False, names)
    client = await connect(served, wire, version="V_1_0")
    rows = RowBatch(np.arange(2), [Column.of(DataType.INT32, [1, 2]), Column.of(DataType.TEXT, ["\xab\0", None])])
    served.handler.result = FakeResult(header, rows)
    response = await client.call("executeStatement", query(client))
    assert response.dataTypeList == list(names)
    assert response.queryDataSet.valueList[1] == b"\0\0\0\2\xab\0"


async def test_empty_result_has_columns_but_no_tsblocks(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    served.handler.result = FakeResult(SAMPLE_HEADER, None)
    response = await client.call("executeQueryStatementV2", query(client))
    assert (response.status.code, response.queryResult, response.moreData) == (200, [], False)
    assert len(response.columns) == 3


def executed_statements(served: RunningService) -> list[str]:
    return [call[1] for call in served.handler.calls if call[0] == "execute"]


async def test_raw_last_and_aggregation_rpcs_are_translated_to_sql(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    paths = ["root.a.x", "root.a.`b c`.**"]
    raw = idl().TSRawDataQueryReq(client.session, paths, 10, 1, 9, 1)
    last = idl().TSLastDataQueryReq(client.session, paths, 10, 4, 1)
    counts = idl().TSAggregationQueryReq(client.session, 1, paths, [0, 5])
    for method, request in (
        ("executeRawDataQuery", raw),
        ("executeLastDataQuery", last),
        ("executeAggregationQuery", counts),
    ):
        for name in (method, method + "V2"):
            served.handler.result = None
            response = await client.call(name, request)
            assert (response.status.code, response.queryResult is None) == (200, name == method)
    assert (
        executed_statements(served)[::2]
        == executed_statements(served)[1::2]
        == [
            "SELECT a.x, a.`b c`.** FROM root WHERE time >= 1 AND time < 9",
            "SELECT LAST a.x, a.`b c`.** FROM root WHERE time >= 4",
            "SELECT COUNT(a.x), MAX_TIME(a.`b c`.**) FROM root",
        ]
    )


async def test_aggregation_rpc_builds_group_by_and_rejects_invalid_arguments(
    served: RunningService, wire: Wire
) -> None:
    client = await connect(served, wire, version="V_1_0")
    request_type = idl().TSAggregationQueryReq
    for rest in ((0, 9), (0, 9, 3), (0, 9, 3, 2)):
        await client.call("executeAggregationQueryV2", request_type(client.session, 1, ["root.a.x"], [1], *rest))
    head = "SELECT AVG(a.x) FROM root"
    windows = [f"{head} GROUP BY ([0, 9), 3ms)", f"{head} GROUP BY ([0, 9), 3ms, 2ms)"]
    assert executed_statements(served) == [f"{head} WHERE time >= 0 AND time < 9", *windows]
    for wrong in (
        (["root.a.x"], [10]),
        (["root.a.x"], [99]),
        (["root.a.x"], [0, 0]),
        ([], []),
        (["root.a.x"], [0], None, None, 5),
    ):
        refused = (await client.call("executeAggregationQueryV2", request_type(client.session, 1, *wrong))).status
        assert refused.code == 303
        assert refused.message


@pytest.mark.parametrize(
    "path", ["root", "root..x", "a.b", "root.a b", "root.a, b", "root.a) FROM root.b --", "root.`a"]
)
async def test_last_query_rpc_rejects_invalid_paths(served: RunningService, wire: Wire, path: str) -> None:
    client = await connect(served, wire, version="V_1_0")
    last = idl().TSLastDataQueryReq(client.session, [path], 10, 4, 1)
    refused = (await client.call("executeLastDataQueryV2", last)).status
    assert (refused.code, refused.message) == (509, f"{path} is not a legal path")
    assert executed_statements(served) == []


async def test_raw_query_rpc_of_0_12_client_is_not_translated_to_sql(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire)
    raw = idl().TSRawDataQueryReq(client.session, ["root.a.x"], 10, 1, 9, 1)
    assert (await client.call("executeRawDataQuery", raw)).status.code == 200
    assert served.handler.calls == [("raw_query", ["root.a.x"], 1, 9)]


async def test_an_unknown_sql_dialect_is_refused_at_login(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire, login=False)
    refused = await client.open(version="V_1_0", sql_dialect="graph")
    assert (refused.status.code, refused.sessionId) == (205, -1)
    assert "sql_dialect=graph" in refused.status.message


def properties_in(client: ThriftClient, response: bytes) -> Any:
    """Decode a getProperties response as clients from 1.2 on do."""

    class Result(TPayload):  # type: ignore[misc]
        thrift_spec = {0: (TType.STRUCT, "success", idl().ServerPropertiesOf1_2, False)}  # noqa: RUF012
        default_spec = [("success", None)]  # noqa: RUF012

    return decode(client.wire, Result, response, client.wire.message(response, 0).body).success


async def test_server_properties_match_client_version(served: RunningService, wire: Wire) -> None:
    old = await connect(served, wire)
    info = await old.call("getProperties")
    assert (info.version, info.watermarkBitString, info.isReadOnly) == ("0.12.5", None, False)
    middle = await connect(served, wire, version="V_0_13")
    info = await middle.call("getProperties")
    assert info.version == "0.13.0"
    watermarks = (info.watermarkSecretKey, info.watermarkBitString)
    assert all(watermarks), "JDBC 0.13 lists nothing without them"
    assert info.watermarkParamMarkRate == info.watermarkParamMaxRightBit == 1
    new = await connect(served, wire, version="V_1_0")
    await new.send(message(wire, "getProperties"))
    modern = properties_in(new, await new.receive())
    assert (modern.version, modern.timestampPrecision, modern.isReadOnly) == ("2.0.1-beta", "ms", False)
    assert modern.thriftMaxFrameSize == limits.FRAME_BYTES_MAX
    assert modern.buildInfo


async def test_login_returns_timestamp_precision_only_to_1_0_clients(served: RunningService, wire: Wire) -> None:
    client = await served.connect(wire, login=False)
    assert (await client.open(version="V_1_0")).configuration == {"timestamp_precision": "ms"}
    for configuration in ({}, {"version": "V_0_13"}):
        assert (await client.open(**configuration)).configuration is None


async def test_connection_info_lists_sessions_only_after_login(served: RunningService, wire: Wire) -> None:
    first, second = await connect(served, wire, version="V_1_0"), await connect(served, wire)
    info = (await first.call("fetchAllConnectionsInfo")).connectionInfoList
    assert [item.userName for item in info] == ["root", "root"]
    assert {item.connectionId for item in info} == {
        "{}:{}".format(*client.writer.get_extra_info("sockname")) for client in (first, second)
    }
    assert min(item.logInTime for item in info) > 1_600_000_000_000
    anonymous = await served.connect(wire, login=False)
    assert (await anonymous.call("fetchAllConnectionsInfo")).connectionInfoList == []
    assert (await anonymous.call("testConnectionEmptyRPC")).code == 200
    assert (await first.call("getBackupConfiguration")).status.code == 200


async def test_fast_last_query_rpcs_are_translated_to_sql(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    device = idl().TSFastLastDataQueryForOneDeviceReq(client.session, "root.a", "root.a.d", ["x", "`y.z`"], 10, 1)
    response = await client.call("executeFastLastDataQueryForOneDeviceV2", device)
    assert (response.status.code, len(response.queryResult)) == (200, 1)
    served.handler.result = None
    prefix = idl().TSFastLastDataQueryForOnePrefixPathReq(client.session, ["root", "a"], 10, 1)
    assert (await client.call("executeFastLastDataQueryForOnePrefixPath", prefix)).status.code == 200
    assert executed_statements(served) == ["SELECT LAST a.d.x, a.d.`y.z` FROM root", "SELECT LAST a.** FROM root"]


async def test_insert_string_records_of_one_device_validates_list_lengths(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    request_type = idl().TSInsertStringRecordsOfOneDeviceReq
    good = request_type(client.session, "root.a.d", [["x", "y"], ["x"]], [["1", "'t'"], ["2"]], [5, 6])
    assert (await client.call("insertStringRecordsOfOneDevice", good)).code == 200
    name, rows, kind = served.handler.calls[0]
    assert (name, kind.one_device) == ("insert_text", True)
    assert [(row.device, row.measurements, row.values, row.time) for row in rows] == [
        ("root.a.d", ("x", "y"), ["1", "'t'"], 5),
        ("root.a.d", ("x",), ["2"], 6),
    ]
    uneven = request_type(client.session, "root.a.d", [["x", "y"], ["x"]], [["1"], ["2"]], [5, 6])
    response = await client.call("insertStringRecordsOfOneDevice", uneven)
    assert (response.code, response.subStatus) == (303, None)
    short = request_type(client.session, "root.a.d", [["x"]], [["1"]], [5, 6])
    assert (await client.call("insertStringRecordsOfOneDevice", short)).code == 303


@pytest.mark.parametrize("login", [{"version": "V_1_0"}, {}], ids=["1.0", "0.12"])
async def test_unsupported_rpcs_return_not_supported_status(
    served: RunningService, wire: Wire, login: dict[str, str]
) -> None:
    client = await connect(served, wire, **login)
    for name in sorted(NOT_SUPPORTED):
        await client.send(wire.head(1, name, 7) + b"\0")  # no arguments
        response = client.unpack(name, await client.receive())
        status = getattr(response, "status", response)
        assert (status.code, status.message) == (300 if login else 703, f"{name} is not supported by this server")


def packed_template(name: str, aligned: bool, *columns: tuple[str, int, int, int], prefix: str = "") -> bytes:
    def text(value: str) -> bytes:
        return len(value).to_bytes(4, "big") + value.encode()

    nodes = [text(prefix) + bytes([aligned]) + text(column) + bytes(codes) for column, *codes in columns]
    return text(name) + bytes([aligned]) + b"".join(nodes)


async def test_template_rpcs_are_translated_to_sql(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    number = client.session
    data = packed_template("t`1", True, ("x", 3, 8, 7), ("a.b", 10, 0, 1))
    for method, request in (
        ("createSchemaTemplateOf0_13", idl().TSCreateSchemaTemplateReqOf0_13(number, "t`1", data)),
        ("setSchemaTemplate", idl().TSSetSchemaTemplateReq(number, "t", "root.a.d")),
        ("createTimeseriesUsingSchemaTemplate", idl().TCreateTimeseriesUsingSchemaTemplateReq(number, ["root.a.d"])),
        ("unsetSchemaTemplate", idl().TSUnsetSchemaTemplateReq(number, "root.a.d", "t")),
        ("dropSchemaTemplate", idl().TSDropSchemaTemplateReq(number, "t")),
    ):
        name = method.removesuffix("Of0_13")
        arguments = getattr(idl().TSIService, f"{method}_args")(request)
        await client.send(wire.head(1, name, 7) + encode(wire, arguments))
        assert client.unpack(name, await client.receive()).code == 200
    columns = "`x` FLOAT ENCODING=GORILLA COMPRESSOR=LZ4, `a.b` BLOB ENCODING=PLAIN COMPRESSOR=SNAPPY"
    assert executed_statements(served) == [
        f"CREATE DEVICE TEMPLATE `t``1` ALIGNED ({columns})",
        "SET DEVICE TEMPLATE `t` TO root.a.d",
        "CREATE TIMESERIES USING DEVICE TEMPLATE ON root.a.d",
        "UNSET DEVICE TEMPLATE `t` FROM root.a.d",
        "DROP DEVICE TEMPLATE `t`",
    ]


async def test_query_schema_template_rpc_lists_template_names(served: RunningService, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    header = ResultHeader(["TemplateName"], [DataType.TEXT], True, "SHOW")
    result = FakeResult(header, RowBatch(np.arange(2), [Column.of(DataType.TEXT, ["t1", "t2"])]))
    served.handler.shown = result
    response = await client.call("querySchemaTemplate", idl().TSQueryTemplateReq(client.session, "", 4))
    assert (response.status.code, response.queryType, response.measurements) == (200, 4, ["t1", "t2"])
    assert result.closed == 1
    refused = await client.call("querySchemaTemplate", idl().TSQueryTemplateReq(client.session, "t", 1))
    assert (refused.status.code, refused.measurements) == (300, None)


def test_truncated_or_invalid_serialized_template_is_rejected() -> None:
    data = packed_template("t", False, ("x", 3, 8, 7), ("y", 1, 2, 7))
    assert create_statement(data).startswith("CREATE DEVICE TEMPLATE `t` (`x` FLOAT")
    whole = {len(packed_template("t", False, *([("x", 3, 8, 7)] * count))) for count in range(2)}
    for stop in set(range(len(data))) - whole:
        with pytest.raises(CallerError):
            create_statement(data[:stop])
    for wrong in (
        packed_template("t", False, ("x", 99, 8, 7)),
        packed_template("t", False, ("x", 3, 8, 7), prefix="a"),
    ):
        with pytest.raises(CallerError):
            create_statement(wrong)
