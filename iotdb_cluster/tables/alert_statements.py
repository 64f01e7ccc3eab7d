"""Parsed statements about alerts and their receivers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, NamedTuple

from msgspec import UNSET, UnsetType

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.wording import duration_literal
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.statement_checks import Allowed, Caller, Check
from iotdb_cluster.tables.statements import ReadOnlyStatement, StatementOnTable, TableStatement, authorize_view

type TagValues = Mapping[str, tuple[str, ...]]  # the sorted values that each tested tag may have
type OptionChanges = Mapping[str, int | str | bool]  # new values by field of `ReceiverOptions`


class AlertDefinition(NamedTuple):
    """The clauses from ON to UNTIL. The conditions are unparsed, and `delay` is in the unit of timestamps."""

    source: ObjectName
    when: str
    delay: int
    until: str


def definition_of(alert: Table) -> AlertDefinition:
    """Return the stored definition of an alert, with the names that it was written with."""
    if alert.derivation is None or alert.alert is None:
        raise InvariantViolation(f"{alert.full_name} is not an alert")
    source = ObjectName(alert.derivation.source_database, alert.alert.source_name)
    return AlertDefinition(source, alert.derivation.query, alert.alert.delay, alert.alert.until)


def condition_text(alert: Table, precision: str) -> str:
    """Return the clauses of an alert after WHEN, up to UNTIL."""
    _, when, delay, until = definition_of(alert)
    return when + f" FOR {duration_literal(delay, precision)}" * bool(delay) + f" UNTIL {until}" * bool(until)


class CreateAlert(TableStatement, frozen=True):
    table: ObjectName
    definition: AlertDefinition
    receivers: tuple[str, ...]
    ttl_ms: int | None
    zone: str | None  # None for that of the session
    comment: str | None
    if_not_exists: bool
    replace: bool
    wait_ms: int | UnsetType | None = UNSET  # as in `AlertRule`

    def authorize(self, caller: Caller) -> None:
        authorize_view(caller, self.table, self.replace)


class PreviewAlert(ReadOnlyStatement, frozen=True):
    definition: AlertDefinition
    since: int | None
    zone: str | None = None  # these two as in `CreateAlert`
    wait_ms: int | UnsetType | None = UNSET

    def authorize(self, caller: Caller) -> None:
        caller.require_on_table(TablePrivilege.SELECT, self.definition.source, by_tag=True)


class AlterAlert(StatementOnTable, frozen=True):
    """The base of the statements that concern the devices of an alert with these `tags`."""

    privilege: ClassVar = TablePrivilege.ALTER
    if_exists: bool
    tags: TagValues


class MuteDevices(AlterAlert, frozen=True):
    duration: int


class RetireDevices(AlterAlert, frozen=True):
    pass


class ResumeDevices(AlterAlert, frozen=True):
    pass


class ReceiverStatement(TableStatement, frozen=True):
    """The base of the statements that change, grant or test a receiver."""

    checks_before_audit: ClassVar[tuple[Check, ...]] = ()
    name: str

    def authorize(self, caller: Caller) -> None:
        caller.require_administrator(
            "No permissions for this operation: only the administrator can change and grant receivers"
        )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"  # without the secret


class CreateReceiver(ReceiverStatement, frozen=True):
    url: str
    options: OptionChanges
    if_not_exists: bool


class SetReceiverUrl(ReceiverStatement, frozen=True):
    url: str


class SetReceiverOptions(ReceiverStatement, frozen=True):
    options: OptionChanges


class PauseReceiver(ReceiverStatement, frozen=True):
    """ALTER RECEIVER with PAUSE or RESUME."""

    allowed: ClassVar = Allowed.ALWAYS
    is_paused: bool


class SendTestMessage(ReceiverStatement, frozen=True):
    allowed: ClassVar = Allowed.ALWAYS

    def authorize(self, caller: Caller) -> None:
        """Leave the check to the handler, which finds only the receivers that the user was granted."""


class GrantReceiver(ReceiverStatement, frozen=True):
    """GRANT or REVOKE NOTIFY ON RECEIVER."""

    is_role: bool
    holder: str
    grant: bool
    behavior: DropBehavior = DropBehavior.RESTRICT


class DropReceiver(ReceiverStatement, frozen=True):
    if_exists: bool


class ShowReceivers(ReadOnlyStatement, frozen=True):
    def authorize(self, caller: Caller) -> None:
        """Admit every user: the handler lists only the names of the receivers that the user was granted."""
