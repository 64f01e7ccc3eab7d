"""The table of all methods of the client service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.rpc import template_calls
from iotdb_cluster.rpc.calls import (
    PROTOCOL_V3,
    Caller,
    close_session,
    create_aligned_timeseries,
    create_multi_timeseries,
    create_timeseries,
    delete_data,
    delete_storage_groups,
    delete_timeseries,
    fetch_connections,
    get_backup_configuration,
    get_properties,
    get_time_zone,
    open_session,
    request_statement_id,
    set_storage_group,
    set_time_zone,
)
from iotdb_cluster.rpc.idl import client
from iotdb_cluster.rpc.insert_calls import insert_string_record, insert_string_records
from iotdb_cluster.rpc.statement_calls import (
    cancel_operation,
    close_operation,
    execute_batch,
    fetch_metadata,
    fetch_results,
    raw_query,
    statement,
    typed_query,
)
from iotdb_cluster.rpc.typed_queries import aggregation, last, raw


@dataclass(frozen=True, slots=True)
class Method:
    """A method of the client service.

    `run` receives the argument `req`, or all arguments if there is no `req`. `wrap_failure` turns an error status into
    the result struct. `named_template_form` names the method of `client.thrift` that declares the arguments of 0.13+
    clients.
    """

    run: Callable[[Caller, Any], Awaitable[Any]]
    operation: str
    failed: Callable[[Any], Any] = lambda failure: failure
    is_query: bool = False  # changes nothing: cancelled when its client disconnects
    named_template_form: str = ""


def _open_failed(failure: Any) -> Any:
    return client().TSOpenSessionResp(failure, PROTOCOL_V3, -1)


def _execute_failed(failure: Any) -> Any:
    return client().TSExecuteStatementResp(status=failure)


def _fetch_failed(failure: Any) -> Any:
    return client().TSFetchResultsResp(failure, False, False)


def _template_failed(failure: Any) -> Any:
    return client().TSQueryTemplateResp(failure, 0)


def _backup_failed(failure: Any) -> Any:
    return client().TSBackupConfigurationResp(failure)


METHODS: dict[str, Method] = {
    "openSession": Method(open_session, "opening a session", _open_failed, True),
    "closeSession": Method(close_session, "closing a session"),
    "getTimeZone": Method(get_time_zone, "getting time zone", lambda failure: client().TSGetTimeZoneResp(failure, "")),
    "setTimeZone": Method(set_time_zone, "setting time zone"),
    "getProperties": Method(get_properties, "getting properties"),
    "getBackupConfiguration": Method(get_backup_configuration, "getting the backup's configuration", _backup_failed),
    "fetchAllConnectionsInfo": Method(fetch_connections, "listing the connections"),
    "requestStatementId": Method(request_statement_id, "requesting a statement id"),
    "executeStatement": Method(statement("any"), 'executing "{}"', _execute_failed),
    "executeQueryStatement": Method(statement("query"), 'executing executeQueryStatement "{}"', _execute_failed, True),
    "executeUpdateStatement": Method(statement("update"), "executing update statement", _execute_failed),
    "executeBatchStatement": Method(execute_batch, "executing batch statement"),
    "executeRawDataQuery": Method(raw_query, "executing executeRawDataQuery", _execute_failed, True),
    "fetchResults": Method(fetch_results(), "executing fetchResults", _fetch_failed, True),
    **dict.fromkeys(
        ("executeStatementV2", "executeQueryStatementV2", "executeUpdateStatementV2"),
        Method(statement("any", blocks=True), 'executing "{}"', _execute_failed),
    ),
    "executeRawDataQueryV2": Method(typed_query(raw, blocks=True), "executing a raw query", _execute_failed, True),
    "executeLastDataQuery": Method(typed_query(last), "executing a last query", _execute_failed, True),
    "executeAggregationQuery": Method(typed_query(aggregation), "executing an aggregation", _execute_failed, True),
    **dict.fromkeys(
        (
            "executeLastDataQueryV2",
            "executeFastLastDataQueryForOneDeviceV2",
            "executeFastLastDataQueryForOnePrefixPath",
        ),
        Method(typed_query(last, blocks=True), "executing a last query", _execute_failed, True),
    ),
    "executeAggregationQueryV2": Method(
        typed_query(aggregation, blocks=True), "executing an aggregation", _execute_failed, is_query=True
    ),
    "fetchResultsV2": Method(fetch_results(blocks=True), "executing fetchResultsV2", _fetch_failed, is_query=True),
    "fetchMetadata": Method(
        fetch_metadata, "executing fetchMetadata", lambda failure: client().TSFetchMetadataResp(failure)
    ),
    "closeOperation": Method(close_operation, "executing closeOperation"),
    "cancelOperation": Method(cancel_operation, "executing cancelOperation"),
    "setStorageGroup": Method(set_storage_group, "setting storage group"),
    "deleteStorageGroups": Method(delete_storage_groups, "deleting storage group"),
    "createTimeseries": Method(create_timeseries, "creating timeseries"),
    "createMultiTimeseries": Method(create_multi_timeseries, "creating multi timeseries"),
    "createAlignedTimeseries": Method(create_aligned_timeseries, "creating aligned timeseries"),
    "deleteTimeseries": Method(delete_timeseries, "deleting timeseries"),
    "deleteData": Method(delete_data, "deleting data"),
    "createSchemaTemplate": Method(
        template_calls.create, "creating schema template", named_template_form="createSchemaTemplateOf0_13"
    ),
    "setSchemaTemplate": Method(template_calls.set_on, "setting schema template"),
    "unsetSchemaTemplate": Method(template_calls.unset, "unsetting schema template"),
    "dropSchemaTemplate": Method(template_calls.drop, "dropping schema template"),
    "createTimeseriesUsingSchemaTemplate": Method(template_calls.activate, "creating timeseries of a template"),
    "querySchemaTemplate": Method(template_calls.query, "querying schema templates", _template_failed, is_query=True),
    "insertStringRecord": Method(insert_string_record, "inserting a string record"),
    "insertStringRecords": Method(insert_string_records, "inserting string records"),
    "insertStringRecordsOfOneDevice": Method(insert_string_records, "inserting string records of one device"),
}

WITHOUT_STATUS = frozenset(("getProperties", "requestStatementId", "fetchAllConnectionsInfo"))
NOT_SUPPORTED = frozenset(
    (
        "appendSchemaTemplate",
        "pruneSchemaTemplate",
        "executeGroupByQueryIntervalQuery",
        "prepareStatement",
        "executePreparedStatement",
        "deallocatePreparedStatement",
        "pipeSubscribe",
        "pipeTransfer",
        "showConfiguration",
        "showConfigurationTemplate",
    )
)


def refused(name: str, failure: Any) -> Any:
    """Return the result of an unsupported method: the failure status, wrapped in a struct if the method needs one."""
    declared = getattr(client().TSIService, f"{name}_result").thrift_spec[0][2]
    return failure if declared is client().TSStatus else declared(status=failure)


IGNORED = frozenset(  # succeed without being decoded, as in IoTDB 0.12
    (
        "testInsertTablet",
        "testInsertTablets",
        "testInsertRecord",
        "testInsertRecords",
        "testInsertRecordsOfOneDevice",
        "testInsertStringRecord",
        "testInsertStringRecords",
        "testConnectionEmptyRPC",
    )
)
