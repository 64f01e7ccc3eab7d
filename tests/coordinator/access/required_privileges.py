"""The privileges that each RPC and statement requires. A test checks that the table is complete.

A requirement is a privilege name, ADMIN (only the administrator) or OPEN (every user). RPCs are sent over a connection
with two sessions: `session` uses the 0.12 dialect, and `later` the 1.0 dialect.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from iotdb_cluster.rpc.codec.idl import client

ADMIN, OPEN = "administrator", "everybody"
SG = "root.auth"


@dataclass(frozen=True)
class Requirement:
    """A statement or RPC with the privileges that it requires; any one of `needs` is enough.

    With `empty`, a user without the privilege gets an empty result instead of an error. With `later`, the statement
    runs in the 1.0 session.
    """

    name: str
    needs: tuple[str, ...]
    text: str = ""  # the SQL of a statement
    call: Callable[[Any], Any] | None = None  # sends an RPC over a `Sessions` and returns the response
    empty: bool = False
    later: bool = False

    @property
    def kind(self) -> str:
        """The name of the statement's class or of the RPC method."""
        return self.name.partition("/")[0]


def _statement(name: str, need: str, text: str) -> Requirement:
    return Requirement(name, tuple(need.split("|")), text)


def _modern_statement(name: str, need: str, text: str) -> Requirement:
    return Requirement(name, tuple(need.split("|")), text, later=True)


def _list(name: str, need: str, text: str) -> Requirement:
    return Requirement(name, (need,), text, empty=True)


def _grants(kind: str, verb: str, preposition: str) -> Requirement:
    text = f"{verb} {kind} victim PRIVILEGES 'INSERT_TIMESERIES' ON root.x"
    return _statement(f"PrivilegeChange/{verb} {kind}", f"{verb}_{kind}_PRIVILEGE", text + preposition)


