"""The steps of a restore that concern the meta group; `meta.portable` defines what they carry."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any

import msgspec
from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.backup.findings import PAUSED_SCHEDULE
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.nodetool import RestoreResult
from iotdb_cluster.common.packing import pack
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.meta import MetaState, commands, portable
from iotdb_cluster.meta.mqtt_records import CHANGES_PER_COMMAND, account_of
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.tables.catalog import Table

COMMAND_MS = 60_000
BATCH_BYTES = 256 * KIB  # a log entry is closed once its items reach this size
INCOMPLETE = Finding.problem(
    "a restore is running or was interrupted, so writes and queries may be refused, "
    "expired points are not deleted and continuous queries are paused",
    "to resume it, run the restore again; to abandon it, drop all databases",
)
_PAUSED_SCREENS = WarningText(
    "the links of screens are paused, because some may have been revoked since the backup: "
    "check SHOW SCREENS, and run ALTER SCREENS RESUME"
)
_SILENT_RECEIVERS = WarningText(
    "alerts send nothing until their receivers have URLs again: run ALTER RECEIVER ... URL '...'"
)


class MetadataRestore:
    """One attempt to restore the meta state of a backup. `tables` replace the definitions of its tables."""

    def __init__(self, node: NodeContext, backup: MetaState, tables: Sequence[Table], *, without_ttl: bool) -> None:
        self._meta = node.meta
        self._backup = backup
        self._items = backup.export()
        databases = backup.tables.databases()
        views = {view.id for view in backup.tables.derived_tables() if backup.tables.has_all_sources(view)}
        self._stopped_views = [
            table.full_name for table in tables if table.id in views and not backup.tables.has_all_sources(table)
        ]
        if without_ttl:
            databases = [structs.replace(database, ttl_ms=None) for database in databases]
            tables = [structs.replace(table, ttl_ms=None) for table in tables]
            self._items["TTL rule"] = {}
            self._items["database"] = {path: item | {"ttl_ms": None} for path, item in self._items["database"].items()}
        self._items |= portable.export_tables(TableCatalog.load(*msgspec.to_builtins([databases, tables])))
        self._deadline = partial(node.deadline, COMMAND_MS)
        self._attempt = 0
        self._warnings: list[WarningText] = []

    async def begin(self, fingerprint: str) -> None:
        """Mark the cluster as being restored, and install the accounts so that they protect the data from the start."""
        await self._meta.barrier(self._deadline())
        self._meta.state.check_restorable(fingerprint)
        self._check_conflicts(self._meta.state)
        begin = commands.BeginRestore(backup=fingerprint)
        self._attempt = (await self._meta.propose(begin, self._deadline()))["attempt"]
        await self._meta.settle(self._deadline())  # all nodes now refuse writes
        for kind, name in portable.with_surplus_grants(self._items, self._meta.state.export()):
            revoke = commands.ChangeTablePrivileges(
                name, kind == "role", grant=False, privileges=tuple(TablePrivilege), scope=ObjectName(), option=False
            )
            await self._meta.propose(structs.replace(revoke, behavior=DropBehavior.CASCADE), self._deadline())
        await self._install((*portable.ACCOUNTS, *portable.TABLES))

    def check_attempt(self) -> None:
        self._meta.state.check_restore_attempt(self._attempt)

    async def create_database(self, path: str, hashed_path: str) -> None:
        """Create a tree database or the storage of a table, unless an earlier attempt did."""
        existing = self._meta.state.database_of(path)
        if is_table_path(path):
            command = commands.RestoreTableStorage(attempt=self._attempt, path=path, hashed_path=hashed_path)
            await self._meta.propose(command, self._deadline())
        elif existing is None or existing.path != path or existing.dropping:
            await self._meta.propose(commands.CreateDatabase(path=path, hashed_path=hashed_path), self._deadline())

    def _has_screen_links(self) -> bool:
        return any(screen.token_hash for screen in self._backup.screens.all())

    def _check_conflicts(self, target: MetaState) -> None:
        administrator = target.auth.administrator
        owners = {query["user"] for query in self._items["continuous query"].values()}
        if administrator in self._items["user"] or administrator in owners:
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"{administrator} is the administrator here but an ordinary user in the backup: "
                "create the new cluster with another admin_name",
            )
        has_receiver_grants = any(receiver.users or receiver.roles for receiver in self._backup.receivers.all())
        if (self._items["grantors"] or has_receiver_grants) and not target.features.grantors:
            text = "the previous release cannot restore grantors or grants of receivers: upgrade all nodes first"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
        if self._has_screen_links() and not target.features.paused_screens:
            text = "the previous release cannot pause the restored links of screens: upgrade all nodes first"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
        if (target.links or target.sites) and not target.restoring:
            text = "this cluster has links or sites, which would act on incomplete data: drop them first"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
        known = dict(self._backup.ttl_rules)  # an earlier attempt may have installed these
        foreign = [path for path, _ in target.ttl_rules if path not in known]
        if foreign:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR,
                f"this cluster has a TTL on {foreign[0]} that the backup lacks and that could delete restored points: "
                "remove it with UNSET TTL first",
            )

    async def install_definitions(self) -> None:
        """Install templates, TTLs, continuous queries, sites, links, the state of MQTT and the backup schedule.

        The databases must exist.
        """
        await self._install(portable.DEFINITIONS)
        await self._install_mqtt_records()
        await self._install_backup_schedule()
        if self._items["receiver"]:
            self._warnings.append(_SILENT_RECEIVERS)
        if self._has_screen_links():
            self._warnings.append(_PAUSED_SCREENS)

    async def _install_backup_schedule(self) -> None:
        if (schedule := self._backup.backup_schedule) is None:
            return
        await self._meta.propose(commands.SetBackupSchedule(schedule.for_backup()), self._deadline())
        if (installed := self._meta.state.backup_schedule) and installed.is_paused:
            self._warnings.append(WarningText(PAUSED_SCHEDULE.sentence))

    async def _install_mqtt_records(self) -> None:
        auth = self._meta.state.auth
        remaining = self._backup.mqtt_records.as_changes()
        while records := list(islice(remaining, CHANGES_PER_COMMAND)):
            changes = []
            for record in records:
                user = auth.administrator if record.user == self._backup.auth.administrator else record.user
                changes.append(structs.replace(record, user=user, account=account_of(auth, user) or ""))
            await self._meta.propose(commands.ChangeMqttRecords(tuple(changes)), self._deadline())

    async def _install(self, sections: Sequence[str]) -> None:
        for section in sections:
            for batch in _batches(self._items[section], 0 if section == "link" else BATCH_BYTES):
                command = commands.RestoreItems(attempt=self._attempt, items={section: batch})
                await self._meta.propose(command, self._deadline())

    async def differences(self) -> list[str]:
        """Return the names of the backup's metadata items that are missing or different in this cluster."""
        await self._meta.barrier(self._deadline())
        return portable.differences(self._items, self._meta.state.export())

    async def finish(self) -> None:
        """Mark the restore as complete, which resumes expiry and continuous queries."""
        await self._meta.propose(commands.FinishRestore(attempt=self._attempt), self._deadline())
        await self._meta.settle(self._deadline())

    def add_counts(self, result: RestoreResult) -> RestoreResult:
        """Add the number of restored items by kind, the materialized views that a salvage has stopped, and warnings."""
        return structs.replace(
            result,
            users=len(self._items["user"]),
            roles=len(self._items["role"]),
            templates=len(self._items["template"]),
            ttl_rules=len(self._items["TTL rule"]),
            continuous_queries=len(self._items["continuous query"]),
            databases=len(self._backup.databases()) + len(self._items["table database"]),
            stopped_views=self._stopped_views,
            warnings=[*(result.warnings or ()), *self._warnings] if self._warnings else result.warnings,
        )


def _batches(items: dict[str, Any], batch_bytes: int) -> Iterator[dict[str, Any]]:
    batch: dict[str, Any] = {}
    size = 0
    for name, value in items.items():
        batch[name] = value
        size += len(pack([name, value]))
        if size >= batch_bytes:
            yield batch
            batch, size = {}, 0
    if batch:
        yield batch
