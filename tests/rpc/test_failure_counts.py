"""Failed inserts and batches are counted under their status code, although they are returned as normal responses."""

from __future__ import annotations

import struct

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.codec.idl import client as idl
from tests.rpc.fake_service import RunningService

CELL = struct.pack(">bd", 4, 1.5)
REQUESTS = {
    "insertRecord": ("TSInsertRecordReq", "root.a.d", ["x"], CELL, 1),
    "insertRecords": ("TSInsertRecordsReq", ["root.a.d"], [["x"]], [CELL], [1]),
    "insertStringRecord": ("TSInsertStringRecordReq", "root.a.d", ["x"], ["1.5"], 1),
}


@pytest.mark.parametrize("configuration", [None, {"version": "V_1_0"}])
@pytest.mark.parametrize("method", REQUESTS)
async def test_refused_insert_is_counted_once(
    served: RunningService, method: str, configuration: dict[str, str] | None
) -> None:
    client = await served.connect(login=False)
    login = await client.call("openSession", idl().TSOpenSessionReq(2, "UTC", "root", "root", configuration))
    request_type, *fields = REQUESTS[method]
    request = getattr(idl(), request_type)(login.sessionId, *fields)
    assert (await client.call(method, request)).code == Status.SUCCESS
    served.handler.fail = CallerError(Status.WRITE_PROCESS_REJECT, "the disk is full")
    assert "the disk is full" in (await client.call(method, request)).message
    stats = served.service.call_stats.of(method)
    assert (stats.count, stats.failures) == (2, {Status.WRITE_PROCESS_REJECT: 1})


async def test_partly_failed_calls_are_counted_as_multiple_errors(served: RunningService) -> None:
    client = await served.connect()
    devices = ["root.a.d1", "root.a.d2"]
    for method, request in {
        "insertStringRecords": idl().TSInsertStringRecordsReq(
            client.session, devices, [["x"], []], [["1"], []], [1, 1]
        ),
        "executeBatchStatement": idl().TSExecuteBatchStatementReq(client.session, ["good", "bad"]),
    }.items():
        assert (await client.call(method, request)).code == Status.MULTIPLE_ERROR
        assert served.service.call_stats.of(method).failures == {Status.MULTIPLE_ERROR: 1}