STATEMENTS: list[Requirement] = [
    _statement("Insert", "INSERT_TIMESERIES", f"INSERT INTO {SG}.d(timestamp, s) VALUES (7, 7)"),
    _statement("Delete", "DELETE_TIMESERIES", f"DELETE FROM {SG}.d.s WHERE time <= 1"),
    _statement("DeletePartition", ADMIN, f"DELETE PARTITION {SG} 0"),
    _statement("DeleteTimeseries", "DELETE_TIMESERIES", f"DELETE TIMESERIES {SG}.d.gone"),
    _statement("DeleteStorageGroups", ADMIN, f"DELETE STORAGE GROUP {SG}"),
    _statement("SetStorageGroup", "SET_STORAGE_GROUP", "SET STORAGE GROUP TO root.made"),
    _statement("CreateTimeseries", "CREATE_TIMESERIES", f"CREATE TIMESERIES {SG}.d.made WITH DATATYPE=INT32"),
    _modern_statement("CreateSeries", "CREATE_TIMESERIES", f"CREATE TIMESERIES {SG}.d.made INT32"),
    _modern_statement("CreateSeries/aligned", "CREATE_TIMESERIES", f"CREATE ALIGNED TIMESERIES {SG}.e(made INT32)"),
    _modern_statement("AlterDatabase", ADMIN, f"ALTER DATABASE {SG} WITH SCHEMA_REGION_GROUP_NUM=2"),
    _statement("AlterTimeseries", ADMIN, f"ALTER TIMESERIES {SG}.d.s ADD TAGS a=b"),
    _statement("SetTtl", ADMIN, f"SET TTL TO {SG} 100000000000000"),
    _modern_statement("SetTtl/device", ADMIN, f"SET TTL TO {SG}.d 100000000000000"),
    _modern_statement("UnsetTtl/device", ADMIN, f"UNSET TTL TO {SG}.d"),
    _statement("UnsetTtl", ADMIN, f"UNSET TTL TO {SG}"),
    _statement("Flush", ADMIN, "FLUSH"),
    _statement("Merge", ADMIN, "MERGE"),
    _statement("Merge/full", ADMIN, "FULL MERGE"),
    _statement("ClearCache", ADMIN, "CLEAR CACHE"),
    _statement("CreateSnapshot", ADMIN, "CREATE SNAPSHOT FOR SCHEMA"),
    _statement("SetSystemMode", ADMIN, "SET SYSTEM TO READONLY"),
    _statement("Kill", ADMIN, "KILL QUERY"),
    _statement("Tracing", ADMIN, "TRACING ON"),
    _statement("LoadConfiguration", ADMIN, "LOAD CONFIGURATION"),
    _statement("LoadConfiguration/global", ADMIN, "LOAD CONFIGURATION -GLOBAL"),
    _statement("LoadFiles", ADMIN, "LOAD '/x.tsfile'"),
    _statement("LoadTimeseries", ADMIN, f"LOAD TIMESERIES 'x.csv' {SG}"),
    _statement("RemoveFile", ADMIN, "REMOVE '/x.tsfile'"),
    _statement("MoveFile", ADMIN, "MOVE '/x.tsfile' '/y'"),
    _modern_statement(
        "CreateContinuousQuery", ADMIN, f"CREATE CQ c BEGIN SELECT count(s) INTO {SG}.o(n) FROM {SG}.d GROUP BY(1h) END"
    ),
    _modern_statement("DropContinuousQuery", ADMIN, "DROP CQ c"),
    _modern_statement("ShowContinuousQueries", ADMIN, "SHOW CQS"),
    _statement("CreateFunction", "CREATE_FUNCTION", "CREATE FUNCTION f AS 'a.B'"),
    _statement("DropFunction", "DROP_FUNCTION", "DROP FUNCTION f"),
    _statement("CreateTrigger", "CREATE_TRIGGER", f"CREATE TRIGGER t BEFORE INSERT ON {SG}.d.s AS 'a.B'"),
    _statement("DropTrigger", "DROP_TRIGGER", "DROP TRIGGER t"),
    _statement("StartTrigger", "START_TRIGGER", "START TRIGGER t"),
    _statement("StopTrigger", "STOP_TRIGGER", "STOP TRIGGER t"),
    _statement("Unsupported/index", OPEN, f"CREATE INDEX ON {SG}.d WITH INDEX=kv"),
    _statement("Unsupported/metadata", OPEN, "SHOW METADATA"),
    # --- users
    _statement("CreateUser", "CREATE_USER", "CREATE USER stranger 'password'"),
    _statement("DropUser", "DELETE_USER", "DROP USER victim2"),
    _statement("AlterUser", "MODIFY_PASSWORD", "ALTER USER victim SET PASSWORD 'changed'"),
    _statement("CreateRole", "CREATE_ROLE", "CREATE ROLE made_role"),
    _statement("DropRole", "DELETE_ROLE", "DROP ROLE victim2"),
    *(_grants(kind, verb, "") for kind in ("USER", "ROLE") for verb in ("GRANT", "REVOKE")),
    _modern_statement("ChangePrivileges/GRANT USER", "GRANT_USER_PRIVILEGE", "GRANT READ ON root.x.** TO USER victim"),
    _statement("GrantRoleToUser", "GRANT_USER_ROLE|GRANT_ROLE_PRIVILEGE", "GRANT victim TO victim"),
    _statement("RevokeRoleFromUser", "REVOKE_USER_ROLE", "REVOKE victim FROM victim"),
    _statement("GrantWatermark", ADMIN, "GRANT WATERMARK_EMBEDDING TO victim"),
    _statement("RevokeWatermark", ADMIN, "REVOKE WATERMARK_EMBEDDING FROM victim"),
    _list("ListUsers", "LIST_USER", "LIST USER"),
    _list("ListRoles", "LIST_ROLE", "LIST ROLE"),
    _list("ListUserPrivileges", "LIST_USER", "LIST USER PRIVILEGES reader"),
    _list("ListUserPrivileges/on", "LIST_USER", f"LIST PRIVILEGES USER reader ON {SG}"),
    _list("ListRolePrivileges", "LIST_ROLE", "LIST ROLE PRIVILEGES reading"),
    _list("ListRolesOfUser", "LIST_USER", "LIST ALL ROLE OF USER reader"),
    _list("ListUsersOfRole", "LIST_ROLE", "LIST ALL USER OF ROLE reading"),
    # --- queries
    _statement("Query", "READ_TIMESERIES", f"SELECT s FROM {SG}.d"),
    _statement("Query/unknown", "READ_TIMESERIES", f"SELECT nothing FROM {SG}.d"),
    _statement("Query/wildcard", "READ_TIMESERIES", "SELECT * FROM root"),
    _statement("Query/filter", "READ_TIMESERIES", f"SELECT nothing FROM {SG}.d WHERE s > 0"),
    _statement("Query/aggregation", "READ_TIMESERIES", f"SELECT count(s) FROM {SG}.d"),
    _statement("Query/windows", "READ_TIMESERIES", f"SELECT count(s) FROM {SG}.d GROUP BY ([0, 9), 3ms)"),
    _statement("Query/level", "READ_TIMESERIES", f"SELECT count(s) FROM {SG}.d GROUP BY LEVEL = 1"),
    _statement("Query/fill", "READ_TIMESERIES", f"SELECT s FROM {SG}.d WHERE time = 3 FILL(float[previous, 1m])"),
    _statement("Query/last", "READ_TIMESERIES", f"SELECT LAST s FROM {SG}.d"),
    _statement("Query/function", "READ_TIMESERIES", f"SELECT sin(s) FROM {SG}.d"),
    _statement("Query/devices", "READ_TIMESERIES", f"SELECT s FROM {SG}.d ALIGN BY DEVICE"),
    _statement("Query/not aligned", "READ_TIMESERIES", f"SELECT s FROM {SG}.d DISABLE ALIGN"),
    # --- what everybody sees
    _modern_statement("Explain", OPEN, f"EXPLAIN SELECT s FROM {SG}.d"),
    _statement("ShowTimeseries", OPEN, "SHOW TIMESERIES"),
    _statement("ShowTimeseries/latest", OPEN, "SHOW LATEST TIMESERIES"),
    _statement("ShowStorageGroups", OPEN, "SHOW STORAGE GROUP"),
    _statement("ShowDevices", OPEN, "SHOW DEVICES"),
    _statement("ShowChildPaths", OPEN, "SHOW CHILD PATHS root"),
    _statement("ShowChildNodes", OPEN, "SHOW CHILD NODES root"),
    _statement("ShowTtl", OPEN, "SHOW ALL TTL"),
    _modern_statement("CreateTemplate", ADMIN, "CREATE DEVICE TEMPLATE made (a INT32)"),
    _modern_statement("ExtendTemplate", ADMIN, "ALTER DEVICE TEMPLATE made ADD (b INT32)"),
    _modern_statement("SetTemplate", ADMIN, f"SET DEVICE TEMPLATE made TO {SG}.t"),
    _modern_statement("ActivateTemplate", "CREATE_TIMESERIES", f"CREATE TIMESERIES USING DEVICE TEMPLATE ON {SG}.t.d"),
    _modern_statement("DeactivateTemplate", "DELETE_TIMESERIES", f"DEACTIVATE DEVICE TEMPLATE FROM {SG}.t.d"),
    _modern_statement("UnsetTemplate", ADMIN, f"UNSET DEVICE TEMPLATE made FROM {SG}.t"),
    _modern_statement("DropTemplate", ADMIN, "DROP DEVICE TEMPLATE made"),
    _modern_statement("ShowTemplates", ADMIN, "SHOW DEVICE TEMPLATES"),
    _modern_statement("ShowSystem", OPEN, "SHOW DATANODES"),
    _modern_statement("ShowSystem", OPEN, "SHOW AVAILABLE URLS"),
    _modern_statement("ShowSystem/cluster", ADMIN, "SHOW CLUSTER"),
    _statement("ShowSystem/Version", OPEN, "SHOW VERSION"),
    _statement("ShowSystem/Functions", OPEN, "SHOW FUNCTIONS"),
    _statement("ShowSystem/Triggers", OPEN, "SHOW TRIGGERS"),
    _statement("ShowSystem/LockInfo", OPEN, "SHOW LOCK INFO root"),
    _statement("ShowMerge", OPEN, "SHOW MERGE"),
    _statement("ShowSystem/FlushTaskInfo", OPEN, "SHOW FLUSH TASK INFO"),
    _statement("ShowSystem/QueryProcesslist", OPEN, "SHOW QUERY PROCESSLIST"),
    _statement("CountTimeseries", OPEN, "COUNT TIMESERIES root"),
    _statement("CountDevices", OPEN, "COUNT DEVICES root"),
    _statement("CountNodes", OPEN, "COUNT NODES root LEVEL=1"),
    _statement("CountStorageGroups", OPEN, "COUNT STORAGE GROUP root"),
]


