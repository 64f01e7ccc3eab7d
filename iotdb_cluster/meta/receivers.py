"""The receivers of alerts, and the meta commands that change them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.grantors import Holder
from iotdb_cluster.common.receiver_records import KnownAlert, Receiver
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.named_records import NamedRecords
from iotdb_cluster.meta.table_catalog import MATERIALIZED_VIEWS_MAX, TableCatalog
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import DefineDerivedTable
from iotdb_cluster.tables.errors import semantic_error

RECEIVERS_MAX = 100
KNOWN_ALERTS_MAX = 2 * MATERIALIZED_VIEWS_MAX  # of one receiver; the first of its former alerts makes room


class Notification(NamedTuple):
    """One of the receivers of an alert."""

    alert: Table
    receiver: str


class Receivers(NamedRecords[Receiver]):
    """The receivers by name."""

    noun = "receiver"

    def __init__(self, dumped: Iterable[Any] = ()) -> None:
        """Load the values of `dump`. Raises ValueError if they are malformed."""
        super().__init__(msgspec.convert(list(dumped), list[Receiver]))

    def for_backup(self) -> Receivers:
        """Return the receivers as a restore installs them: without their URLs, so that a copy sends nothing."""
        copy = Receivers()
        for receiver in self.all():
            copy._store(receiver.for_backup())
        return copy

    def visible_to(self, auth: AuthState, user: str) -> Receivers:
        """Return the receivers that a user may list, test and notify. For that user, no others exist."""
        if user == auth.administrator:
            return self
        roles = [] if auth.password_of(user) is None else auth.roles_of(user)
        visible = _GrantedReceivers()
        for receiver in self.all():
            if user in receiver.users or not set(roles).isdisjoint(receiver.roles):
                visible._store(receiver)
        return visible

    def granted_for(self, auth: AuthState, alert: Table) -> tuple[str, ...]:
        """Return those of an alert's receivers that its owner may notify."""
        if alert.alert is None:
            return ()
        visible = self.visible_to(auth, auth.administrator if alert.owner is None else alert.owner)
        return tuple(name for name in alert.alert.receivers if visible.get(name) is not None)

    def check_notifiable(self, auth: AuthState, user: str, names: Iterable[str], replaced: Table | None) -> None:
        """Raise CallerError unless a user may give an alert these receivers. A replaced alert keeps its own."""
        visible = self.visible_to(auth, user)
        kept = replaced.alert.receivers if replaced is not None and replaced.alert is not None else ()
        for name in names:
            (self if name in kept else visible).named(name)

    def check_definition(self, auth: AuthState, catalog: TableCatalog, change: DefineDerivedTable) -> None:
        """Repeat `check_notifiable` for the definition of an alert, which a REVOKE or a DROP may have overtaken."""
        if rule := change.derivation.alert:
            owner = auth.administrator if change.derivation.owner is None else change.derivation.owner
            self.check_notifiable(auth, owner, rule.receivers, catalog.get(change.database, change.table))

    def granted_to(self, holder: Holder) -> list[str]:
        """Return the names of the receivers of which a user or role has a grant of its own."""
        return [receiver.name for receiver in self.all() if receiver.is_granted_to(holder)]

    def set_granted(self, name: str, holder: Holder, is_granted: bool) -> None:
        receiver, (is_role, account) = self.named(name), holder
        others = set(receiver.roles if is_role else receiver.users) - {account}
        names = tuple(sorted(others | {account} if is_granted else others))
        self._store(replace(receiver, roles=names) if is_role else replace(receiver, users=names))

    def revoke_all(self, holder: Holder) -> None:
        for name in self.granted_to(holder):
            self.set_granted(name, holder, False)

    def apply(self, command: commands.ReceiverChange, catalog: TableCatalog) -> None:
        match command:
            case commands.CreateReceiver(receiver, if_not_exists):
                self._create(receiver, if_not_exists)
            case commands.SetReceiverUrl(name, url, address):
                alerts = tuple(map(_unconfirmed, self.named(name).alerts))  # the URL may lead to another system
                self._store(
                    replace(self.named(name), url=url, address=address, failing_since_ms=0, error="", alerts=alerts)
                )
            case commands.SetReceiverOptions(name, options):
                self._store(replace(self.named(name), options=options))
            case commands.PauseReceiver(name, is_paused):
                self._pause(self.named(name), is_paused)
            case commands.DropReceiver(name, if_exists):
                self.check_unused(name, catalog)
                self._drop(name, if_exists)
            case commands.RecordReceiverError(name, since_ms, error):
                self._store(replace(self.named(name), failing_since_ms=since_ms, error=error))
            case commands.RecordToldProblems(name, problems, told_ms):
                self._store(replace(self.named(name), problems=tuple(problems), problems_ms=told_ms))
            case commands.RecordKnownAlert():
                self._record_alert(command, catalog)
            case commands.ForgetKnownAlerts(name, alert_ids):
                alerts = tuple(alert for alert in self.named(name).alerts if alert.id not in alert_ids)
                self._store(replace(self.named(name), alerts=alerts))

    def _record_alert(self, command: commands.RecordKnownAlert, catalog: TableCatalog) -> None:
        receiver, alert = self.named(command.name), command.alert
        alerts = {known.id: known for known in receiver.alerts}
        incidents = (alerts[alert.id].incidents if alert.id in alerts else {}) | alert.incidents
        for key in command.ended:
            incidents.pop(key, None)
        alerts[alert.id] = replace(alert, incidents=incidents)
        if len(alerts) > KNOWN_ALERTS_MAX:
            current = {table.id for table in catalog.alerts() if table.alert and table.alert.sends_to(receiver.name)}
            former = (known for known in alerts.values() if known.id not in current)
            del alerts[min(former, key=lambda known: bool(known.incidents)).id]
        self._store(replace(receiver, alerts=tuple(alerts.values())))

    def _create(self, receiver: Receiver, if_not_exists: bool) -> None:
        if self.get(receiver.name) is not None:
            if if_not_exists:
                return
            raise semantic_error(f"the receiver '{receiver.name}' already exists: change it with ALTER RECEIVER")
        if len(self) >= RECEIVERS_MAX:
            raise semantic_error(f"the limit of {RECEIVERS_MAX} receivers is reached: drop some")
        self._store(receiver)

    def _pause(self, receiver: Receiver, is_paused: bool) -> None:
        if receiver.url is None and not is_paused:
            raise semantic_error(
                f"the receiver '{receiver.name}' was restored from a backup, which has no URLs: "
                "resume it with ALTER RECEIVER ... URL '...'"
            )
        self._store(replace(receiver, is_paused=is_paused))

    def check_unused(self, name: str, catalog: TableCatalog) -> None:
        for table in catalog.alerts() if self.get(name) else ():
            if table.alert is not None and name in table.alert.receivers:
                raise semantic_error(
                    f"the alert '{table.full_name}' notifies '{name}': replace or drop the alert first, "
                    "or pause the receiver"
                )


def _unconfirmed(alert: KnownAlert) -> KnownAlert:
    return replace(alert, incidents={key: replace(opening, sent_ms=None) for key, opening in alert.incidents.items()})


class _GrantedReceivers(Receivers):
    """The receivers that one user has been granted. The error for another name does not tell whether it exists."""

    def named(self, name: str) -> Receiver:
        if (receiver := self.get(name)) is None:
            advice = "see SHOW RECEIVERS, or ask the administrator for GRANT NOTIFY ON RECEIVER"
            raise semantic_error(f"the receiver '{name}' does not exist, or is not granted to you: {advice}")
        return receiver
