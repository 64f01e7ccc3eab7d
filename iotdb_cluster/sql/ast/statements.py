"""The base class of statements, and the nodes of all statements except SELECT, SHOW and COUNT.

Paths are strings in the internal form of `schema.paths`, and may have wildcards. Times are int64 in the server's
precision; the parser has resolved dates and now().
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import ClientType, Compressor, DataType, Encoding
from iotdb_cluster.schema import Cell

type Pairs = tuple[tuple[str, str], ...]


def is_full_path(path: str) -> bool:
    """Return whether a path begins with the keyword ROOT, in any case. Only lower-case `root` matches series."""
    return path[:4].lower() == "root" and (len(path) == 4 or path[4] == ".")


class Duration(msgspec.Struct, frozen=True):
    """A length of time: calendar months written with the unit `mo`, and all other units, which have a fixed length.

    `fixed` and `total` are in the server's timestamp precision. `total` counts a month as 30 days, and is used
    everywhere except in GROUP BY.
    """

    months: int
    fixed: int
    total: int


class Statement(msgspec.Struct, frozen=True):
    """The base class of all parsed statements.

    `is_query` is true if the statement returns a result set. `operation` is the name shown in "No permissions for this
    operation ..." and, for queries, sent as the operation type of the result set.
    """

    is_query: ClassVar[bool] = False
    OPERATION: ClassVar[str] = ""

    @property
    def operation(self) -> str:
        return self.OPERATION


class GroupByTime(msgspec.Struct, frozen=True):
    """A GROUP BY time clause: windows over [start, end), or over (start, end] if `left_open`."""

    start: int
    end: int
    interval: Duration
    step: Duration
    left_open: bool


# --- points and schema ------------------------------------------------------------------------------------------------


class Insert(Statement, frozen=True):
    """An INSERT into one device. `columns[j][i]` is measurement j of row i as written; strings keep their quotes."""

    OPERATION: ClassVar = "INSERT"
    device: str
    measurements: tuple[str, ...]
    times: tuple[int, ...]
    columns: tuple[tuple[Cell, ...], ...]
    aligned: bool = False
    remainders: tuple[int, ...] = ()  # the nanoseconds that were cut off each time; empty if all times are exact


class PatternStatement(Statement, frozen=True, kw_only=True):
    """The base of statements that delete by pattern. With `exact`, patterns are `schema.Glob`s instead of prefixes."""

    exact: bool = False


class Delete(PatternStatement, frozen=True):
    """A DELETE of the points with start <= time <= end in all series that the paths match."""

    OPERATION: ClassVar = "DELETE"
    paths: tuple[str, ...]
    start: int = INT64_MIN
    end: int = INT64_MAX


class SetStorageGroup(Statement, frozen=True):
    """A CREATE DATABASE statement (SET STORAGE GROUP in 0.12), with an optional `ttl` in ms and partition interval."""

    OPERATION: ClassVar = "SET_STORAGE_GROUP"
    path: str
    ttl: int | None = None
    partition_interval: int | None = None


class AlterDatabase(Statement, frozen=True):
    """An ALTER DATABASE statement. `options` are the names of the settings to change."""

    OPERATION: ClassVar = "ALTER_DATABASE"
    path: str
    options: tuple[str, ...]


class DeleteStorageGroups(PatternStatement, frozen=True):
    """A DROP DATABASE statement, which 0.12 calls DELETE STORAGE GROUP."""

    OPERATION: ClassVar = "DELETE_STORAGE_GROUP"
    paths: tuple[str, ...]


class CreateTimeseries(Statement, frozen=True):
    """The declaration of one series. An `encoding` or `compressor` of None means the default; pairs are unquoted."""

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
    """A CREATE [ALIGNED] TIMESERIES statement. Its series belong to one device, and are created all or none."""

    OPERATION: ClassVar = "CREATE_TIMESERIES"
    series: tuple[CreateTimeseries, ...]


class DeleteTimeseries(PatternStatement, frozen=True):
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


type AlterChange = AlterRename | AlterSet | AlterDrop | AlterAddTags | AlterAddAttributes | AlterUpsert


class AlterTimeseries(Statement, frozen=True):
    OPERATION: ClassVar = "ALTER_TIMESERIES"
    path: str
    change: AlterChange


class SetTtl(Statement, frozen=True):
    """A SET TTL statement; `ttl` is in ms, None for INF. With `any_path`, the path may be a device or end in `**`."""

    OPERATION: ClassVar = "TTL"
    path: str
    ttl: int | None
    any_path: bool = False


class UnsetTtl(Statement, frozen=True):
    OPERATION: ClassVar = "TTL"
    path: str
    any_path: bool = False


class DeletePartition(PatternStatement, frozen=True):
    OPERATION: ClassVar = "DELETE_PARTITION"
    path: str
    partitions: tuple[int, ...]


class CreateSnapshot(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_SCHEMA_SNAPSHOT"


# --- device templates, which 0.13 calls schema templates --------------------------------------------------------------


class CreateTemplate(Statement, frozen=True):
    """A CREATE DEVICE TEMPLATE statement. The `path` of each series is only its measurement name."""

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
    """A statement that creates, on one device, the series of the template that is set for it."""

    OPERATION: ClassVar = "CREATE_TIMESERIES"
    path: str


class DeactivateTemplate(Statement, frozen=True):
    """A statement that deletes a template's series from all matching devices. `name` is None for any template."""

    OPERATION: ClassVar = "DELETE_TIMESERIES"
    name: str | None
    paths: tuple[str, ...]