def _rpc(name: str, need: str, make: Callable[[Any, Any], tuple[Any, ...]]) -> Requirement:
    method = name.partition("/")[0]
    return Requirement(
        name, tuple(need.split("|")), call=lambda connection: connection.call(method, *make(client(), connection))
    )


def _query(name: str, make: Callable[[Any, Any], tuple[Any, ...]]) -> Requirement:
    """Describe a 1.0 query RPC, which returns no rows to a user without the read privilege."""
    return replace(_rpc(name, "READ_TIMESERIES", make), empty=True)


def _sql(name: str, need: str, text: str) -> Requirement:
    return _rpc(name, need, lambda idl, c: (idl.TSExecuteStatementReq(c.session, text, c.statement, 100),))


def _sql_v2(name: str, need: str, text: str) -> Requirement:
    return _rpc(name, need, lambda idl, c: (idl.TSExecuteStatementReq(c.later, text, c.statement, 100),))


D, ONE = f"{SG}.d", struct.pack(">bf", 3, 1.5)  # a record of one FLOAT
FLOATS, TIMES = struct.pack(">f", 1.5), struct.pack(">q", 7)


def _inserts(prefix: str, need: str) -> list[Requirement]:
    return [
        _rpc(f"{prefix}Record", need, lambda idl, c: (idl.TSInsertRecordReq(c.session, D, ["s"], ONE, 7),)),
        _rpc(f"{prefix}Records", need, lambda idl, c: (idl.TSInsertRecordsReq(c.session, [D], [["s"]], [ONE], [7]),)),
        _rpc(
            f"{prefix}RecordsOfOneDevice",
            need,
            lambda idl, c: (idl.TSInsertRecordsOfOneDeviceReq(c.session, D, [["s"]], [ONE], [7]),),
        ),
        _rpc(
            f"{prefix}Tablet", need, lambda idl, c: (idl.TSInsertTabletReq(c.session, D, ["s"], FLOATS, TIMES, [3], 1),)
        ),
        _rpc(
            f"{prefix}Tablets",
            need,
            lambda idl, c: (idl.TSInsertTabletsReq(c.session, [D], [["s"]], [FLOATS], [TIMES], [[3]], [1]),),
        ),
        _rpc(
            f"{prefix}StringRecord",
            need,
            lambda idl, c: (idl.TSInsertStringRecordReq(c.session, D, ["s"], ["1.5"], 7),),
        ),
        _rpc(
            f"{prefix}StringRecords",
            need,
            lambda idl, c: (idl.TSInsertStringRecordsReq(c.session, [D], [["s"]], [["1.5"]], [7]),),
        ),
    ]


