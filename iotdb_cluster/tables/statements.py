"""Parsed statements of the table model. Names are in lower case, and every table has its database."""

from __future__ import annotations

from enum import Enum
from typing import ClassVar, NamedTuple

import msgspec

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.mqtt_rules import MqttRule
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import AnyChange
from iotdb_cluster.tables.columns import ColumnSpec
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.statement_checks import Allowed, Caller, Check


class TableStatement(msgspec.Struct, frozen=True):
    """The base of all parsed table statements. A class declares how its statements are checked and audited.

    The defaults are the safe ones: audited, only for the administrator, and refused during a restore.
    """

    allowed: ClassVar[Allowed] = Allowed.WHILE_WRITABLE
    is_audited: ClassVar[bool] = True
    has_values: ClassVar[bool] = False  # of fields or attributes, which the audit log masks
    # A refusal by these checks is not recorded as the statement's outcome. The others follow, the privilege first.
    checks_before_audit: ClassVar[tuple[Check, ...]] = (Check.MODE,)
    is_query: ClassVar[bool] = False  # it has a result set
    returns_only_counts: ClassVar[bool] = False  # a call that expects no result set may discard it
    accepts_parameters: ClassVar[bool] = False  # when it is prepared; their values are written into its text

    def authorize(self, caller: Caller) -> None:
        """Raise CallerError unless the caller has the statement's privileges."""
        caller.require_administrator("No permissions for this operation: only the administrator can run it")

    @property
    def audit_operation(self) -> str:
        """The operation in the audit log. Renaming a class would therefore change its records."""
        return type(self).__name__


class ReadOnlyStatement(TableStatement, frozen=True):
    """The base of the statements that change no rows, definitions or accounts. Most of them are queries."""

    allowed: ClassVar = Allowed.ALWAYS
    is_audited: ClassVar = False
    is_query: ClassVar[bool] = True


class StatementOnTable(TableStatement, frozen=True):
    """The base of the statements that need a `privilege` on one table or view.

    With `accepts_tag_grants`, a grant by tag suffices, and the handler must keep to the granted devices.
    """

    privilege: ClassVar[TablePrivilege | None] = None  # None for the administrator only
    accepts_tag_grants: ClassVar[bool] = False
    table: ObjectName

    def authorize(self, caller: Caller) -> None:
        if self.privilege is None:
            super().authorize(caller)
        else:
            caller.require_on_table(self.privilege, self.table, by_tag=self.accepts_tag_grants)


class DirectStatement(TableStatement, frozen=True):
    """The base of the statements that have no handler, and to which the declared checks and audit do not apply.

    They concern only their session, or are passed to the query engine, the writer or the tree, which check them.
    """


class _CatalogLookup(ReadOnlyStatement, frozen=True):
    """The base of the statements that need no particular privilege, but refuse or omit what the user cannot see."""

    def authorize(self, caller: Caller) -> None:
        """Leave the check to the handler's lookup."""


class Use(_CatalogLookup, frozen=True):
    is_query: ClassVar = False
    database: str


class SetDialect(DirectStatement, frozen=True):
    tables: bool


class PrepareNamed(DirectStatement, frozen=True):
    name: str
    text: str


class ExecuteStatement(DirectStatement, frozen=True):
    """An EXECUTE. `target` is the name of a prepared statement or, with IMMEDIATE, the text of a statement."""

    target: str
    is_immediate: bool
    parameters: tuple[BoundParameter, ...]
    explain: str  # the keywords before EXECUTE, such as EXPLAIN ANALYZE


class DeallocateNamed(DirectStatement, frozen=True):
    name: str


class RelationKind(Enum):
    """The keywords by which a statement refers to a table or view."""

    TABLE = "TABLE"
    VIEW = "VIEW"
    MATERIALIZED_VIEW = "MATERIALIZED VIEW"
    ALERT = "ALERT"


def check_kind(table: Table, kind: RelationKind | None) -> None:
    """Raise CallerError unless `kind` is None or fits the table. TABLE also fits the views that store no rows."""
    if kind is RelationKind.ALERT and not table.alert:
        raise semantic_error(f"'{table.full_name}' is not an alert")
    if kind not in (None, RelationKind.ALERT) and table.alert:
        raise semantic_error(f"'{table.full_name}' is an alert: write ALERT instead of {kind and kind.value}")
    if kind is RelationKind.MATERIALIZED_VIEW and table.derivation is None:
        raise semantic_error(f"'{table.full_name}' is not a materialized view")
    if kind is RelationKind.VIEW and table.is_base_table:
        raise semantic_error(f"'{table.full_name}' is a table, not a view")
    if kind is RelationKind.TABLE and table.derivation is not None:
        raise semantic_error(f"'{table.full_name}' is a materialized view: write MATERIALIZED VIEW instead of TABLE")


