"""`MetaState`, the state machine of the meta group."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import msgspec

from iotdb_cluster.auth import AuthState
from iotdb_cluster.common import packing
from iotdb_cluster.common.errors import CallerError, Status, check, incomplete_restore_error
from iotdb_cluster.common.request_ids import Admission, RequestId, RequestWindow, admission_error
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta import (
    changes,
    command_codec,
    commands,
    credentials,
    groups,
    losses,
    members,
    portable,
    table_storage,
    tag_grants,
    undo_accounts,
    undo_commands,
    undo_grants,
    undo_interims,
    undo_tables,
)
from iotdb_cluster.meta.access_history import AccessHistory, recording_access
from iotdb_cluster.meta.backup_schedule import BackupSchedule
from iotdb_cluster.meta.backups import BackupHistory
from iotdb_cluster.meta.cluster import ClusterState, command_error
from iotdb_cluster.meta.continuous import ContinuousQueries
from iotdb_cluster.meta.databases import DatabaseRegistry
from iotdb_cluster.meta.grace import ExpiryGrace, apply_grace_command, holding_shortened_ttls
from iotdb_cluster.meta.grant_changes import GrantChange, end_unsupported_grants, end_unsupported_sharing
from iotdb_cluster.meta.kept_table import KEPT_TABLE
from iotdb_cluster.meta.levels import LEVEL, Features, features_at
from iotdb_cluster.meta.links import Links
from iotdb_cluster.meta.mqtt_records import MqttRecords
from iotdb_cluster.meta.mqtt_rules import MqttRules
from iotdb_cluster.meta.partial_restores import PartialRestores
from iotdb_cluster.meta.receivers import Receivers
from iotdb_cluster.meta.records import (
    META_GROUP,
    CommandResult,
    DatabaseRecord,
    GroupRecord,
    Loss,
    MembershipChange,
    Move,
    NodeRecord,
    RestoreAttempt,
)
from iotdb_cluster.meta.screens import Screens
from iotdb_cluster.meta.sites import Sites
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.templates import TemplateRegistry
from iotdb_cluster.meta.time_units import ACTIVE_TTL_BIT, has_legacy_time_units, mark_ttl_active
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX, TtlRules
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_log import UndoLog
from iotdb_cluster.meta.uptime import Uptime
from iotdb_cluster.partition.slots import SlotMap
from iotdb_cluster.partition.table import PartitionTable
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.paths import PathPattern

_SNAPSHOT_VERSION = 2
# The same content. It makes 0.6.0 refuse a backup with chunk files of version 5 before it restores a part of it.
_BACKUP_VERSION = 3
_SECRETS_VERSION = 4  # the same again, for a backup that 0.7.0 would restore without its secrets
_ENVELOPE = packing.ChecksumEnvelope(
    "a meta snapshot", b"META", 1, _SNAPSHOT_VERSION, _BACKUP_VERSION, _SECRETS_VERSION
)
_CHANGES_THAT_FREE_NAMES = ("DropDatabase", "DropTable", "RenameTable")
_CHANGES_THAT_NAME_VIEWS = ("DefineRollup", "LimitPrivateTags", "RenameTable")


class MetaState:
    """The replicated state of the meta group: nodes, groups, slot owners, databases with their TTLs, and users.

    A function of the meta group's log: only `apply`, in log order, changes it. The reading methods return immutable
    values.
    """

    def __init__(self) -> None:
        self._applied = 0
        self._decided = 0
        self.cluster = ClusterState()
        self._databases = DatabaseRegistry()
        self._window = RequestWindow()
        # The outcomes of the requests in the window: node -> sequence -> [value] or [error code, message].
        self._outcomes: dict[int, dict[int, Any]] = {}
        self._read_only = False
        self._restore: RestoreAttempt | None = None
        # Other modules only read these parts.
        self.auth = AuthState()
        self.ttl_rules = TtlRules()
        self.templates = TemplateRegistry()
        self.continuous = ContinuousQueries()
        self.tables = TableCatalog()
        self.mqtt_rules = MqttRules()
        self.mqtt_records = MqttRecords()
        self.screens = Screens()
        self.links = Links()
        self.sites = Sites()
        self.receivers = Receivers()
        self.uptime = Uptime()
        self.grace = ExpiryGrace()
        self.backups = BackupHistory()
        self.backup_schedule: BackupSchedule | None = None
        self.partial_restores = PartialRestores()
        self.undo = UndoLog()
        self.access_history = AccessHistory()
        self.pending_erasure = 0  # the index of a FULL MERGE that not all nodes have finished

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def applied(self) -> int:
        """The log index of the last entry applied."""
        return self._applied

    @property
    def decided(self) -> int:
        """A log index after which only frequent records of progress have changed. Caches depend on it."""
        return self._decided

    @property
    def bootstrapped(self) -> bool:
        return self.cluster.table is not None

    @property
    def level(self) -> int:
        """The cluster level, which all members support. It is 0 before the bootstrap."""
        return self.cluster.level

    @property
    def features(self) -> Features:
        """The features that all members support."""
        return features_at(self.cluster.level)

    def features_of(self, identifier: int) -> Features:
        """Return the features of a node's release; those of this release if the node has not registered."""
        return features_at(self._level_of(identifier))

    def runs_older_release(self, identifier: int) -> bool:
        """Return whether a node has registered with an older release than this one."""
        return self._level_of(identifier) < LEVEL

    def _level_of(self, identifier: int) -> int:
        node = self.cluster.nodes.get(identifier)
        return max(node.level, self.level) if node is not None and node.registered else LEVEL

    @property
    def settings(self) -> Mapping[str, Any]:
        """The settings fixed at the bootstrap, and the current replication number."""
        return MappingProxyType(self.cluster.settings)

    @property
    def replication(self) -> int:
        return self.cluster.replication

    @property
    def partition_interval(self) -> int:
        """The length of a time partition in the unit of the timestamps."""
        return int(self.cluster.settings["partition_interval_ms"])

    @property
    def has_legacy_time_units(self) -> bool:
        """Whether release 0.1 stored durations in ms although timestamps are in us or ns. See `time_units`."""
        return has_legacy_time_units(self.cluster.settings)

    def ttl_as_set(self, stored: int | None) -> int | None:
        """Convert a database's stored `ttl_ms` to the value that was given in SET TTL, in ms."""
        return stored if stored is None or not self.has_legacy_time_units else stored & (ACTIVE_TTL_BIT - 1)

    def effective_ttl(self, stored: int | None) -> int | None:
        """Convert a database's stored `ttl_ms` to its effective TTL in ms, or None if it is unset or inactive."""
        as_set = self.ttl_as_set(stored)
        return None if as_set == stored and self.has_legacy_time_units else as_set

    def ttl_policy(self, database: DatabaseRecord) -> TtlPolicy:
        """Return the TTLs that hide the points of a database."""
        if database.staged:
            return TtlPolicy(database.path)
        return TtlPolicy.of(database.path, self.effective_ttl(database.ttl_ms), self.ttl_rules)

    @property
    def members_changed(self) -> int:
        """The log index of the last change to nodes, groups, slots or the membership change."""
        return self.cluster.changed

    @property
    def nodes(self) -> list[NodeRecord]:
        """The cluster's members, sorted by identifier."""
        return [node for _, node in sorted(self.cluster.nodes.items())]

    def node(self, identifier: int) -> NodeRecord | None:
        return self.cluster.nodes.get(identifier)

    @property
    def groups(self) -> list[GroupRecord]:
        """The data groups, by id."""
        return [group for group_id, group in sorted(self.cluster.groups.items()) if group_id != META_GROUP]

    def group(self, group_id: int) -> GroupRecord | None:
        """Return the group with this id (0 is the meta group), or None."""
        return self.cluster.groups.get(group_id)

    @property
    def meta_group(self) -> GroupRecord | None:
        return self.cluster.groups.get(META_GROUP)

    @property
    def table(self) -> PartitionTable:
        """The owners of the slots. Read only."""
        return self.cluster.owners

    @property
    def slot_map(self) -> SlotMap:
        """The mapping from databases and time partitions to slots."""
        return self.cluster.slot_map

    def owner_of_slot(self, slot: int) -> tuple[GroupRecord, int]:
        """Return the data group that owns a slot, and the slot's epoch."""
        group_id, epoch = self.table.owner(slot)
        return self.cluster.groups[group_id], epoch

    @property
    def change(self) -> MembershipChange | None:
        """The membership change in progress, if any."""
        return self.cluster.change

    @property
    def moves(self) -> list[Move]:
        """The slot moves in progress, sorted by id."""
        return [move for _, move in sorted(self.cluster.moves.items())]

    def move(self, identifier: int) -> Move | None:
        """Return the slot move with this id, or None if it is not in progress."""
        return self.cluster.moves.get(identifier)

    def is_removed_node(self, identifier: int) -> bool:
        """Return whether the node was a member and has been removed."""
        return self.cluster.is_removed_node(identifier)

    def is_excluded(self, identifier: int) -> bool:
        """Return whether a member is dead and no longer in the meta group. Such a node is stopped if it returns."""
        return self.cluster.is_excluded(identifier)

    def is_removed_replica(self, replica_id: int) -> bool:
        """Return whether the replica was removed from its group, so that its node must delete it."""
        return self.cluster.is_removed_replica(replica_id)

    def database_of(self, path: str) -> DatabaseRecord | None:
        """Return the database that contains a device or series, even if it is being dropped, or None."""
        return self._databases.at_or_above(path)

    def live_database_of(self, path: str) -> DatabaseRecord | None:
        """Return the database that contains a device or series, or None if there is none or it is being dropped."""
        database = self._databases.at_or_above(path)
        return None if database is None or database.dropping else database

    def database(self, identifier: int) -> DatabaseRecord | None:
        return self._databases.by_id(identifier)

    def databases(
        self, pattern: PathPattern | None = None, *, dropping: bool = False, hidden: bool = False
    ) -> list[DatabaseRecord]:
        """Return the databases at or below a pattern, sorted by path.

        `dropping` includes those being dropped, and `hidden` those that are staged or store tables.
        """
        return self._databases.select(pattern, dropping=dropping, hidden=hidden)

    @property
    def registry(self) -> DatabaseRegistry:
        """All databases. Only commands may change them."""
        return self._databases

    def stored_databases(self) -> list[DatabaseRecord]:
        """Return all databases whose data must stay intact, including the hidden ones and those that are set aside."""
        set_aside = [database for database in self._databases.all_set_aside() if not database.dropping]
        return [*self.databases(hidden=True), *set_aside]

    def table_storage(self, path: str) -> DatabaseRecord | None:
        """Return the hidden database of a path within a table (it may be `dropping`)."""
        return self._databases.by_path(".".join(path.split(".", 2)[:2])) if is_table_path(path) else None

    def databases_touched(self, pattern: PathPattern | Glob) -> list[DatabaseRecord]:
        """Return the databases that may have series matching a pattern, sorted by path, except those being dropped."""
        return self._databases.touched(pattern)

    @property
    def losses(self) -> tuple[Loss, ...]:
        """The most recent data losses that operators accepted, oldest first."""
        return self.cluster.losses

    @property
    def read_only(self) -> bool:
        """Whether the cluster is in read-only mode (SET SYSTEM TO READONLY)."""
        return self._read_only

    @property
    def restoring(self) -> bool:
        """Whether a restore is incomplete. Until it is verified, no points expire and no continuous query runs."""
        return self._restore is not None

    @property
    def excludes_writers(self) -> bool:
        """Whether clients must wait for a full restore, which compares all stored rows with its backup."""
        return self._restore is not None and self._restore.is_exclusive

    def check_admits_writers(self) -> None:
        """Raise a retryable CallerError while clients must wait for a full restore."""
        if self.excludes_writers:
            raise incomplete_restore_error()

    @property
    def restore_attempt(self) -> RestoreAttempt | None:
        """The latest attempt of an incomplete full restore."""
        return self._restore

    def is_staged(self, path: str) -> bool:
        """Return whether a partial restore is filling the database with this path."""
        return self._databases.is_staged(path)

    def reconcile_backup(self, newer: MetaState) -> None:
        """Adjust a backup's private copy of the state to data that was copied between it and `newer`.

        Staged databases and those dropped meanwhile are incomplete, so they are left out. Columns added meanwhile are
        included, because a restored table would otherwise reuse their ids. Links and receivers lose their secrets.
        """
        undo_commands.end_records(self, self._applied, self.undo.all(), EndReason.RESTORE)
        self.undo = UndoLog()
        self.access_history = AccessHistory()
        intact = {database.id for database in newer.databases(hidden=True)}
        paths = [old.path for old in self.databases(hidden=True) if old.staged or old.id not in intact]
        self._databases.begin_drop(paths, self._applied, hidden=True)
        table_storage.drop_lost_tables(self.tables, self._databases, self._applied, paths)
        earlier_tables = list(self.tables.all_tables())
        self.tables.update_columns({table.id: table for table in newer.tables.all_tables()})
        tag_grants.follow_renamed_tags(self.auth, self.tables, earlier_tables)
        tag_grants.forget_dropped_tables(self.auth, self.tables)
        self.grace.erased = dict(newer.grace.erased)
        self.backups, self.partial_restores = BackupHistory(), PartialRestores()
        self.backup_schedule = self.backup_schedule and self.backup_schedule.for_backup()
        self.links = self.links.for_backup()
        self.receivers = self.receivers.for_backup()
        self.sites = self.sites.for_backup()
        self.sites.forget_dropped_tables(self.tables)

    def export(self) -> dict[str, dict[str, Any]]:
        """Return everything that a restore carries to another cluster; see `portable`."""
        return portable.export(self._portable())

    def _portable(self) -> portable.PortableMetadata:
        ttls = {database.path: self.effective_ttl(database.ttl_ms) for database in self.databases(hidden=True)}
        return portable.PortableMetadata(
            self.auth,
            self.templates,
            ttls,
            self.ttl_rules,
            self.continuous,
            self.tables,
            self.mqtt_rules,
            self.screens,
            self.links,
            self.sites,
            self.receivers,
            self.uptime,
        )

    def _has_user_databases(self) -> bool:
        """Return whether there is a tree database or the storage of a table, apart from the kept MQTT messages."""
        return len(self._databases) > (self._databases.by_path(KEPT_TABLE.storage_path) is not None)

    def check_restorable(self, backup: str) -> None:
        """Raise CallerError unless the cluster has no databases, or an incomplete restore of this same backup."""
        # A view has no hidden database, but its id may be that of a table in the backup.
        has_tables = any(table.id != KEPT_TABLE.id for table in self.tables.all_tables())
        is_empty = not (self._has_user_databases() or has_tables or self.partial_restores.pending)
        if is_empty or (self._restore is not None and self._restore.backup == backup):
            return
        text = "this cluster already has databases, tables or views: restore into a new cluster, or use --database"
        if self._restore is not None:
            text = (
                "the restore of another backup is incomplete: repeat that one (from a repository, omit --snapshot), "
                "or drop all databases first"
            )
        elif self.partial_restores.pending and not (self.databases() or has_tables):
            name = self.partial_restores.pending[0].subject.name
            text = f"the restore of {name} is incomplete: first discard it, by running it again with --abort"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)

    # --- applying -----------------------------------------------------------------------------------------------------

    def apply(self, index: int, payload: bytes | memoryview) -> CommandResult:
        """Apply the entry at this log index and return its outcome. An empty payload does nothing.

        A refused command changes nothing and returns a result with the error, which is the same on every node. Raises
        CorruptData for a version or kind that this release does not support; the node must then stop.
        """
        check(index > self._applied, "meta entry %s is out of order after %s", index, self._applied)
        if not len(payload):
            self._applied = self._decided = index
            return CommandResult()
        request, command = command_codec.decode(index, payload)
        self._applied = index
        if not isinstance(command, commands.ProgressCommand):
            self._decided = index
        admission = self._window.admit(request)
        if admission is Admission.APPLIED:
            return self._recorded_outcome(request)
        if admission is not Admission.NEW:
            return CommandResult(error=admission_error(request, admission))
        try:
            result = CommandResult(value=self._execute(index, command))
        except CallerError as error:
            result = CommandResult(error=error)
        self._record_outcome(request, result)
        return result

    def _execute(self, index: int, command: commands.Command) -> Any:
        if self.features.expiry_grace:
            with holding_shortened_ttls(self, index, command), recording_access(self, index, command):
                return self._dispatch(index, command)
        value = self._dispatch(index, command)
        if features_at(self.level).expiry_grace:  # the command has completed an upgrade
            databases = self.databases(hidden=True)
            self.grace.begin([item.id for item in databases if self.ttl_policy(item).shortest is not None])
        return value

    def _record_outcome(self, request: RequestId, result: CommandResult) -> None:
        if request.node == 0:
            return
        start, low = self._window.low_of(request.node)
        self._window.record(request)
        outcomes = self._outcomes.get(request.node)
        if outcomes is None or start != request.start:
            outcomes = self._outcomes[request.node] = {}
        elif low < request.low:
            for sequence in [sequence for sequence in outcomes if sequence < request.low]:
                del outcomes[sequence]
        error = result.error
        outcomes[request.sequence] = [result.value] if error is None else [int(error.code), error.message]

    def _recorded_outcome(self, request: RequestId) -> CommandResult:
        outcome = self._outcomes[request.node][request.sequence]
        if len(outcome) == 1:
            return CommandResult(value=outcome[0], duplicate=True)
        return CommandResult(error=CallerError(Status(outcome[0]), outcome[1]), duplicate=True)

    def _dispatch(self, index: int, command: commands.Command) -> Any:
        """Pass a command to the part of the state that it changes, and return its result."""
        if isinstance(command, commands.MembershipCommand):
            # These are read first, because the command may replace the members of the meta group and reassign the slots
            # of lost groups.
            losses_before = self.losses
            loses_entries = losses.may_lose_meta_entries(self.cluster, command)
            owners = {
                database.id: self.table.owner(self.slot_map.schema_slot_of(database.path))[0]
                for database in self._databases.all_set_aside()
            }
            value = self._change_membership(index, command)

            if self.losses != losses_before:
                self._end_undo_of_lost_schemas(index, owners)
            # After a loss, this cluster may lack rows that it has sent as an edge or acknowledged as a center. Lost
            # entries of the meta group count too, although they are not recorded in `losses`.
            if loses_entries or self.losses != losses_before:
                self.links.break_histories()
                self.sites.break_histories()
                self.sites.forget_dropped_tables(self.tables)
            return value

        if isinstance(command, commands.UndoCommand):
            return undo_commands.apply(self, index, command, self._dispatch)
        if isinstance(command, commands.DatabaseCommand):
            return self._change_databases(index, command)
        if isinstance(command, commands.DefinitionCommand):
            return self._change_definitions(index, command)
        if isinstance(command, commands.LinkCommand | commands.SiteCommand):
            return self._change_replication(index, command)
        if isinstance(command, commands.FullRestoreCommand):
            return self._restore_fully(index, command)
        if isinstance(command, commands.PartialRestoreCommand):
            return self._restore_partially(index, command)

        # The remaining commands have no result.
        if isinstance(command, commands.AccountCommand):
            self._change_accounts(command)
        elif isinstance(command, commands.CredentialCommand):
            credentials.apply(self.auth, command)
        elif isinstance(command, commands.ScreenCommand):
            self.screens.apply(command, self.auth)
        elif isinstance(command, commands.GraceCommand):
            apply_grace_command(self, index, command)
        elif isinstance(command, commands.ChangeMqttRecords):
            self.mqtt_records.apply(command.changes, self.auth)
        elif isinstance(command, commands.ReceiverChange):
            self.receivers.apply(command, self.tables)
            if isinstance(command, commands.DropReceiver) and self.features.grantors:
                undo_grants.forget_receiver(self, command.name)
        elif isinstance(command, commands.RecordUptime):
            if not self.restoring:  # the restore compares it with the backup's
                self.uptime = self.uptime.seen_at(
                    command.now_ms, command.was_interrupted, remembers_steps=self.features.clock_steps
                )
        elif isinstance(command, commands.BackupCommand):
            self._change_backups(index, command)
        elif isinstance(command, commands.SetSystemMode):
            self._read_only = command.read_only
        elif isinstance(command, commands.BeginErasure):
            self.pending_erasure = index
        elif isinstance(command, commands.EndErasure):
            self.pending_erasure = 0 if self.pending_erasure == command.begun else self.pending_erasure
        else:
            self._bootstrap(index, command)
        return None

    def _bootstrap(self, index: int, command: commands.Bootstrap) -> None:
        password_hash, administrator = command.password_hash, command.administrator
        if members.bootstrap(self.cluster, index, command):
            self.auth = AuthState(administrator)
            self.auth.set_password(administrator, password_hash)

    def _change_membership(self, index: int, command: commands.MembershipCommand) -> Any:
        if not self.bootstrapped:
            raise command_error("the cluster is not bootstrapped yet: try again later")
        if isinstance(command, commands.ChangeCommand):
            return changes.apply(self.cluster, index, command)
        if isinstance(command, commands.GroupCommand):
            return groups.apply(self.cluster, index, command)
        match command:
            case commands.IdentifyCluster():
                self.cluster.id = self.cluster.id or command.cluster_id
            case commands.RegisterNode():
                return members.register(self.cluster, index, command)
            case commands.JoinNode():
                return self._drop_lost_databases(index, members.join(self.cluster, index, command, self._schemas_in))
            case commands.LeaveNode() | commands.LeaveNodes():
                return self._drop_lost_databases(index, members.leave(self.cluster, index, command, self._schemas_in))
            case commands.RemoveNode():
                return members.remove(self.cluster, index, command)
            case commands.FinishRollback():
                losses.finish_rollback(self.cluster, command)
        return None

    def _schemas_in(self, slots: set[int]) -> list[str]:
        databases = self._databases.select(None, dropping=False, hidden=True)
        return [database.path for database in databases if self.slot_map.schema_slot_of(database.path) in slots]

    def _end_undo_of_lost_schemas(self, index: int, owners: Mapping[int, int]) -> None:
        """End the records whose databases have lost their schema. `owners` has the groups that had those before."""
        lost_groups = self.losses[-1].groups if self.losses[-1].node else ()
        lost = {database_id for database_id, group in owners.items() if group in lost_groups}
        records = [item for item in self.undo.all() if lost & set(item.set_aside_ids)]
        undo_commands.end_records(self, index, records, EndReason.LOSS)

    def _drop_lost_databases(self, index: int, result: dict[str, Any]) -> dict[str, Any]:
        """Drop the databases whose schema is lost according to the result of a join or leave, and return the result."""
        if result.get("dropped"):
            self._databases.begin_drop(result["dropped"], index, hidden=True)
            table_storage.drop_lost_tables(self.tables, self._databases, index, result["dropped"])
            tag_grants.forget_dropped_tables(self.auth, self.tables)
        return result

    def _change_databases(self, index: int, command: commands.DatabaseCommand) -> Any:
        match command:
            case commands.CreateDatabase(path):
                database = self._databases.create(path, index, hashed_path=command.hashed_path)
                self.grace.add_database(database.id, self.ttl_policy(database))
                if self.features.exact_undo:
                    undo_interims.note_new_database(self, database)
                return {"id": database.id}
            case commands.DropDatabases(paths):
                dropped = self._databases.begin_drop(paths, index)
                if self.templates.paths:
                    self.templates.keep_within([database.path for database in self.databases()])
                return {"ids": [database.id for database in dropped], "paths": [database.path for database in dropped]}
            case commands.FinishDrop(database_id):
                self._finish_drop(database_id)
            case commands.SetTtl():
                return self._set_ttl(index, command)
            case commands.SetPathTtl(path, ttl_ms):
                self._set_path_ttl(index, path, ttl_ms)
            case commands.UnsetPathTtl(path):
                self._unset_path_ttl(index, path)
        return None

    def _finish_drop(self, database_id: int) -> None:
        had_databases = self._has_user_databases()
        self._databases.finish_drop(database_id)
        self.grace.remove_database(database_id)
        if had_databases and not self._has_user_databases():  # dropping all databases abandons a restore
            self._restore = None

    def _set_ttl(self, index: int, command: commands.SetTtl) -> Any:
        ttl_ms = command.ttl_ms
        if ttl_ms is not None and ttl_ms < 0:
            raise CallerError(Status.ILLEGAL_PARAMETER, f"TTL should not be negative: {ttl_ms}")
        changed = self._databases.set_ttl(command.path, ttl_ms, index)
        for database in changed:
            self.ttl_rules.remove(database.path, database.path + SUBTREE_SUFFIX)
        return {"paths": [database.path for database in changed]}

    def _set_path_ttl(self, index: int, path: str, ttl_ms: int | None) -> None:
        database = None if is_table_path(path) else self._databases.by_path(path)
        if database is None or database.dropping:
            self.ttl_rules.set(path, ttl_ms)
            return
        if ttl_ms is None:  # without these rules, the TTL of an ancestor path might apply
            if self.features.atomic_ttl_rules:
                self.ttl_rules.require_capacity(path, path + SUBTREE_SUFFIX)
            self.ttl_rules.set(path, None)
            self.ttl_rules.set(path + SUBTREE_SUFFIX, None)
        else:
            self.ttl_rules.remove(path, path + SUBTREE_SUFFIX)
        self._databases.set_ttl(path, self._stored_ttl(ttl_ms), index)

    def _stored_ttl(self, ttl_ms: int | None) -> int | None:
        return mark_ttl_active(ttl_ms) if ttl_ms is not None and self.has_legacy_time_units else ttl_ms

    def _unset_path_ttl(self, index: int, path: str) -> None:
        database = None if is_table_path(path) else self._databases.by_path(path)
        had_rule = self.ttl_rules.remove(path)
        if database is not None and not database.dropping:
            had_rule |= self.ttl_rules.remove(path + SUBTREE_SUFFIX) or database.ttl_ms is not None
            self._databases.set_ttl(path, None, index)
        enclosing = self._databases.at_or_above(path)
        path_and_ttl = (enclosing.path, enclosing.ttl_ms) if enclosing is not None else ("", None)
        if not had_rule and not self.ttl_rules.covers(path, *path_and_ttl):
            raise CallerError(Status.TIMESERIES_NOT_EXIST, f"Not TTL rule set for {path}")

    def _change_definitions(self, index: int, command: commands.DefinitionCommand) -> Any:
        """Apply a change to tables, continuous queries, templates or MQTT rules. Only the first has a result."""
        match command:
            case commands.ChangeTables():
                if command.starts is not None:
                    table_storage.check_starts(self.nodes, command.starts)

                # A rename of a column needs the earlier definition, so that is read before the change.
                parts = self.tables, self._databases, self.auth, self.receivers if self.features.grantors else None
                before = self.tables.get(str(command.change.get("database")), str(command.change.get("table")))
                value = table_storage.change_tables(
                    *parts, index, command, self.restoring, self._stored_ttl, self.features.line_sources
                )

                if self.features.exact_undo:
                    after = self.tables.get(str(command.change.get("database")), str(command.change.get("table")))
                    undo_interims.note_table_change(self, before, after)

                # Sites record tables by name, and a later table of that name must not inherit the record.
                if command.change.get("type") in _CHANGES_THAT_FREE_NAMES:
                    self.sites.forget_dropped_tables(self.tables)

                if command.change.get("type") in _CHANGES_THAT_NAME_VIEWS:
                    end_unsupported_sharing(self.auth, self.tables)

                # The catalog returns a refusal instead of raising it. The feature flags keep the state equal on nodes
                # of different releases, and when an old log is replayed.
                is_rename = command.change.get("type") == "RenameColumn" and "refused" not in value
                if is_rename and before is not None:
                    undo_accounts.follow_renamed_tags(self, [before])
                if is_rename and before is not None and self.features.earlier_labels:
                    self.tables.record_earlier_label(before, command.change["column"])
                if is_rename and self.features.column_bindings:
                    self.sites.count_rename(self.tables, command.change["database"], command.change["table"])
                return value
            case commands.CreateContinuousQuery():
                self.continuous.create(index, command)
            case commands.DropContinuousQuery(name):
                self.continuous.drop(name)
            case commands.EndWindow():
                self.continuous.end_window(command)
            case commands.CreateTemplate(name, aligned, columns):
                self.templates.create(name, aligned, columns)
            case commands.ExtendTemplate(name, columns):
                self.templates.extend(name, columns)
            case commands.DropTemplate(name):
                self.templates.drop(name)
            case commands.AssignTemplate():
                assign = self.templates.set if command.on else self.templates.unset
                assign(command.name, command.path)
            case commands.CreateMqttRule():
                self.mqtt_rules.create(command)
            case commands.DropMqttRule():
                self.mqtt_rules.drop(command)
        return None

    def _change_replication(self, index: int, command: commands.LinkCommand | commands.SiteCommand) -> int | None:
        begins_work = commands.CreateLink | commands.OfferConnection | commands.CreateSite | commands.AcceptConnection
        if self.restoring and isinstance(command, begins_work):
            raise incomplete_restore_error()
        if isinstance(command, commands.LinkCommand):
            return self.links.apply(index, command, self.tables)
        return self.sites.apply(command, self.auth, self.tables, self.features)

    def _change_accounts(self, command: commands.AccountCommand) -> None:
        auth = self.auth
        if (
            isinstance(command, commands.ChangeTablePrivileges | commands.ChangeTagGrants)
            and not self.features.exact_undo
        ):
            undo_tables.note_later_reader(self, command)
        if isinstance(command, commands.GrantCommand):
            GrantChange(self, command).commit()  # it changes nothing if the command then fails
        match command:
            case commands.CreateUser(user, password_hash):
                auth.create_user(user, password_hash)
                self._disown(user)  # an earlier release may have dropped a user of this name
            case commands.DropUser(user):
                auth.drop_user(user)
                self.receivers.revoke_all((False, user))
                self.mqtt_records.remove_user(user)
                self.screens.forget_ended_accounts(auth)
                self.sites.disown(user)
                self._disown(user)
            case commands.CreateUsers(accounts, role):
                created = auth.create_users(dict(accounts), role)
                for user in sorted(self._owners().intersection(created)):
                    self._disown(user)
            case commands.CreateRole(role):
                auth.create_role(role)
            case commands.DropRole(role):
                auth.drop_role(role)
                self.receivers.revoke_all((True, role))
                undo_grants.forget_role(self, role)
            case commands.GrantRoleToUser(role, user):
                auth.grant_role(role, user)
            case commands.RevokeRoleFromUser(role, user):
                auth.revoke_role(role, user)
            case commands.GrantUserPrivileges():
                auth.grant_user(command.user, command.privileges, command.path)
            case commands.RevokeUserPrivileges():
                auth.revoke_user(command.user, command.privileges, command.path)
            case commands.GrantRolePrivileges():
                auth.grant_role_privileges(command.role, command.privileges, command.path)
            case commands.RevokeRolePrivileges():
                auth.revoke_role_privileges(command.role, command.privileges, command.path)
            case _:  # the other commands change only grants
                pass

    def _owners(self) -> set[str]:
        """Return the names of the users who own a continuous query or a view."""
        of_views = {owner for table in self.tables.all_tables() if (owner := table.owner)}
        return of_views | {query.user for query in self.continuous.all()}

    def _disown(self, user: str) -> None:
        if self.features.account_ids:
            self.continuous.disown(user)
            self.tables.disown(user)

    def _change_backups(self, index: int, command: commands.BackupCommand) -> None:
        schedule = self.backup_schedule
        match command:
            case commands.BeginSnapshot():
                self.backups.begin(command.suffixes, command.cluster_id, is_new=command.is_new)
            case commands.RecordBackup(backup=backup):
                cluster_id = self.backups.cluster_id or command.cluster_id
                self.backups.record(backup, cluster_id, is_on_data_disk=command.is_on_data_disk)
            case commands.SetBackupSchedule():
                if schedule is None or not command.schedule.is_paused:
                    self.backup_schedule = command.schedule.replacing(schedule, index)
            case commands.EndBackupSchedule():
                self.backup_schedule = None
            case commands.RecordScheduledRun():
                if schedule is not None and schedule.revision == command.revision:
                    self.backup_schedule = schedule.after(command.run, command.due_ms, index)

    def _restore_fully(self, index: int, command: commands.FullRestoreCommand) -> Any:
        if isinstance(command, commands.BeginRestore):
            self.check_restorable(command.backup)
            # The backup's tables may have the same ids.
            undo_commands.end_records(self, index, self.undo.all(), EndReason.RESTORE)
            # A restore that has let clients write may never pass its verification, and must not lock them out.
            is_exclusive = self.features.exclusive_restores if self._restore is None else self._restore.is_exclusive
            self._restore = RestoreAttempt(command.backup, index, is_exclusive)
            # TTLs left by an earlier attempt would reject the backup's older points.
            self.ttl_rules = TtlRules()
            self._databases.set_ttl("root", None, index, hidden=True)
            return {"attempt": index}
        self.check_restore_attempt(command.attempt)
        match command:
            case commands.RestoreItems():
                self._restore_items(index, command.items)
            case commands.RestoreTableStorage():
                table_storage.restore_storage(self.tables, self._databases, index, command.path, command.hashed_path)
            case commands.FinishRestore():
                tag_grants.forget_dropped_tables(self.auth, self.tables)
                end_unsupported_grants(self.auth, self.tables)
                self._restore = None
        return None

    def _restore_items(self, index: int, items: portable.Items) -> None:
        before = self._portable()
        after = portable.install(before, items, index)
        self.mqtt_records.remove_replaced_users(before.auth, after.auth)
        self.auth, self.templates = after.auth, after.templates
        self.ttl_rules, self.continuous, self.tables = after.ttl_rules, after.continuous, after.tables
        self.mqtt_rules = after.mqtt_rules
        self.screens = after.screens
        self.screens.forget_ended_accounts(self.auth)
        self.links = after.links
        self.sites = after.sites
        self.receivers = after.receivers
        self.uptime = after.uptime
        for path, ttl_ms in after.database_ttls.items():
            if ttl_ms != before.database_ttls[path]:
                self._databases.set_ttl(path, self._stored_ttl(ttl_ms), index, hidden=True)

    def _restore_partially(self, index: int, command: commands.PartialRestoreCommand) -> Any:
        restores, databases = self.partial_restores, self._databases
        match command:
            case commands.BeginPartialRestore():
                if self.restoring:
                    raise CallerError(Status.QUERY_PROCESS_ERROR, "a full restore is incomplete: finish it first")
                return restores.begin(databases, index, command.subject, command.hashed_path)
            case commands.StageTable(attempt):
                restore = restores.by_attempt(attempt)
                return restores.stage_table(self.tables, databases, index, restore, command.table, command.hashed_path)
            case commands.PublishTables(attempt):
                restore = restores.publishable(databases, attempt)
                restores.publish_tables(self.tables, databases, index, restore, command.database, self._stored_ttl)
                tag_grants.bind_granted_tags(self.auth, self.tables, command.database.name, command.granted_tags)
                end_unsupported_sharing(self.auth, self.tables)
                self.links.record_restored_tables(self.tables)
                self.links.restore_names(self.tables, command.sent_names, restore.new_ids)
            case commands.PublishTree(definitions=definitions):
                merged = definitions.merged_with(self.ttl_rules, self.templates)
                restores.publish_tree(databases, index, command.attempt, self._stored_ttl(definitions.ttl_ms))
                self.ttl_rules, self.templates = merged
            case commands.AbortPartialRestore(attempt):
                restores.abort(databases, index, attempt)
        return None

    def check_restore_attempt(self, attempt: int) -> None:
        """Raise CallerError unless this is the latest attempt of an incomplete full restore."""
        if self._restore is None or self._restore.id != attempt:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR, "this restore was superseded by another one, or its databases were dropped"
            )

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self, *, for_backup: bool = False) -> bytes:
        """Serialize the complete state at `applied`. Equal states give equal bytes."""
        record_counts, record_buffers = self.mqtt_records.dump() if self.mqtt_records else ([], [])
        state = packing.pack(
            {
                **self.cluster.dump(),
                "applied": self._applied,
                "storage_groups": self._databases.dump(),
                "auth": self.auth.dump(),
                "window": self._window.dump(),
                "outcomes": [
                    [node, [[sequence, outcome] for sequence, outcome in sorted(outcomes.items())]]
                    for node, outcomes in sorted(self._outcomes.items())
                ],
                "read_only": self._read_only,
                # Omitted if empty, so that older releases produce the same bytes.
                **({"ttls": self.ttl_rules.dump()} if self.ttl_rules else {}),
                **({"templates": self.templates.dump()} if self.templates else {}),
                **({"continuous": self.continuous.dump()} if len(self.continuous) else {}),
                **({"restore": self._restore.dump()} if self._restore else {}),
                **({"tables": self.tables.dump()} if self.tables else {}),
                **({"mqtt_rules": self.mqtt_rules.dump()} if self.mqtt_rules else {}),
                **({"screens": self.screens.dump()} if self.screens else {}),
                **({"links": self.links.dump()} if self.links else {}),
                **({"sites": self.sites.dump()} if self.sites else {}),
                **({"receivers": self.receivers.dump()} if self.receivers else {}),
                **({"uptime": msgspec.to_builtins(self.uptime)} if self.uptime.seen_ms else {}),
                **({"mqtt_records": record_counts} if record_counts else {}),
                **({"grace": self.grace.dump()} if self.grace else {}),
                **({"backups": self.backups.dump()} if self.backups.last or self.backups.begun else {}),
                **({"backup_schedule": msgspec.to_builtins(self.backup_schedule)} if self.backup_schedule else {}),
                **({"partial_restores": self.partial_restores.dump()} if self.partial_restores.pending else {}),
                **({"undo": self.undo.dump()} if self.undo.last_number else {}),
                **({"erasure": self.pending_erasure} if self.pending_erasure else {}),
                **({"access_history": self.access_history.dump()} if self.access_history else {}),
            },
            record_buffers,
        )
        if for_backup and self.auth.has_secrets:
            return _ENVELOPE.seal(state, _SECRETS_VERSION)
        return _ENVELOPE.seal(state, _BACKUP_VERSION if for_backup else _SNAPSHOT_VERSION)

    @classmethod
    def load(cls, data: bytes | memoryview) -> MetaState:
        """Restore a state from a snapshot. Raises CorruptData if it is corrupt or has an unknown version."""
        version, content = _ENVELOPE.open(data)
        dumped, buffers = packing.unpack(content)

        # `decided` is not stored. `applied` is a safe substitute, because no later change is in the snapshot.
        state = cls()
        state._applied = state._decided = dumped["applied"]
        state.cluster = ClusterState.load(dumped, version)
        state._databases = DatabaseRegistry.load(dumped["storage_groups"])
        state.auth = AuthState.load(dumped["auth"])
        state._window = RequestWindow.load(dumped["window"])
        state._outcomes = {node: dict(items) for node, items in dumped["outcomes"]}

        # The other parts are absent from the snapshots of older releases, and most of them also when they are empty.
        state._read_only = dumped.get("read_only", False)
        state.ttl_rules = TtlRules.load(dumped.get("ttls", ()))
        state.templates = TemplateRegistry.load(dumped.get("templates", ((), ())))
        state.continuous = ContinuousQueries.load(dumped.get("continuous", ()))
        state._restore = RestoreAttempt(*dumped["restore"]) if "restore" in dumped else None
        state.tables = TableCatalog.load(**dumped.get("tables", {}))
        state.mqtt_rules = MqttRules(dumped.get("mqtt_rules", ()))
        state.screens = Screens(dumped.get("screens", ()))
        state.links = Links(dumped.get("links", ()))
        state.sites = Sites(dumped.get("sites", ()))
        state.receivers = Receivers(dumped.get("receivers", ()))
        state.uptime = msgspec.convert(dumped.get("uptime", {}), Uptime)
        state.mqtt_records = MqttRecords.load(dumped.get("mqtt_records", ()), buffers)
        state.grace = ExpiryGrace.load(dumped.get("grace"))
        state.backups = BackupHistory(*dumped.get("backups", ()))
        state.backup_schedule = msgspec.convert(dumped.get("backup_schedule"), BackupSchedule | None)
        state.partial_restores = PartialRestores(dumped.get("partial_restores", ()))
        state.undo = UndoLog(dumped.get("undo"))
        state.pending_erasure = dumped.get("erasure", 0)
        state.access_history = AccessHistory(dumped.get("access_history", ()))

        # This index is not stored either. Without it, links and grants would forget tables that an undo can bring back.
        state.tables.revivable_ids = state.undo.dropped_table_ids()
        return state