class ShowTemplates(Statement, frozen=True):
    """A SHOW statement about templates.

    `topic` is "" for all templates, "nodes" for the series of one, "set" for its paths and "using" for its devices.
    """

    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW_TEMPLATES"
    topic: str = ""
    name: str = ""


# --- continuous queries -----------------------------------------------------------------------------------------------


class CreateContinuousQuery(Statement, frozen=True):
    """A CREATE CONTINUOUS QUERY statement.

    At intervals of `every`, its SELECT runs over [now - start_offset, now - end_offset), all in timestamp units.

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
    behavior: DropBehavior = DropBehavior.RESTRICT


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
    behavior: DropBehavior = DropBehavior.RESTRICT


class PrivilegeChange(Statement, frozen=True):
    """A GRANT or REVOKE in the 0.12 and 0.13 form, on one path. Privilege names are as written, without quotes."""

    grant: bool
    is_role: bool
    name: str
    privileges: tuple[str, ...]
    path: str

    @property
    def operation(self) -> str:
        return f"{'GRANT' if self.grant else 'REVOKE'}_{'ROLE' if self.is_role else 'USER'}_PRIVILEGE"


class ChangePrivileges(Statement, frozen=True):
    """A GRANT or REVOKE in the form of current clients. `option` lets the holder pass the privileges on."""

    grant: bool
    is_role: bool
    name: str
    privileges: tuple[str, ...]
    paths: tuple[str, ...]
    option: bool = False  # the audit log prints this name
    behavior: DropBehavior = DropBehavior.RESTRICT

    @property
    def operation(self) -> str:
        return f"{'GRANT' if self.grant else 'REVOKE'}_{'ROLE' if self.is_role else 'USER'}_PRIVILEGE"


class GrantRoleToUser(Statement, frozen=True):
    OPERATION: ClassVar = "GRANT_USER_ROLE"
    role: str
    user: str
    repeatable: bool = False  # it succeeds if the user already has the role
    is_forced: bool = False  # it runs even if a grant by tag then limits nothing


class RevokeRoleFromUser(Statement, frozen=True):
    OPERATION: ClassVar = "REVOKE_USER_ROLE"
    role: str
    user: str
    repeatable: bool = False  # it succeeds if the user lacks the role
    behavior: DropBehavior = DropBehavior.RESTRICT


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
    """A statement that lists a user's privileges on `path`, or all of them if it is None."""

    OPERATION: ClassVar = "LIST_USER_PRIVILEGE"
    user: str
    path: str | None = None


class ListRolePrivileges(_List, frozen=True):
    """A statement that lists a role's privileges on `path`, or all of them if it is None."""

    OPERATION: ClassVar = "LIST_ROLE_PRIVILEGE"
    role: str
    path: str | None = None


class ListRolesOfUser(_List, frozen=True):
    OPERATION: ClassVar = "LIST_USER_ROLES"
    user: str


class ListUsersOfRole(_List, frozen=True):
    OPERATION: ClassVar = "LIST_ROLE_USERS"
    role: str


# --- administration ---------------------------------------------------------------------------------------------------


class Merge(Statement, frozen=True):
    """A MERGE or FULL MERGE statement, which compacts data files."""

    full: bool = False

    @property
    def operation(self) -> str:
        return "FULL_MERGE" if self.full else "MERGE"


class Flush(Statement, frozen=True):
    """A FLUSH of the databases in `paths` (empty: all). `sequence` is the statement's optional TRUE or FALSE."""

    OPERATION: ClassVar = "FLUSH"
    paths: tuple[str, ...] = ()
    sequence: bool | None = None


class ClearCache(Statement, frozen=True):
    OPERATION: ClassVar = "CLEAR_CACHE"


class SetSystemMode(Statement, frozen=True):
    OPERATION: ClassVar = "SET_SYSTEM_MODE"
    read_only: bool


class Kill(Statement, frozen=True):
    """A KILL QUERY statement. `query_id` is None for all queries, and a string if it is not an id of this server."""

    OPERATION: ClassVar = "KILL"
    query_id: int | str | None = None


class Tracing(Statement, frozen=True):
    OPERATION: ClassVar = "TRACING"
    on: bool


class LoadConfiguration(Statement, frozen=True):
    """LOAD CONFIGURATION. `cluster_wide` copies this node's values to all nodes; `on_each_node` reads their files."""

    OPERATION: ClassVar = "LOAD_CONFIGURATION"
    cluster_wide: bool = False
    on_each_node: bool = False


# --- statements that are parsed but not supported ---------------------------------------------------------------------


class Unsupported(Statement, frozen=True):
    """A statement that parses but always fails, with this status `code` and `message`.

    `kind` is its operation name, such as UPDATE or CREATE_INDEX.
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
