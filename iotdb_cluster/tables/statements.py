"""Parsed statements of the table model. Names are in lower case, and every table has its database."""

from __future__ import annotations

from enum import Enum
from typing import ClassVar, NamedTuple, TypeAlias

import msgspec

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition
from iotdb_cluster.common.mqtt_rules import MqttRule
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import AnyChange
from iotdb_cluster.tables.columns import ColumnSpec
from iotdb_cluster.tables.errors import semantic_error


class TableStatement(msgspec.Struct, frozen=True):
    """The base of all parsed table statements. Class names appear as operations in the audit log."""

    is_query: ClassVar[bool] = False


class _WithRows(TableStatement, frozen=True):
    is_query: ClassVar = True


class Use(TableStatement, frozen=True):
    database: str


class SetDialect(TableStatement, frozen=True):
    tables: bool


class PrepareNamed(TableStatement, frozen=True):
    name: str
    text: str


class ExecuteStatement(TableStatement, frozen=True):
    """An EXECUTE. `target` is the name of a prepared statement or, with IMMEDIATE, the text of a statement."""

    target: str
    is_immediate: bool
    parameters: tuple[BoundParameter, ...]
    explain: str  # the keywords before EXECUTE, such as EXPLAIN ANALYZE


class DeallocateNamed(TableStatement, frozen=True):
    name: str


class RelationKind(Enum):
    """The keywords by which a statement refers to a table or view."""

    TABLE = "TABLE"
    VIEW = "VIEW"
    MATERIALIZED_VIEW = "MATERIALIZED VIEW"


def check_kind(table: Table, kind: RelationKind | None) -> None:
    """Raise CallerError unless `kind` is None or fits the table. TABLE fits all but materialized views."""
    if kind is RelationKind.MATERIALIZED_VIEW and table.rollup is None:
        raise semantic_error(f"'{table.full_name}' is not a materialized view")
    if kind is RelationKind.VIEW and table.is_base_table:
        raise semantic_error(f"'{table.full_name}' is a table, not a view")
    if kind is RelationKind.TABLE and table.rollup is not None:
        raise semantic_error(f"'{table.full_name}' is a materialized view: write MATERIALIZED VIEW instead of TABLE")


class Define(TableStatement, frozen=True):
    """A statement that changes the catalog. `columns` are resolved later into its `CreateTable` or `AddColumns`."""

    change: AnyChange
    columns: tuple[ColumnSpec, ...] = ()
    partition_interval: int | None = None  # the TIME_PARTITION_INTERVAL property of a database
    kind: RelationKind | None = None  # what the changed table must be


class CreateView(TableStatement, frozen=True):
    """A CREATE VIEW with a query. `columns` has the name and comment of each column, if the statement lists them."""

    table: ObjectName
    columns: tuple[tuple[str, str | None], ...]
    query: str
    comment: str | None
    if_not_exists: bool
    replace: bool
    zone: str | None  # None for that of the session


class CreateMaterializedView(TableStatement, frozen=True):
    table: ObjectName
    query: str
    ttl_ms: int | None
    comment: str | None
    if_not_exists: bool
    replace: bool
    zone: str | None = None  # None for that of the session


class RefreshMaterializedView(TableStatement, frozen=True):
    table: ObjectName


class RecomputeMaterializedView(TableStatement, frozen=True):
    """A REFRESH of the windows whose start meets a condition, whether they are frozen or not."""

    table: ObjectName
    condition: Condition


class FreezeWindows(TableStatement, frozen=True):
    table: ObjectName
    if_exists: bool
    before: int


class AcceptGaps(TableStatement, frozen=True):
    table: ObjectName
    if_exists: bool


class TableFlush(TableStatement, frozen=True):
    databases: tuple[str, ...]


class TreeStatement(TableStatement, frozen=True):
    """A statement that both models share, such as CREATE USER, with names quoted as the tree's grammar needs them."""

    text: str


class TableSelect(_WithRows, frozen=True):
    text: str


# --- rows and devices -------------------------------------------------------------------------------------------------


