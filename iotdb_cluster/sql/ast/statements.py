"""The base class of statements, and all of them except SELECT, SHOW and COUNT.

Paths are strings in the internal form of `schema.paths`, and may have wildcards. Times are int64 in the server's
precision; the parser has resolved dates and now().
"""

from __future__ import annotations

from typing import ClassVar, TypeAlias

import msgspec

from iotdb_cluster.common.columns import ClientType, Compressor, DataType, Encoding
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.schema import Cell

Pairs: TypeAlias = tuple[tuple[str, str], ...]


def is_full_path(path: str) -> bool:
    """Whether the path begins with the keyword ROOT (in any case; only the lower-case one resolves to a series)."""
    return path[:4].lower() == "root" and (len(path) == 4 or path[4] == ".")


class Duration(msgspec.Struct, frozen=True):
    """A length of time: calendar months written with the unit `mo`, and all other units, which have a fixed length.

    `fixed` and `total` are in units of the server's precision (milliseconds by default); `total` counts a month as 30
    days and is what every place but GROUP BY uses.
    """

    months: int
    fixed: int
    total: int


class Statement(msgspec.Struct, frozen=True):
    """Base of all statements.

    `is_query`: whether it answers with a result set. `operation`: the type name shown in "No permissions for this
    operation ..." and, for queries, sent as the operation type of the result set.
    """

    is_query: ClassVar[bool] = False
    OPERATION: ClassVar[str] = ""

    @property
    def operation(self) -> str:
        return self.OPERATION


class GroupByTime(msgspec.Struct, frozen=True):
    """Windows over [start, end), or (start, end] if `left_open`; bounds as written."""

    start: int
    end: int
    interval: Duration
    step: Duration
    left_open: bool


# --- points and schema ------------------------------------------------------------------------------------------------


class Insert(Statement, frozen=True):
    """Rows of one device. `columns[j][i]` is measurement j of row i, as typed; a string keeps its outer quotes."""

    OPERATION: ClassVar = "INSERT"
    device: str
    measurements: tuple[str, ...]
    times: tuple[int, ...]
    columns: tuple[tuple[Cell, ...], ...]
    aligned: bool = False


class OfPatterns(Statement, frozen=True, kw_only=True):
    """What removes all that match patterns. `exact`: the client means them as `schema.Glob` does."""

    exact: bool = False


class Delete(OfPatterns, frozen=True):
    """Delete the points of all series below each path with start <= time <= end (inclusive)."""

    OPERATION: ClassVar = "DELETE"
    paths: tuple[str, ...]
    start: int = INT64_MIN
    end: int = INT64_MAX


class SetStorageGroup(Statement, frozen=True):
    """`ttl` (ms) and `partition_interval`, where the statement says them, are those of the new storage group."""

    OPERATION: ClassVar = "SET_STORAGE_GROUP"
    path: str
    ttl: int | None = None
    partition_interval: int | None = None


class AlterDatabase(Statement, frozen=True):
    """`options`: the names of what is to change."""

    OPERATION: ClassVar = "ALTER_DATABASE"
    path: str
    options: tuple[str, ...]


class DeleteStorageGroups(OfPatterns, frozen=True):
    OPERATION: ClassVar = "DELETE_STORAGE_GROUP"
    paths: tuple[str, ...]


class CreateTimeseries(Statement, frozen=True):
    """`encoding` and `compressor` are None where the type's default applies; keys and values lack outer quotes."""

    OPERATION: ClassVar = "CREATE_TIMESERIES"
    path: str
    data_type: DataType | ClientType
    encoding: Encoding | None = None
    compressor: Compressor | None = None
    alias: str | None = None
    properties: Pairs = ()
    tags: Pairs = ()
    attributes: Pairs = ()
    aligned: bool = False


class CreateSeries(Statement, frozen=True):
    """CREATE TIMESERIES, and CREATE ALIGNED TIMESERIES: all series, which are of one device, or none."""

    OPERATION: ClassVar = "CREATE_TIMESERIES"
    series: tuple[CreateTimeseries, ...]


class DeleteTimeseries(OfPatterns, frozen=True):
    OPERATION: ClassVar = "DELETE_TIMESERIES"
    paths: tuple[str, ...]


class AlterRename(msgspec.Struct, frozen=True):
    before: str
    after: str


class AlterSet(msgspec.Struct, frozen=True):
    pairs: Pairs


class AlterDrop(msgspec.Struct, frozen=True):
    keys: tuple[str, ...]


class AlterAddTags(msgspec.Struct, frozen=True):
    pairs: Pairs