_NEW_SERIES = f"{SG}.d.made"
RPCS: list[Requirement] = [
    *_inserts("insert", "INSERT_TIMESERIES"),
    _rpc(
        "insertStringRecordsOfOneDevice",
        "INSERT_TIMESERIES",
        lambda idl, c: (idl.TSInsertStringRecordsOfOneDeviceReq(c.session, D, [["s"]], [["1.5"]], [7]),),
    ),
    *_inserts("testInsert", OPEN),
    _sql("executeStatement", "DELETE_TIMESERIES", f"DELETE FROM {SG}.d.s WHERE time <= 1"),
    _sql("executeStatement/query", "READ_TIMESERIES", f"SELECT s FROM {SG}.d"),
    _sql("executeQueryStatement", "READ_TIMESERIES", f"SELECT s FROM {SG}.d"),
    _sql("executeUpdateStatement", "DELETE_TIMESERIES", f"DELETE FROM {SG}.d.s WHERE time <= 1"),
    _rpc(
        "executeBatchStatement",
        "CREATE_TIMESERIES",
        lambda idl, c: (
            idl.TSExecuteBatchStatementReq(
                c.session, [f"CREATE TIMESERIES {_NEW_SERIES} WITH DATATYPE=INT32", "FLUSH"]
            ),
        ),
    ),
    _rpc(
        "executeRawDataQuery",
        "READ_TIMESERIES",
        lambda idl, c: (idl.TSRawDataQueryReq(c.session, [f"{SG}.d.s"], 100, 0, 9, c.statement),),
    ),
    *(
        _query(name, lambda idl, c: (idl.TSLastDataQueryReq(c.later, [f"{SG}.d.s"], 100, 0, c.statement),))
        for name in ("executeLastDataQuery", "executeLastDataQueryV2")
    ),
    *(
        _query(name, lambda idl, c: (idl.TSAggregationQueryReq(c.later, c.statement, [f"{SG}.d.s"], [0]),))
        for name in ("executeAggregationQuery", "executeAggregationQueryV2")
    ),
    _query(
        "executeRawDataQueryV2", lambda idl, c: (idl.TSRawDataQueryReq(c.later, [f"{SG}.d.s"], 100, 0, 9, c.statement),)
    ),
    _query(
        "executeFastLastDataQueryForOneDeviceV2",
        lambda idl, c: (idl.TSFastLastDataQueryForOneDeviceReq(c.later, SG, D, ["s"], 100, c.statement),),
    ),
    _query(
        "executeFastLastDataQueryForOnePrefixPath",
        lambda idl, c: (idl.TSFastLastDataQueryForOnePrefixPathReq(c.later, SG.split("."), 100, c.statement),),
    ),
    _query(
        "executeQueryStatementV2",
        lambda idl, c: (idl.TSExecuteStatementReq(c.later, f"SELECT s FROM {SG}.d", c.statement, 100),),
    ),
    _sql_v2("executeStatementV2", "DELETE_TIMESERIES", f"DELETE FROM {SG}.d.s WHERE time <= 1"),
    _sql_v2("executeUpdateStatementV2", "DELETE_TIMESERIES", f"DELETE FROM {SG}.d.s WHERE time <= 1"),
    # The privileges of a prepared statement are checked at each execution: see tests/tables/test_prepared.py.
    _rpc("prepareStatement", OPEN, lambda idl, c: (idl.TSPrepareReq(c.later, "SELECT 1", "p"),)),
    _rpc("executePreparedStatement", OPEN, lambda idl, c: (idl.TSExecutePreparedReq(c.later, "p", b""),)),
    _rpc("deallocatePreparedStatement", OPEN, lambda idl, c: (idl.TSDeallocatePreparedReq(c.later, "p"),)),
    _rpc("fetchResultsV2", OPEN, lambda idl, c: (idl.TSFetchResultsReq(c.later, "", 100, -1, True),)),
    _rpc("setStorageGroup", "SET_STORAGE_GROUP", lambda _, c: (c.session, "root.made")),
    _rpc("deleteStorageGroups", ADMIN, lambda _, c: (c.session, [SG])),
    _rpc("deleteTimeseries", "DELETE_TIMESERIES", lambda _, c: (c.session, [f"{SG}.d.gone"])),
    _rpc("deleteData", "DELETE_TIMESERIES", lambda idl, c: (idl.TSDeleteDataReq(c.session, [f"{SG}.d.s"], 0, 1),)),
    _rpc(
        "createTimeseries",
        "CREATE_TIMESERIES",
        lambda idl, c: (idl.TSCreateTimeseriesReq(c.session, _NEW_SERIES, 1, 0, 0),),
    ),
    _rpc(
        "createMultiTimeseries",
        ADMIN,
        lambda idl, c: (idl.TSCreateMultiTimeseriesReq(c.session, [_NEW_SERIES], [1], [0], [0]),),
    ),
    _rpc(
        "createAlignedTimeseries",
        "CREATE_TIMESERIES",
        lambda idl, c: (idl.TSCreateAlignedTimeseriesReq(c.session, f"{SG}.aligned", ["made"], [1], [0], [0]),),
    ),
    _rpc(
        "createSchemaTemplate",
        ADMIN,
        lambda idl, c: (idl.TSCreateSchemaTemplateReq(c.session, "t", ["s"], [["s"]], [[1]], [[0]], [0]),),
    ),
    _rpc("setSchemaTemplate", ADMIN, lambda idl, c: (idl.TSSetSchemaTemplateReq(c.session, "t", SG),)),
    _rpc("unsetSchemaTemplate", ADMIN, lambda idl, c: (idl.TSUnsetSchemaTemplateReq(c.later, f"{SG}.t", "made"),)),
    _rpc("dropSchemaTemplate", ADMIN, lambda idl, c: (idl.TSDropSchemaTemplateReq(c.later, "made"),)),
    _rpc(
        "createTimeseriesUsingSchemaTemplate",
        "CREATE_TIMESERIES",
        lambda idl, c: (idl.TCreateTimeseriesUsingSchemaTemplateReq(c.later, [f"{SG}.t.d"]),),
    ),
    _rpc("querySchemaTemplate", ADMIN, lambda idl, c: (idl.TSQueryTemplateReq(c.later, "", 4),)),
    # --- sessions, and what everybody sees
    _rpc("openSession", OPEN, lambda idl, _: (idl.TSOpenSessionReq(2, "UTC", "reader", "password"),)),
    _rpc("closeSession", OPEN, lambda idl, _: (idl.TSCloseSessionReq(-1),)),
    _rpc("getTimeZone", OPEN, lambda _, c: (c.session,)),
    _rpc("setTimeZone", OPEN, lambda idl, c: (idl.TSSetTimeZoneReq(c.session, "UTC"),)),
    *(
        _rpc(name, OPEN, lambda _, __: ())
        for name in ("getProperties", "getBackupConfiguration", "fetchAllConnectionsInfo", "testConnectionEmptyRPC")
    ),
    _rpc("requestStatementId", OPEN, lambda _, c: (c.session,)),
    _rpc("fetchResults", OPEN, lambda idl, c: (idl.TSFetchResultsReq(c.session, "", 100, -1, True),)),
    _rpc("closeOperation", OPEN, lambda idl, c: (idl.TSCloseOperationReq(c.session, -1, c.statement),)),
    _rpc("cancelOperation", OPEN, lambda idl, c: (idl.TSCancelOperationReq(c.session, -1),)),
    _rpc("fetchMetadata", OPEN, lambda idl, c: (idl.TSFetchMetadataReq(c.session, "ALL_COLUMNS", "root"),)),
]