class Define(TableStatement, frozen=True):
    """A statement that changes the catalog. `columns` are resolved later into its `CreateTable` or `AddColumns`."""

    allowed: ClassVar = Allowed.DURING_RESTORE
    change: AnyChange
    columns: tuple[ColumnSpec, ...] = ()
    partition_interval: int | None = None  # the TIME_PARTITION_INTERVAL property of a database
    kind: RelationKind | None = None  # what the changed table must be
    is_forced: bool = False  # it runs even if others depend on the names that it changes

    def authorize(self, caller: Caller) -> None:
        """Leave the check to the handler, because a rename needs privileges that depend on the user's grants."""

    @property
    def audit_operation(self) -> str:
        return type(self.change).__name__


def authorize_view(caller: Caller, view: ObjectName, replace: bool) -> None:
    """Require the privileges on a new view. Those on its sources are checked when its query is analyzed."""
    caller.require_on_table(TablePrivilege.CREATE, view)
    if replace:
        caller.require_on_table(TablePrivilege.DROP, view)


class CreateView(TableStatement, frozen=True):
    """A CREATE VIEW with a query. `columns` has the name and comment of each column, if the statement lists them."""

    table: ObjectName
    columns: tuple[tuple[str, str | None], ...]
    query: str
    comment: str | None
    if_not_exists: bool
    replace: bool
    zone: str | None  # None for that of the session

    def authorize(self, caller: Caller) -> None:
        authorize_view(caller, self.table, self.replace)


class CreateMaterializedView(TableStatement, frozen=True):
    table: ObjectName
    query: str
    ttl_ms: int | None
    comment: str | None
    if_not_exists: bool
    replace: bool
    zone: str | None = None  # None for that of the session

    def authorize(self, caller: Caller) -> None:
        authorize_view(caller, self.table, self.replace)


class RefreshMaterializedView(_CatalogLookup, frozen=True):
    """A REFRESH without a condition, which only waits until the view is current."""

    is_query: ClassVar = False
    table: ObjectName
    kind: RelationKind = RelationKind.MATERIALIZED_VIEW


class RecomputeMaterializedView(StatementOnTable, frozen=True):
    """A REFRESH of the windows whose start meets a condition, whether they are frozen or not."""

    privilege: ClassVar = TablePrivilege.ALTER
    condition: Condition


class FreezeWindows(StatementOnTable, frozen=True):
    privilege: ClassVar = TablePrivilege.ALTER
    if_exists: bool
    before: int


class AcceptGaps(StatementOnTable, frozen=True):
    privilege: ClassVar = TablePrivilege.ALTER
    if_exists: bool


class TableFlush(_CatalogLookup, frozen=True):
    """A FLUSH. It runs the tree's statement, which has its own privilege and audit record."""

    is_query: ClassVar = False
    databases: tuple[str, ...]


class TreeStatement(DirectStatement, frozen=True):
    """A statement that both models share, such as CREATE USER, with names quoted as the tree's grammar needs them.

    If it `is_legacy`, as FULL MERGE is, only the grammar of 0.12 has it.
    """

    text: str
    is_legacy: bool = False


class TableSelect(DirectStatement, frozen=True):
    is_query: ClassVar = True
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


type Cell = tuple[CellKind, str]  # the text is without quotes


class TableInsertStatement(DirectStatement, frozen=True):
    """An INSERT of either literal `rows` or a `query`. `columns` is None for all columns."""

    table: ObjectName
    columns: tuple[str, ...] | None
    rows: list[list[Cell]] = []
    query: str | None = None
    expressions: tuple[str, ...] = ()  # the distinct values in `rows` that are neither literals nor parameters


class _OnSelectedDevices(StatementOnTable, frozen=True):
    """The base of the statements whose condition selects among the devices that are granted to the user."""

    accepts_tag_grants: ClassVar = True
    accepts_parameters: ClassVar = True
    has_values: ClassVar = True


