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
from tests.rpc.fake_service import SAMPLE_HEADER, Client, FakeResult, Served, message

REDIRECTION_RECOMMEND = 400  # success to clients from 1.0 on
BAD_CELLS = b"\x63"


def query(client: Client, text: str = "SELECT", fetch: int = 10) -> Any:
    return idl().TSExecuteStatementReq(client.session, text, 1, fetch)


def fetch(session: int, query_id: int, statement: int = 1) -> Any:
    return idl().TSFetchResultsReq(session, "SELECT", 10, query_id, True, 5_000, statement)


async def connect(served: Served, wire: Wire, **told: str) -> Any:
    client = await served.connect(wire, login=False)
    assert (await client.open(**told)).status.code == 200
    return client


def test_no_failure_is_a_success_to_any_client() -> None:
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
async def test_the_numbers_are_those_of_the_clients_release(
    served: Served, wire: Wire, login: dict[str, str], codes: tuple[int, ...]
) -> None:
    client = await connect(served, wire, **login)
    not_login, parse, several, parameter, execute = codes
    batch = await client.call("executeBatchStatement", idl().TSExecuteBatchStatementReq(client.session, ["a", "bad"]))
    assert (batch.code, [part.code for part in batch.subStatus]) == (several, [200, parse])
    assert batch.message
    assert batch.subStatus[1].message
    one = idl().TSInsertRecordReq(client.session, "root.a.d", ["x"], BAD_CELLS, 5)
    assert (await client.call("insertRecord", one)).code == parameter
    two = idl().TSInsertRecordsReq(client.session, ["root.a.d"] * 2, [["x"]] * 2, [BAD_CELLS, b"\1\0\0\0\1"], [1, 2])
    answer = await client.call("insertRecords", two)
    if several == 302:  # from 1.0 on, the response is the first failure
        assert (answer.code, answer.subStatus) == (parameter, None)
    else:
        assert (answer.code, [part.code for part in answer.subStatus]) == (several, [parameter, 200])
        assert answer.message.startswith("1 of 2 failed")
    served.handler.fail = CallerError(Status.EXECUTE_STATEMENT_ERROR, "")
    refused = await client.call("deleteTimeseries", client.session, ["root..x"])
    assert (refused.code, refused.message) == (execute, "EXECUTE_STATEMENT_ERROR")
    served.handler.fail = None
    if login:
        other = await served.connect(wire, login=False)
        wrong = await other.open(password="x", **login)
        assert wrong.status.code == (801 if not_login == 802 else 600)


async def test_a_later_client_is_told_whether_to_try_again(served: Served, wire: Wire) -> None:
    old, new = await connect(served, wire), await connect(served, wire, version="V_1_0")
    for code, again in ((Status.NO_LEADER, True), (Status.WRITE_PROCESS_REJECT, True), (Status.PATH_ILLEGAL, False)):
        served.handler.fail = CallerError(code, "why")
        assert (await new.call("setStorageGroup", new.session, "root.a")).needRetry is again
        assert (await old.call("setStorageGroup", old.session, "root.a")).needRetry is None


async def test_a_call_of_1_0_makes_its_session_one_of_1_0(served: Served, wire: Wire) -> None:
    """Java and JDBC 1.0 identify themselves as 0.13, and Go clients send no version."""
    for told in ({}, {"version": "V_0_13"}):
        client = await connect(served, wire, **told)
        assert (await client.call("executeBatchStatement", batch(client))).code == 506
        assert (await client.call("executeStatementV2", query(client, "CREATE"))).status.code == 200
        assert (await client.call("executeBatchStatement", batch(client))).code == 302


def batch(client: Client) -> Any:
    return idl().TSExecuteBatchStatementReq(client.session, ["bad"])