class AlterAddAttributes(msgspec.Struct, frozen=True):
    pairs: Pairs


class AlterUpsert(msgspec.Struct, frozen=True):
    alias: str | None = None
    tags: Pairs = ()
    attributes: Pairs = ()


AlterChange: TypeAlias = AlterRename | AlterSet | AlterDrop | AlterAddTags | AlterAddAttributes | AlterUpsert


class AlterTimeseries(Statement, frozen=True):
    OPERATION: ClassVar = "ALTER_TIMESERIES"
    path: str
    change: AlterChange


class SetTtl(Statement, frozen=True):
    """`ttl` is in milliseconds, None for INF. With `any_path`, the path may also be a device or end in `**`."""

    OPERATION: ClassVar = "TTL"
    path: str
    ttl: int | None
    any_path: bool = False


class UnsetTtl(Statement, frozen=True):
    OPERATION: ClassVar = "TTL"
    path: str
    any_path: bool = False


class DeletePartition(OfPatterns, frozen=True):
    OPERATION: ClassVar = "DELETE_PARTITION"
    path: str
    partitions: tuple[int, ...]


class CreateSnapshot(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_SCHEMA_SNAPSHOT"


# --- device templates, which 0.13 calls schema templates --------------------------------------------------------------


class CreateTemplate(Statement, frozen=True):
    """`path` of each series is its name."""

    OPERATION: ClassVar = "CREATE_TEMPLATE"
    name: str
    aligned: bool
    series: tuple[CreateTimeseries, ...]


class ExtendTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "EXTEND_TEMPLATE"
    name: str
    series: tuple[CreateTimeseries, ...]


class DropTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_TEMPLATE"
    name: str


class SetTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "SET_SCHEMA_TEMPLATE"
    name: str
    path: str


class UnsetTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "SET_SCHEMA_TEMPLATE"
    name: str
    path: str


class ActivateTemplate(Statement, frozen=True):
    """Create the series of its template on a device."""

    OPERATION: ClassVar = "CREATE_TIMESERIES"
    path: str


class DeactivateTemplate(Statement, frozen=True):
    """Delete them from all devices that match; `name` is None for any template."""

    OPERATION: ClassVar = "DELETE_TIMESERIES"
    name: str | None
    paths: tuple[str, ...]


class ShowTemplates(Statement, frozen=True):
    """`what`: "" all templates, "nodes" the series of one, "set" and "using" its paths and devices."""

    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW_TEMPLATES"
    what: str = ""
    name: str = ""


# --- continuous queries -----------------------------------------------------------------------------------------------


class CreateContinuousQuery(Statement, frozen=True):
    """Every `every` the SELECT runs over [now - start_offset, now - end_offset), in units of the timestamps.

    `statement` is the whole text and `select` the part between BEGIN and END. `boundary` is one of its run times.
    With `skips`, only the last of several overdue windows runs.
    """

    OPERATION: ClassVar = "CREATE_CONTINUOUS_QUERY"
    name: str
    statement: str
    select: str
    every: int
    boundary: int
    start_offset: int
    end_offset: int
    skips: bool


class DropContinuousQuery(Statement, frozen=True):
    OPERATION: ClassVar = "DROP_CONTINUOUS_QUERY"
    name: str


class ShowContinuousQueries(Statement, frozen=True):
    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW_CONTINUOUS_QUERIES"


# --- users, roles and privileges --------------------------------------------------------------------------------------


class CreateUser(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_USER"
    user: str
    password: str


class DropUser(Statement, frozen=True):
    OPERATION: ClassVar = "DELETE_USER"
    user: str


class AlterUser(Statement, frozen=True):
    OPERATION: ClassVar = "MODIFY_PASSWORD"
    user: str
    password: str


class CreateRole(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_ROLE"
    role: str


class DropRole(Statement, frozen=True):
    OPERATION: ClassVar = "DELETE_ROLE"
    role: str


class PrivilegeChange(Statement, frozen=True):
    """GRANT or REVOKE (USER or ROLE) name PRIVILEGES ... ON path; privilege names as typed, without quotes."""

    grant: bool
    is_role: bool
    name: str
    privileges: tuple[str, ...]
    path: str

    @property
    def operation(self) -> str:
        return f"{'GRANT' if self.grant else 'REVOKE'}_{'ROLE' if self.is_role else 'USER'}_PRIVILEGE"


class ChangePrivileges(Statement, frozen=True):
    """GRANT or REVOKE in the form of later releases; `privileges`: the words; `option`: they may be passed on."""

    grant: bool
    is_role: bool
    name: str
    privileges: tuple[str, ...]
    paths: tuple[str, ...]
    option: bool = False

    @property
    def operation(self) -> str:
        return f"{'GRANT' if self.grant else 'REVOKE'}_{'ROLE' if self.is_role else 'USER'}_PRIVILEGE"


class GrantRoleToUser(Statement, frozen=True):
    OPERATION: ClassVar = "GRANT_USER_ROLE"
    role: str
    user: str


class RevokeRoleFromUser(Statement, frozen=True):
    OPERATION: ClassVar = "REVOKE_USER_ROLE"
    role: str
    user: str


class GrantWatermark(Statement, frozen=True):
    OPERATION: ClassVar = "GRANT_WATERMARK_EMBEDDING"
    users: tuple[str, ...]


class RevokeWatermark(Statement, frozen=True):
    OPERATION: ClassVar = "REVOKE_WATERMARK_EMBEDDING"
    users: tuple[str, ...]


class _List(Statement, frozen=True):
    is_query: ClassVar = True


class ListUsers(_List, frozen=True):
    OPERATION: ClassVar = "LIST_USER"


class ListRoles(_List, frozen=True):
    OPERATION: ClassVar = "LIST_ROLE"


class ListUserPrivileges(_List, frozen=True):
    """`path` is None for LIST USER PRIVILEGES."""

    OPERATION: ClassVar = "LIST_USER_PRIVILEGE"
    user: str
    path: str | None = None


class ListRolePrivileges(_List, frozen=True):
    """`path` is None for LIST ROLE PRIVILEGES."""

    OPERATION: ClassVar = "LIST_ROLE_PRIVILEGE"
    role: str
    path: str | None = None


class ListRolesOfUser(_List, frozen=True):
    OPERATION: ClassVar = "LIST_USER_ROLES"
    user: str


class ListUsersOfRole(_List, frozen=True):
    OPERATION: ClassVar = "LIST_ROLE_USERS"
    role: str


# --- the working of the servers ---------------------------------------------------------------------------------------


class Merge(Statement, frozen=True):
    """MERGE, or FULL MERGE."""

    full: bool = False

    @property
    def operation(self) -> str:
        return "FULL_MERGE" if self.full else "MERGE"


class Flush(Statement, frozen=True):
    """`paths`: storage groups, empty for all; `sequence`: the optional TRUE or FALSE."""

    OPERATION: ClassVar = "FLUSH"
    paths: tuple[str, ...] = ()
    sequence: bool | None = None


class ClearCache(Statement, frozen=True):
    OPERATION: ClassVar = "CLEAR_CACHE"


class SetSystemMode(Statement, frozen=True):
    OPERATION: ClassVar = "SET_SYSTEM_MODE"
    read_only: bool


class Kill(Statement, frozen=True):
    """KILL QUERY; `query_id` is None for all, a text where it is not of the form that this server gives."""

    OPERATION: ClassVar = "KILL"
    query_id: int | str | None = None


class Tracing(Statement, frozen=True):
    OPERATION: ClassVar = "TRACING"
    on: bool


class LoadConfiguration(Statement, frozen=True):
    OPERATION: ClassVar = "LOAD_CONFIGURATION"
    cluster_wide: bool = False


# --- what the language has, and no server of it carries out -----------------------------------------------------------


class Unsupported(Statement, frozen=True):
    """Answer `code` with `message`.

    kind: UPDATE, SHOW_METADATA, DESCRIBE, CREATE_INDEX, DROP_INDEX or QUERY_INDEX.
    """

    kind: str
    code: Status
    message: str

    @property
    def operation(self) -> str:
        return self.kind


class LoadFiles(Statement, frozen=True):
    OPERATION: ClassVar = "LOAD_FILES"


class LoadTimeseries(Statement, frozen=True):
    OPERATION: ClassVar = "LOAD_DATA"


class RemoveFile(Statement, frozen=True):
    OPERATION: ClassVar = "REMOVE_FILE"


class MoveFile(Statement, frozen=True):
    OPERATION: ClassVar = "MOVE_FILE"


class CreateFunction(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_FUNCTION"


class DropFunction(Statement, frozen=True):
    OPERATION: ClassVar = "DROP_FUNCTION"
    name: str


class CreateTrigger(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_TRIGGER"


class DropTrigger(Statement, frozen=True):
    OPERATION: ClassVar = "DROP_TRIGGER"


class StartTrigger(Statement, frozen=True):
    OPERATION: ClassVar = "START_TRIGGER"


class StopTrigger(Statement, frozen=True):
    OPERATION: ClassVar = "STOP_TRIGGER"