class Update(_OnSelectedDevices, frozen=True):
    """An UPDATE of fields or of attributes. `assignments` are (column, SQL expression) pairs.

    For fields, the handler also requires SELECT or, if the statement reads no column, DELETE in its place.
    """

    privilege: ClassVar = TablePrivilege.INSERT
    assignments: tuple[tuple[str, str], ...]
    where: str | None


class ForgetCorrections(StatementOnTable, frozen=True):
    privilege: ClassVar = TablePrivilege.ALTER


class Delete(_OnSelectedDevices, frozen=True):
    privilege: ClassVar = TablePrivilege.DELETE
    where: str | None


class DeleteDevices(_OnSelectedDevices, frozen=True):
    privilege: ClassVar = TablePrivilege.DELETE
    is_query: ClassVar = True
    returns_only_counts: ClassVar = True
    where: str | None


class _DeviceListing(_OnSelectedDevices, frozen=True):
    privilege: ClassVar = TablePrivilege.SELECT
    allowed: ClassVar = Allowed.ALWAYS
    is_audited: ClassVar = False
    is_query: ClassVar = True


class CountTableDevices(_DeviceListing, frozen=True):
    where: str | None


class ShowTableDevices(_DeviceListing, frozen=True):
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


type Condition = DeleteComparison | Junction


# --- the catalog and the session --------------------------------------------------------------------------------------


class ShowDatabases(_CatalogLookup, frozen=True):
    details: bool


class ShowTables(_CatalogLookup, frozen=True):
    database: str
    details: bool


class Describe(_CatalogLookup, frozen=True):
    table: ObjectName
    details: bool


class ShowCreate(_CatalogLookup, frozen=True):
    """SHOW CREATE for a table or view, or for a database if the scope has no table."""

    scope: ObjectName
    kind: RelationKind | None = None


class ShowCurrent(DirectStatement, frozen=True):
    is_query: ClassVar = True
    subject: str  # CURRENT_DATABASE, CURRENT_USER, CURRENT_SQL_DIALECT or CURRENT_TIMESTAMP


# --- MQTT rules -------------------------------------------------------------------------------------------------------


class _MqttRuleChange(TableStatement, frozen=True):
    allowed: ClassVar = Allowed.DURING_RESTORE

    def authorize(self, caller: Caller) -> None:
        caller.require_operation("MANAGE_MQTT_RULES")  # a rule redirects the messages of all users


class CreateMqttRule(_MqttRuleChange, frozen=True):
    rule: MqttRule
    replace: bool
    if_not_exists: bool


class DropMqttRule(_MqttRuleChange, frozen=True):
    name: str
    if_exists: bool


class _MqttListing(ReadOnlyStatement, frozen=True):
    def authorize(self, caller: Caller) -> None:
        caller.require_operation("MANAGE_MQTT_RULES")


class PreviewMqttRule(_MqttListing, frozen=True):
    rule: MqttRule
    topic: str
    payload: str


class ShowMqttRules(_MqttListing, frozen=True):
    pass


class ShowMqttRejections(_MqttListing, frozen=True):
    pass


class KeptMessagesStatement(TableStatement, frozen=True):
    """The base of the statements that remove the kept messages of a user and a topic filter."""

    is_query: ClassVar = True
    returns_only_counts: ClassVar = True
    user: str | None
    topic_filter: str

    def authorize(self, caller: Caller) -> None:
        caller.require_administrator(
            f"No permissions for this operation: only {caller.administrator} can replay or discard MQTT messages"
        )


class ReplayMqttMessages(KeptMessagesStatement, frozen=True):
    pass


class DiscardMqttMessages(KeptMessagesStatement, frozen=True):
    pass


# --- privileges -------------------------------------------------------------------------------------------------------


class Grant(TableStatement, frozen=True):
    """GRANT or REVOKE. `option`: WITH GRANT OPTION, or GRANT OPTION FOR. `global_names` are the tree's privileges."""

    allowed: ClassVar = Allowed.DURING_RESTORE
    grant: bool
    is_role: bool
    name: str
    privileges: tuple[TablePrivilege, ...]
    scope: ObjectName
    global_names: tuple[str, ...]
    option: bool
    condition: TagCondition = ()
    behavior: DropBehavior = DropBehavior.RESTRICT
    is_forced: bool = False  # it runs even if a grant by tag then limits nothing

    def authorize(self, caller: Caller) -> None:
        """Leave the check to the handler, which compares the statement with the user's grant options."""


class ListPrivileges(_CatalogLookup, frozen=True):
    is_role: bool
    name: str