async def test_any_call_takes_any_statement_of_a_later_client(served: Served, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    for method in ("executeStatement", "executeQueryStatement", "executeUpdateStatement"):
        for name in (method, method + "V2"):
            assert (await client.call(name, query(client, "CREATE"))).columns is None
            served.handler.result = None
            answer = await client.call(name, query(client))
            assert (answer.status.code, len(answer.columns)) == (200, 3)
            assert (answer.queryDataSet is None, answer.queryResult is None) == (name != method, name == method)


async def test_blocks_to_the_end_under_swapped_ids(served: Served, wire: Wire) -> None:
    """The Python client 2.0 swaps the session id and the statement id after its first response."""
    client = await connect(served, wire, version="V_1_0")
    answer = await client.call("executeQueryStatementV2", query(client))
    assert answer.columns == ["root.a.x", "root.a.y", "root.a.x"]
    assert (answer.columnNameIndexMap, answer.ignoreTimeStamp) == ({"root.a.x": 0, "root.a.y": 1}, False)
    assert answer.columnIndex2TsBlockColumnIndexList == [0, 1, 0]
    assert (answer.moreData, answer.tableModel, len(answer.queryResult)) == (True, False, 1)
    swapped, statement, seen = client.session + 10, client.session, []
    for _ in range(3):
        more = await client.call("fetchResultsV2", fetch(swapped, answer.queryId, statement))
        assert more.status.code == 200
        seen.append((more.hasResultSet, more.moreData, len(more.queryResult)))
    assert seen == [(True, True, 1), (True, True, 1), (False, False, 0)]
    assert served.handler.result.closed == 1
    close = idl().TSCloseOperationReq(swapped, answer.queryId, statement)
    assert (await client.call("closeOperation", close)).code == 200
    assert (await client.call("closeSession", idl().TSCloseSessionReq(swapped))).code == 200
    assert (await client.call("executeQueryStatementV2", query(client))).status.code == 601  # the session is closed


async def test_only_later_clients_may_swap_ids(served: Served, wire: Wire) -> None:
    client = await connect(served, wire, version="V_0_13")
    close = idl().TSCloseOperationReq(client.session + 10, 1, 1)
    assert (await client.call("closeOperation", close)).code == 601


async def test_rows_that_fit_into_the_answer_leave_nothing_open(served: Served, wire: Wire) -> None:
    """JDBC then calls closeOperation with the statement id -1, which must succeed."""
    client = await connect(served, wire, version="V_1_0")
    header = ResultHeader(["b", "a"], [DataType.TEXT, DataType.INT32], True, "SHOW", {"a": 0, "b": 1})
    rows = RowBatch(np.arange(2), [Column.of(DataType.INT32, [1, 2]), Column.of(DataType.TEXT, ["x", "y"])])
    result = served.handler.result = FakeResult(header, rows)
    result.done = True
    answer = await client.call("executeStatementV2", query(client))
    assert (answer.moreData, answer.ignoreTimeStamp, result.closed) == (False, True, 1)
    assert answer.columnIndex2TsBlockColumnIndexList == [1, 0], "the rows have the columns in the order of the map"
    close = idl().TSCloseOperationReq(client.session, -1, -1)
    assert (await client.call("closeOperation", close)).code == 200
    lost = await client.call("fetchResultsV2", fetch(client.session, answer.queryId))
    assert (lost.status.code, lost.hasResultSet) == (301, False)
    assert lost.status.message


async def test_columns_of_one_name(served: Served, wire: Wire) -> None:
    """TsBlock responses give each column's index. Clients that look up columns by name get the first match."""
    client = await connect(served, wire, version="V_1_0")
    kinds, places = [DataType.INT32, DataType.TEXT, DataType.INT32, DataType.INT32], (0, 1, 0, 2)
    header = ResultHeader(["i", "i", "i", "x"], kinds, True, "SHOW", physical=places)
    columns = [Column.of(DataType.INT32, [1]), Column.of(DataType.TEXT, ["a"]), Column.of(DataType.INT32, [3])]
    served.handler.result = FakeResult(header, RowBatch(np.arange(1), columns))
    answer = await client.call("executeQueryStatementV2", query(client))
    assert answer.columnIndex2TsBlockColumnIndexList == list(places)
    assert answer.dataTypeList == ["INT32", "TEXT", "INT32", "INT32"]
    served.handler.result = FakeResult(header, RowBatch(np.arange(1), columns))
    answer = await client.call("executeQueryStatement", query(client))
    assert answer.dataTypeList == ["INT32"] * 4
    assert answer.queryDataSet.valueList == [b"\0\0\0\1", b"\0\0\0\3"]


async def test_types_has_exact_patternss(served: Served, wire: Wire) -> None:
    kinds, names = [DataType.INT32, DataType.TEXT, DataType.INT32], ("DATE", "BLOB", "DATE")
    header = ResultHeader(["n", "b", "n"], kinds, True, "SHOW", None, False, names)
    client = await connect(served, wire, version="V_1_0")
    rows = RowBatch(np.arange(2), [Column.of(DataType.INT32, [1, 2]), Column.of(DataType.TEXT, ["\xab\0", None])])
    served.handler.result = FakeResult(header, rows)
    answer = await client.call("executeStatement", query(client))
    assert answer.dataTypeList == list(names)
    assert answer.queryDataSet.valueList[1] == b"\0\0\0\2\xab\0"


async def test_no_rows(served: Served, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    served.handler.result = FakeResult(SAMPLE_HEADER, None)
    answer = await client.call("executeQueryStatementV2", query(client))
    assert (answer.status.code, answer.queryResult, answer.moreData) == (200, [], False)
    assert len(answer.columns) == 3


def texts(served: Served) -> list[str]:
    return [call[1] for call in served.handler.calls if call[0] == "execute"]


async def test_typed_queries_are_those_statements(served: Served, wire: Wire) -> None:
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
            answer = await client.call(name, request)
            assert (answer.status.code, answer.queryResult is None) == (200, name == method)
    assert (
        texts(served)[::2]
        == texts(served)[1::2]
        == [
            "SELECT a.x, a.`b c`.** FROM root WHERE time >= 1 AND time < 9",
            "SELECT LAST a.x, a.`b c`.** FROM root WHERE time >= 4",
            "SELECT COUNT(a.x), MAX_TIME(a.`b c`.**) FROM root",
        ]
    )


async def test_aggregations_by_windows(served: Served, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    ask = idl().TSAggregationQueryReq
    for rest in ((0, 9), (0, 9, 3), (0, 9, 3, 2)):
        await client.call("executeAggregationQueryV2", ask(client.session, 1, ["root.a.x"], [1], *rest))
    head = "SELECT AVG(a.x) FROM root"
    windows = [f"{head} GROUP BY ([0, 9), 3ms)", f"{head} GROUP BY ([0, 9), 3ms, 2ms)"]
    assert texts(served) == [f"{head} WHERE time >= 0 AND time < 9", *windows]
    for wrong in (
        (["root.a.x"], [10]),
        (["root.a.x"], [99]),
        (["root.a.x"], [0, 0]),
        ([], []),
        (["root.a.x"], [0], None, None, 5),
    ):
        refused = (await client.call("executeAggregationQueryV2", ask(client.session, 1, *wrong))).status
        assert refused.code == 303
        assert refused.message


@pytest.mark.parametrize(
    "path", ["root", "root..x", "a.b", "root.a b", "root.a, b", "root.a) FROM root.b --", "root.`a"]
)
async def test_typed_queries_take_paths_and_nothing_else(served: Served, wire: Wire, path: str) -> None:
    client = await connect(served, wire, version="V_1_0")
    last = idl().TSLastDataQueryReq(client.session, [path], 10, 4, 1)
    refused = (await client.call("executeLastDataQueryV2", last)).status
    assert (refused.code, refused.message) == (509, f"{path} is not a legal path")
    assert texts(served) == []


async def test_raw_queries_of_0_12_clients_have_their_own_way(served: Served, wire: Wire) -> None:
    client = await connect(served, wire)
    raw = idl().TSRawDataQueryReq(client.session, ["root.a.x"], 10, 1, 9, 1)
    assert (await client.call("executeRawDataQuery", raw)).status.code == 200
    assert served.handler.calls == [("raw_query", ["root.a.x"], 1, 9)]


async def test_an_unknown_sql_dialect_is_refused_at_login(served: Served, wire: Wire) -> None:
    client = await served.connect(wire, login=False)
    refused = await client.open(version="V_1_0", sql_dialect="graph")
    assert (refused.status.code, refused.sessionId) == (205, -1)
    assert "sql_dialect=graph" in refused.status.message


def properties_in(client: Client, answer: bytes) -> Any:
    """Decode a getProperties response as clients from 1.2 on do."""

    class Result(TPayload):  # type: ignore[misc]
        thrift_spec = {0: (TType.STRUCT, "success", idl().ServerPropertiesOf1_2, False)}  # noqa: RUF012
        default_spec = [("success", None)]  # noqa: RUF012

    return decode(client.wire, Result, answer, client.wire.message(answer, 0).body).success


async def test_properties_by_release(served: Served, wire: Wire) -> None:
    old = await connect(served, wire)
    found = await old.call("getProperties")
    assert (found.version, found.watermarkBitString, found.isReadOnly) == ("0.12.5", None, False)
    middle = await connect(served, wire, version="V_0_13")
    found = await middle.call("getProperties")
    assert found.version == "0.13.0"
    given = (found.watermarkSecretKey, found.watermarkBitString)
    assert all(given), "JDBC 0.13 lists nothing without them"
    assert found.watermarkParamMarkRate == found.watermarkParamMaxRightBit == 1
    new = await connect(served, wire, version="V_1_0")
    await new.send(message(wire, "getProperties"))
    later = properties_in(new, await new.receive())
    assert (later.version, later.timestampPrecision, later.isReadOnly) == ("2.0.1-beta", "ms", False)
    assert later.thriftMaxFrameSize == limits.FRAME_BYTES_MAX
    assert later.buildInfo


async def test_a_login_of_a_later_client_tells_the_unit_of_timestamps(served: Served, wire: Wire) -> None:
    client = await served.connect(wire, login=False)
    assert (await client.open(version="V_1_0")).configuration == {"timestamp_precision": "ms"}
    for told in ({}, {"version": "V_0_13"}):
        assert (await client.open(**told)).configuration is None


async def test_connections(served: Served, wire: Wire) -> None:
    first, second = await connect(served, wire, version="V_1_0"), await connect(served, wire)
    found = (await first.call("fetchAllConnectionsInfo")).connectionInfoList
    assert [one.userName for one in found] == ["root", "root"]
    assert {one.connectionId for one in found} == {
        "{}:{}".format(*client.writer.get_extra_info("sockname")) for client in (first, second)
    }
    assert min(one.logInTime for one in found) > 1_600_000_000_000
    stranger = await served.connect(wire, login=False)
    assert (await stranger.call("fetchAllConnectionsInfo")).connectionInfoList == []
    assert (await stranger.call("testConnectionEmptyRPC")).code == 200
    assert (await first.call("getBackupConfiguration")).status.code == 200


async def test_last_points_of_a_device_and_below_a_path(served: Served, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    device = idl().TSFastLastDataQueryForOneDeviceReq(client.session, "root.a", "root.a.d", ["x", "`y.z`"], 10, 1)
    answer = await client.call("executeFastLastDataQueryForOneDeviceV2", device)
    assert (answer.status.code, len(answer.queryResult)) == (200, 1)
    served.handler.result = None
    prefix = idl().TSFastLastDataQueryForOnePrefixPathReq(client.session, ["root", "a"], 10, 1)
    assert (await client.call("executeFastLastDataQueryForOnePrefixPath", prefix)).status.code == 200
    assert texts(served) == ["SELECT LAST a.d.x, a.d.`y.z` FROM root", "SELECT LAST a.** FROM root"]


async def test_string_records_of_one_device(served: Served, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    asked = idl().TSInsertStringRecordsOfOneDeviceReq
    good = asked(client.session, "root.a.d", [["x", "y"], ["x"]], [["1", "'t'"], ["2"]], [5, 6])
    assert (await client.call("insertStringRecordsOfOneDevice", good)).code == 200
    name, rows, kind = served.handler.calls[0]
    assert (name, kind.one_device) == ("insert_text", True)
    assert [(row.device, row.measurements, row.values, row.time) for row in rows] == [
        ("root.a.d", ("x", "y"), ["1", "'t'"], 5),
        ("root.a.d", ("x",), ["2"], 6),
    ]
    uneven = asked(client.session, "root.a.d", [["x", "y"], ["x"]], [["1"], ["2"]], [5, 6])
    answer = await client.call("insertStringRecordsOfOneDevice", uneven)
    assert (answer.code, answer.subStatus) == (303, None)
    short = asked(client.session, "root.a.d", [["x"]], [["1"]], [5, 6])
    assert (await client.call("insertStringRecordsOfOneDevice", short)).code == 303


@pytest.mark.parametrize("login", [{"version": "V_1_0"}, {}], ids=["1.0", "0.12"])
async def test_what_is_not_supported_says_so_in_its_own_result(
    served: Served, wire: Wire, login: dict[str, str]
) -> None:
    client = await connect(served, wire, **login)
    for name in sorted(NOT_SUPPORTED):
        await client.send(wire.head(1, name, 7) + b"\0")  # no arguments
        answer = client.unpack(name, await client.receive())
        status = getattr(answer, "status", answer)
        assert (status.code, status.message) == (300 if login else 703, f"{name} is not supported by this server")


def packed_template(name: str, aligned: bool, *columns: tuple[str, int, int, int], prefix: str = "") -> bytes:
    def text(value: str) -> bytes:
        return len(value).to_bytes(4, "big") + value.encode()

    nodes = [text(prefix) + bytes([aligned]) + text(column) + bytes(codes) for column, *codes in columns]
    return text(name) + bytes([aligned]) + b"".join(nodes)


async def test_templates_has_exact_patternss_are_statements(served: Served, wire: Wire) -> None:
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
    assert texts(served) == [
        f"CREATE DEVICE TEMPLATE `t``1` ALIGNED ({columns})",
        "SET DEVICE TEMPLATE `t` TO root.a.d",
        "CREATE TIMESERIES USING DEVICE TEMPLATE ON root.a.d",
        "UNSET DEVICE TEMPLATE `t` FROM root.a.d",
        "DROP DEVICE TEMPLATE `t`",
    ]


async def test_lists_of_templates(served: Served, wire: Wire) -> None:
    client = await connect(served, wire, version="V_1_0")
    header = ResultHeader(["TemplateName"], [DataType.TEXT], True, "SHOW")
    result = FakeResult(header, RowBatch(np.arange(2), [Column.of(DataType.TEXT, ["t1", "t2"])]))
    served.handler.shown = result
    answer = await client.call("querySchemaTemplate", idl().TSQueryTemplateReq(client.session, "", 4))
    assert (answer.status.code, answer.queryType, answer.measurements) == (200, 4, ["t1", "t2"])
    assert result.closed == 1
    refused = await client.call("querySchemaTemplate", idl().TSQueryTemplateReq(client.session, "t", 1))
    assert (refused.status.code, refused.measurements) == (300, None)


def test_templates_that_cannot_be_read() -> None:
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
