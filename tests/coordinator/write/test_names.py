"""Backquoted names in typed calls, clients that send no version, and the classification of errors."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.common.errors import (
    READ_ONLY_MESSAGE,
    CallerError,
    CreationDenied,
    OutcomeUnknown,
    StaleSchema,
    Status,
)
from iotdb_cluster.coordinator.client_handler import request_error
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.dialects import DIALECTS, V0_12, V0_13, V1_0, Dialect
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, is_transient, most_severe, outcome_of, outcome_of_code
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.handler import InsertKind
from iotdb_cluster.sql.request_names import NameQuoting, parse_measurements, parse_path
from tests.support.write_interfaces import Point, Target, connect, rows_of, unique

DOUBLE, INT64, GORILLA, SNAPPY = 4, 2, 8, 1
NANOSECONDS = 1_700_000_000_000_000_000


@pytest.fixture(params=[V1_0, V0_13, None], ids=["1.0", "0.13", "no version"])
def session(request: pytest.FixtureRequest, target: Target) -> Iterator[ServerConnection]:
    with closing(connect(target.port, dialect=request.param)) as connection:
        yield connection


def paths(target: Target, pattern: str) -> list[str]:
    return [row[0].decode() for row in rows_of(target.admin, f"SHOW TIMESERIES {pattern}")]


def test_typed_calls_accept_backquoted_names(target: Target, session: ServerConnection) -> None:
    idl, path, number = client(), f"root.`{unique('ty-')}`", session.session

    def call(method: str, *arguments: Any) -> None:
        session.raise_for_status(session.call(method, *arguments))

    call("setStorageGroup", number, path)
    call("createTimeseries", idl.TSCreateTimeseriesReq(number, f"{path}.`d-1`.`°C`", DOUBLE, GORILLA, SNAPPY))
    lists = [DOUBLE] * 2, [GORILLA] * 2, [SNAPPY] * 2
    call("createAlignedTimeseries", idl.TSCreateAlignedTimeseriesReq(number, f"{path}.`a.1`", ["`x-1`", "y"], *lists))
    call("createMultiTimeseries", idl.TSCreateMultiTimeseriesReq(number, [f"{path}.m.`1`", f"{path}.m.`2`"], *lists))
    call("insertStringRecord", idl.TSInsertStringRecordReq(number, f"{path}.`d-1`", ["`°C`"], ["1.5"], 1))
    records = [["`°C`"]] * 2, [["2.5"], ["3.5"]], [2, 3]
    call("insertStringRecordsOfOneDevice", idl.TSInsertStringRecordsOfOneDeviceReq(number, f"{path}.`d-1`", *records))
    created = ["`a.1`.`x-1`", "`a.1`.y", "`d-1`.`°C`", "m.`1`", "m.`2`"]
    assert sorted(paths(target, f"{path}.**")) == [f"{path}.{name}" for name in created]

    call("deleteData", idl.TSDeleteDataReq(number, [f"{path}.`d-1`.`°C`"], 0, 2))
    assert rows_of(target.admin, f"SELECT `°C` FROM {path}.`d-1`") == [(3, 3.5)]
    call("deleteTimeseries", number, [f"{path}.`d-1`.`°C`", f"{path}.`a.1`.*"])
    assert paths(target, f"{path}.**") == [f"{path}.m.`1`", f"{path}.m.`2`"]
    call("deleteStorageGroups", number, [path])
    assert rows_of(target.admin, f"SHOW DATABASES {path}") == []


@pytest.mark.parametrize("path", ["root.a.`open.v", "root.a.x`y`.v", "root..`a`.v", "root.a.``.v"])
def test_a_delete_with_misplaced_backquotes_is_an_error(session: ServerConnection, path: str) -> None:
    status = session.call("deleteData", client().TSDeleteDataReq(session.session, [path], 0, 9))
    assert status.code in (315, 509)


@pytest.mark.parametrize(
    ("name", "optional", "legacy"),
    [
        ("plain", "plain", "plain"),
        ("a-b", "a-b", "a-b"),
        ("`a-b`", "a-b", "a-b"),
        ("a.b", '"a.b"', '"a.b"'),
        ('"a.b"', '"a.b"', '"a.b"'),
        ("`a.b`", '"a.b"', '"`a.b`"'),
        ("`a``b`", '"a`b"', '"a`b"'),
    ],
)
def test_measurement_names_are_normalized_according_to_the_quoting_mode(name: str, optional: str, legacy: str) -> None:
    assert parse_measurements([name], NameQuoting.OPTIONAL) == (optional,)
    assert parse_measurements([name], NameQuoting.LEGACY) == (legacy,)


def test_backquotes_within_a_double_quoted_node_are_part_of_its_name() -> None:
    assert parse_path('root.a."x.`y`".`z.1`') == 'root.a."x.`y`"."z.1"'


# --- clients that send no version -------------------------------------------------------------------------------------


def insert(session: ServerConnection, device: str, name: str, kind: int, value: float, time: int = 1) -> int:
    cell = bytes([kind]) + struct.pack(">d" if kind == DOUBLE else ">q", value)
    return int(
        session.call("insertRecord", client().TSInsertRecordReq(session.session, device, [name], cell, time)).code
    )


def test_client_without_version_keeps_legacy_names_and_timestamps_until_it_uses_a_v2_call(target: Target) -> None:
    device = f"root.{unique('go')}.d"
    with closing(connect(target.port, dialect=None)) as go, closing(connect(target.port, "root", V0_12)) as old:
        assert insert(go, device, "v", DOUBLE, 1.5) == 200
        assert [insert(go, device, "v", INT64, time, time) for time in (2, 3)] == [200, 200]
        assert insert(old, device, "v", INT64, 4, 4) == 313
        assert rows_of(target.admin, f"SELECT v FROM {device}") == [(1, 1.5), (2, 2.0), (3, 3.0)]
        assert insert(go, f"{device}..x", "v", DOUBLE, 1.5) == 315  # to a Go 1.x client, 400 would mean success

        assert insert(go, device, "`p99.9`", DOUBLE, 1.5) == insert(go, device, "v", DOUBLE, 1.5, NANOSECONDS) == 200
        assert paths(target, f"{device}.*") == [f"{device}.```p99.9```", f"{device}.v"]

        go.call("executeStatementV2", client().TSExecuteStatementReq(go.session, "FLUSH", 0))
        assert insert(go, device, "`p99.9`", DOUBLE, 2.5) == 200
        assert insert(go, device, "v", DOUBLE, 1.5, NANOSECONDS + 1) == 701
    assert target.stored([Point(device, 1, 2.5, "`p99.9`")])


def test_backquoted_name_resolves_consistently_for_a_client_without_version(target: Target) -> None:
    device = f"root.{unique('go')}.d"
    path = f"{device}.`a.b`"
    with closing(connect(target.port, dialect=None)) as go:
        go.raise_for_status(
            go.call("createTimeseries", client().TSCreateTimeseriesReq(go.session, path, DOUBLE, GORILLA, SNAPPY))
        )
        assert insert(go, device, "`a.b`", DOUBLE, 1.5) == 200
        assert len(paths(target, f"{device}.*")) == 1
        target.run(f"INSERT INTO {device}(time, `a.b`) VALUES (2, 2.5)")
        go.raise_for_status(go.call("deleteData", client().TSDeleteDataReq(go.session, [path], 0, 9)))
        assert rows_of(target.admin, f"SELECT * FROM {device}") == []
        go.raise_for_status(go.call("deleteTimeseries", go.session, [path]))
    assert paths(target, f"{device}.*") == [path]


def test_a_batch_of_inserts_keeps_its_order_across_aligned_and_plain_statements(target: Target) -> None:
    device = f"root.{unique('batch')}.d"
    target.run(f"CREATE ALIGNED TIMESERIES {device}(v DOUBLE)")
    words = ["", "ALIGNED", ""]
    batch = [f"INSERT INTO {device}(time, v) {word} VALUES (1, {value})" for value, word in enumerate(words)]
    request = client().TSExecuteBatchStatementReq(target.admin.session, batch)
    target.admin.raise_for_status(target.admin.call("executeBatchStatement", request))
    assert rows_of(target.admin, f"SELECT v FROM {device}") == [(1, 2.0)]


def test_the_default_dialect_applies_to_clients_without_version(target: Target) -> None:
    device, file = f"root.{unique('go')}.d", target.cluster.member(1).conf / "iotdb-engine.properties"
    file.write_text("default_client_dialect=1.0\n")
    try:
        target.run("LOAD CONFIGURATION")
        with closing(connect(target.port, dialect=None)) as go:
            assert insert(go, device, "`p99.9`", DOUBLE, 2.5) == 200
            assert insert(go, device, "v", DOUBLE, 1.5, NANOSECONDS) == 701
        with closing(connect(target.port, dialect=V0_12)) as old:
            assert insert(old, device, "`p99.9`", INT64, 1, NANOSECONDS) == 200
    finally:
        file.unlink()
        target.run("LOAD CONFIGURATION")
    assert target.stored([Point(device, 1, 2.5, "`p99.9`")])


# --- outcomes ---------------------------------------------------------------------------------------------------------

FINAL = {299, 300, 303, 304, 305, 313, 315, 318, 319, 401, 411, 602}


@pytest.mark.parametrize("dialect", DIALECTS)
def test_server_and_client_agree_on_which_write_errors_are_final(dialect: Dialect) -> None:
    for code in set(Status) - {Status.SUCCESS, Status.EXECUTE_STATEMENT_ERROR, Status.UNDEFINED_TEMPLATE}:
        error = CallerError(code, "any")
        assert outcome_of(error).is_final is (code in FINAL), code
        received = outcome_of_code(dialect.status.code(error), dialect, error.message, is_transient(error))
        assert received.is_final is (code in FINAL), code
    assert outcome_of_code(9_999, dialect) is WriteOutcome.UNKNOWN


def test_transient_errors_are_retryable_even_if_they_share_a_code_with_a_rejection() -> None:
    read_only = CallerError(Status.QUERY_PROCESS_ERROR, READ_ONLY_MESSAGE)
    for error in (read_only, StaleSchema("stale"), CreationDenied("denied")):
        assert outcome_of(error) is WriteOutcome.RETRYABLE


def test_timeout_takes_precedence_over_a_rejection_in_the_insert_status() -> None:
    invalid, timeout = CallerError(Status.STORAGE_ENGINE_ERROR, "type"), OutcomeUnknown("timeout")
    assert most_severe([None, invalid, timeout, invalid]) is timeout
    failures = [WriteFailure(0, None, invalid), WriteFailure(0, None, timeout)]
    assert request_error(failures, [], InsertKind.RECORD) is timeout
