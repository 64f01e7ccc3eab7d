"""The table of all methods of the client service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.rpc.clients import template_calls
from iotdb_cluster.rpc.clients.calls import (
    PROTOCOL_V3,
    CallContext,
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
from iotdb_cluster.rpc.clients.insert_calls import insert_string_record, insert_string_records
from iotdb_cluster.rpc.clients.statement_calls import (
    cancel_operation,
    close_operation,
    deallocate_prepared,
    execute_batch,
    execute_prepared,
    fetch_handler,
    fetch_metadata,
    prepare_statement,
    raw_query,
    statement_handler,
    typed_query_handler,
)
from iotdb_cluster.rpc.clients.typed_queries import aggregation_sql, last_sql, raw_sql
from iotdb_cluster.rpc.codec.idl import client


@dataclass(frozen=True, slots=True)
class ClientMethod:
    """A method of the client service.

    `run` receives the argument `req`, or all arguments if there is no `req`. `wrap_failure` turns an error status into
    the result struct. `named_template_form` names the method of `client.thrift` that declares the arguments of 0.13+
    clients.
    """

    run: Callable[[CallContext, Any], Awaitable[Any]]
    operation: str
    wrap_failure: Callable[[Any], Any] = lambda failure: failure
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


METHODS: dict[str, ClientMethod] = {
    "openSession": ClientMethod(open_session, "opening a session", _open_failed, True),
    "closeSession": ClientMethod(close_session, "closing a session"),
    "getTimeZone": ClientMethod(
        get_time_zone, "getting time zone", lambda failure: client().TSGetTimeZoneResp(failure, "")
    ),
    "setTimeZone": ClientMethod(set_time_zone, "setting time zone"),
    "getProperties": ClientMethod(get_properties, "getting properties"),
    "getBackupConfiguration": ClientMethod(
        get_backup_configuration, "getting the backup's configuration", _backup_failed
    ),
    "fetchAllConnectionsInfo": ClientMethod(fetch_connections, "listing the connections"),
    "requestStatementId": ClientMethod(request_statement_id, "requesting a statement id"),
    "executeStatement": ClientMethod(statement_handler("any"), 'executing "{}"', _execute_failed),
    "executeQueryStatement": ClientMethod(
        statement_handler("query"), 'executing executeQueryStatement "{}"', _execute_failed, True
    ),
    "executeUpdateStatement": ClientMethod(statement_handler("update"), "executing update statement", _execute_failed),
    "executeBatchStatement": ClientMethod(execute_batch, "executing batch statement"),
    "executeRawDataQuery": ClientMethod(raw_query, "executing executeRawDataQuery", _execute_failed, True),
    "fetchResults": ClientMethod(fetch_handler(), "executing fetchResults", _fetch_failed, True),
    **dict.fromkeys(
        ("executeStatementV2", "executeQueryStatementV2", "executeUpdateStatementV2"),
        ClientMethod(statement_handler("any", blocks=True), 'executing "{}"', _execute_failed),
    ),
    "executeRawDataQueryV2": ClientMethod(
        typed_query_handler(raw_sql, blocks=True), "executing a raw query", _execute_failed, True
    ),
    "executeLastDataQuery": ClientMethod(
        typed_query_handler(last_sql), "executing a last query", _execute_failed, True
    ),
    "executeAggregationQuery": ClientMethod(
        typed_query_handler(aggregation_sql), "executing an aggregation", _execute_failed, True
    ),
    **dict.fromkeys(
        (
            "executeLastDataQueryV2",
            "executeFastLastDataQueryForOneDeviceV2",
            "executeFastLastDataQueryForOnePrefixPath",
        ),
        ClientMethod(typed_query_handler(last_sql, blocks=True), "executing a last query", _execute_failed, True),
    ),
    "executeAggregationQueryV2": ClientMethod(
        typed_query_handler(aggregation_sql, blocks=True), "executing an aggregation", _execute_failed, is_query=True
    ),
    "fetchResultsV2": ClientMethod(
        fetch_handler(blocks=True), "executing fetchResultsV2", _fetch_failed, is_query=True
    ),
    "prepareStatement": ClientMethod(
        prepare_statement, "preparing a statement", lambda failure: client().TSPrepareResp(failure), is_query=True
    ),
    "executePreparedStatement": ClientMethod(execute_prepared, "executing a prepared statement", _execute_failed),
    "deallocatePreparedStatement": ClientMethod(deallocate_prepared, "deallocating a prepared statement"),
    "fetchMetadata": ClientMethod(
        fetch_metadata, "executing fetchMetadata", lambda failure: client().TSFetchMetadataResp(failure)
    ),
    "closeOperation": ClientMethod(close_operation, "executing closeOperation"),
    "cancelOperation": ClientMethod(cancel_operation, "executing cancelOperation"),
    "setStorageGroup": ClientMethod(set_storage_group, "setting storage group"),
    "deleteStorageGroups": ClientMethod(delete_storage_groups, "deleting storage group"),
    "createTimeseries": ClientMethod(create_timeseries, "creating timeseries"),
    "createMultiTimeseries": ClientMethod(create_multi_timeseries, "creating multi timeseries"),
    "createAlignedTimeseries": ClientMethod(create_aligned_timeseries, "creating aligned timeseries"),
    "deleteTimeseries": ClientMethod(delete_timeseries, "deleting timeseries"),
    "deleteData": ClientMethod(delete_data, "deleting data"),
    "createSchemaTemplate": ClientMethod(
        template_calls.create, "creating schema template", named_template_form="createSchemaTemplateOf0_13"
    ),
    "setSchemaTemplate": ClientMethod(template_calls.set_on, "setting schema template"),
    "unsetSchemaTemplate": ClientMethod(template_calls.unset, "unsetting schema template"),
    "dropSchemaTemplate": ClientMethod(template_calls.drop, "dropping schema template"),
    "createTimeseriesUsingSchemaTemplate": ClientMethod(template_calls.activate, "creating timeseries of a template"),
    "querySchemaTemplate": ClientMethod(
        template_calls.query, "querying schema templates", _template_failed, is_query=True
    ),
    "insertStringRecord": ClientMethod(insert_string_record, "inserting a string record"),
    "insertStringRecords": ClientMethod(insert_string_records, "inserting string records"),
    "insertStringRecordsOfOneDevice": ClientMethod(insert_string_records, "inserting string records of one device"),
}

WITHOUT_STATUS = frozenset(("getProperties", "requestStatementId", "fetchAllConnectionsInfo"))
NOT_SUPPORTED = frozenset(
    (
        "appendSchemaTemplate",
        "pruneSchemaTemplate",
        "executeGroupByQueryIntervalQuery",
        "pipeSubscribe",
        "pipeTransfer",
        "showConfiguration",
        "showConfigurationTemplate",
    )
)


def unsupported_result(name: str, failure: Any) -> Any:
    """Return the result of an unsupported method: the failure status, wrapped in a struct if the method needs one."""
    result_type = getattr(client().TSIService, f"{name}_result").thrift_spec[0][2]
    return failure if result_type is client().TSStatus else result_type(status=failure)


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