class CellKind(Enum):
    """The kind of a value in INSERT. The names are the groups of the regular expression that reads them."""

    NULL = 0
    BOOLEAN = 1
    DATE = 2
    NUMBER = 3
    STRING = 4
    BLOB = 5
    NOW = 6
    EXPRESSION = 7
    PARAMETER = 8  # its text is the number after the $


Cell: TypeAlias = tuple[CellKind, str]  # the text is without quotes


class TableInsertStatement(TableStatement, frozen=True):
    """An INSERT of either literal `rows` or a `query`. `columns` is None for all columns."""

    table: ObjectName
    columns: tuple[str, ...] | None
    rows: list[list[Cell]] = []
    query: str | None = None
    expressions: tuple[str, ...] = ()  # the distinct values in `rows` that are neither literals nor parameters


class Update(TableStatement, frozen=True):
    """An UPDATE of fields or of attributes. `assignments` are (column, SQL expression) pairs."""

    table: ObjectName
    assignments: tuple[tuple[str, str], ...]
    where: str | None


class ForgetCorrections(TableStatement, frozen=True):
    table: ObjectName


class Delete(TableStatement, frozen=True):
    table: ObjectName
    where: str | None


class DeleteDevices(_WithRows, frozen=True):
    table: ObjectName
    where: str | None


class CountTableDevices(_WithRows, frozen=True):
    table: ObjectName
    where: str | None


class ShowTableDevices(_WithRows, frozen=True):
    table: ObjectName
    where: str | None
    offset: int = 0
    limit: int | None = None


class DeleteComparison(NamedTuple):
    """A comparison in a DELETE condition. The value is a timestamp or number, a string, or None for IS NULL."""

    column: str
    operator: str
    value: int | str | None


class Junction(NamedTuple):
    """An AND or OR of DELETE conditions."""

    is_and: bool
    parts: tuple[Condition, ...]


Condition: TypeAlias = DeleteComparison | Junction


# --- the catalog and the session --------------------------------------------------------------------------------------


class ShowDatabases(_WithRows, frozen=True):
    details: bool


class ShowTables(_WithRows, frozen=True):
    database: str
    details: bool


class Describe(_WithRows, frozen=True):
    table: ObjectName
    details: bool


class ShowCreate(_WithRows, frozen=True):
    """SHOW CREATE for a table or view, or for a database if the scope has no table."""

    scope: ObjectName
    kind: RelationKind | None = None


class ShowCurrent(_WithRows, frozen=True):
    subject: str  # CURRENT_DATABASE, CURRENT_USER, CURRENT_SQL_DIALECT or CURRENT_TIMESTAMP


# --- MQTT rules -------------------------------------------------------------------------------------------------------


class CreateMqttRule(TableStatement, frozen=True):
    rule: MqttRule
    replace: bool
    if_not_exists: bool


class DropMqttRule(TableStatement, frozen=True):
    name: str
    if_exists: bool


class PreviewMqttRule(_WithRows, frozen=True):
    rule: MqttRule
    topic: str
    payload: str


class ReplayMqttMessages(_WithRows, frozen=True):
    user: str | None
    topic_filter: str


class DiscardMqttMessages(_WithRows, frozen=True):
    user: str | None
    topic_filter: str


KeptMessagesStatement = ReplayMqttMessages | DiscardMqttMessages


class ShowMqttRules(_WithRows, frozen=True):
    pass


class ShowMqttRejections(_WithRows, frozen=True):
    pass


# --- privileges -------------------------------------------------------------------------------------------------------


class Grant(TableStatement, frozen=True):
    """GRANT or REVOKE. `option`: WITH GRANT OPTION, or GRANT OPTION FOR. `global_names` are the tree's privileges."""

    grant: bool
    is_role: bool
    name: str
    privileges: tuple[TablePrivilege, ...]
    scope: ObjectName
    global_names: tuple[str, ...]
    option: bool
    condition: TagCondition = ()


class ListPrivileges(_WithRows, frozen=True):
    is_role: bool
    name: str
