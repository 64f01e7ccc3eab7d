"""The commands of the meta group. "Result" below is the value of the applied entry.

The log stores the tag and the field names of each command, so they must not change. `command_codec` has the format,
including what a default value means for a field that is absent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any

import msgspec

from iotdb_cluster.auth import GroupedPrivilege, Privilege
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.link_records import (
    ColumnBindings,
    Connection,
    Link,
    LinkedTable,
    LinkOptions,
    Site,
    SiteReport,
    TableVersions,
)
from iotdb_cluster.common.mqtt_rules import MqttRule
from iotdb_cluster.common.receiver_records import KnownAlert, Receiver, ReceiverOptions
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.meta.backup_schedule import BackupSchedule, ScheduledRun
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from iotdb_cluster.meta.mqtt_records import RecordChange
from iotdb_cluster.meta.partial_restores import RestoreSubject, TreeDefinitions
from iotdb_cluster.meta.records import NodeAddress
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_records import ColumnTarget, UndoOrigin
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.tables.catalog import Database, Table
from iotdb_cluster.tables.changes import CatalogChange, GrantedTags

DATA_REPLICAS_FROM = 100_001  # the first replica id of data groups; the numbers below are for nodes
FULL_RESTART_BELOW = PREVIOUS_LEVEL  # the `RegisterNode.full_restart` of this release
_STORED_NAMES = {
    "clock_ms": "clock",
    "database_id": "id",
    "database_ids": "ids",
    "elapsed_ms": "elapsed",
    "grace_ms": "grace",
    "password_hash": "password",
    "query_id": "id",
    "ran_ms": "ran",
    "source": "giver",
    "target": "receiver",
    "ttl_ms": "ttl",
}


class _Command(msgspec.Struct, tag_field="kind", rename=_STORED_NAMES):
    """The base of all meta commands."""


# --- nodes ------------------------------------------------------------------------------------------------------------


class Bootstrap(_Command, tag="bootstrap"):
    """Create the cluster, with replicas that follow the ring. Repeating it with equal settings and nodes does nothing.

    `settings` must always be equal on all nodes. It holds at least `cluster_name` (a string), `replication` and
    `partition_interval_ms` (positive integers; despite its name, the latter is in the unit of the timestamps). `nodes`
    has identifiers from 1, with addresses. They are also the replica ids of the meta group; those of data groups count
    from `first_replica`, or without it from the number after the last node.
    """

    settings: Mapping[str, Any]
    nodes: Sequence[tuple[int, str, int, int, int]]
    password_hash: str
    level: int
    first_replica: int = 0
    administrator: str = "root"


class BootstrapPlaced(Bootstrap, tag="bootstrap_placed", kw_only=True):
    """Create the cluster with these (node, host, zone) labels, members of each group and meta voters. Since level 5.

    It has its own tag, so that an older release stops instead of placing the replicas differently.
    """

    labels: Sequence[tuple[int, str, str]]
    groups: Sequence[tuple[int, Sequence[int]]]
    voters: Sequence[int]


class IdentifyCluster(_Command, tag="identify_cluster"):
    """Give the cluster its identity, unless it has one. Since level 9."""

    cluster_id: str


class RegisterNode(_Command, tag="register_node", omit_defaults=True):
    """Record a node's start: its start number, its address and its supported cluster level. Result: {"level": ...}.

    Since level 5, `labels` are its configured host and zone, and `log_loss` means that it may have lost part of its
    log. `full_restart` means that no older release is running: a cluster below that level rises to `level` at once.
    """

    node: int
    incarnation: int
    start: int
    address: NodeAddress
    level: int
    labels: Domain | None = None
    log_loss: bool = False
    full_restart: int = 0


class JoinNode(_Command, tag="join_node"):
    """Add a member. `settings` are those that must match the cluster's, by configuration key.

    `replaces` is the dead member that it replaces, or 0. `labels` is as in `RegisterNode`.

    Result: {"node": its identifier, "founders": the initial replica ids of the meta group, "nodes": [[id, host, meta
    port, data port, client port], ...]}. After an accepted loss it also has "lost" and "dropped", as for `LeaveNode`.
    A repetition with the same address and incarnation gives the same result without these two.
    """

    address: NodeAddress
    incarnation: int
    start: int
    level: int
    settings: Mapping[str, Any]
    replaces: int
    accept_loss: bool = False
    labels: Domain | None = None


class LeaveNode(_Command, tag="leave_node"):
    """Start removing a member. A `dead` member does not take part in its removal.

    It is refused if a dead member has the only copy of some slots, unless `accept_loss` is set: then they restart empty
    in other groups. Result: {"change": its id}, and after a loss also {"lost": slot count, "dropped": database paths}.
    """

    node: int
    dead: bool
    accept_loss: bool = False


class LeaveNodes(_Command, tag="leave_nodes"):
    """Start removing several members atomically. `dead` is a subset of them. Since level 5."""

    nodes: Sequence[int]
    dead: Sequence[int]
    accept_loss: bool = False


class RemoveNode(_Command, tag="remove_node"):
    """Remove a member that has finished leaving. It is idempotent."""

    node: int


class FinishRollback(_Command, tag="finish_rollback"):
    """Mark all shards as recovered from the losses up to meta index `loss`. Since level 5."""

    loss: int


# --- membership changes -----------------------------------------------------------------------------------------------


class SetReplication(_Command, tag="set_replication"):
    """Set the replication factor. Result: {"change": its id, or 0 if none is needed}."""

    replication: int


class Rebalance(_Command, tag="rebalance", omit_defaults=True):
    """Start a rebalance with (source, target, slots) moves. Result: {"change": its id, or 0}.

    `replicas` (since level 5): replicas are misplaced, so a change begins even without moves.
    """

    moves: Sequence[tuple[int, int, Sequence[int]]]
    replicas: bool = False


class PauseChange(_Command, tag="pause_change"):
    """Stop a membership change from starting new steps. Result: {"change": its id}."""


class ResumeChange(_Command, tag="resume_change"):
    """Resume a paused membership change. Result: {"change": its id}."""


class FinishChange(_Command, tag="finish_change"):
    """End a membership change, and make joining nodes normal. It is idempotent."""

    change: int


# --- groups and slots -------------------------------------------------------------------------------------------------


class CreateGroup(_Command, tag="create_group", omit_defaults=True):
    """Create a node's data group if it is missing: on `members` (since level 5), or by the ring."""

    header: int
    members: Sequence[int] | None = None


class ShiftGroup(_Command, tag="shift_group"):
    """Change a group's target members. `add` has nodes, `remove` replica ids. It is idempotent."""

    group: int
    add: Sequence[int]
    remove: Sequence[int]


class RecordConfiguration(_Command, tag="group_shaped"):
    """Record a group's actual, non-joint Raft configuration. Only the meta group has `learners`."""

    group: int
    generation: int
    voters: Sequence[int]
    learners: Sequence[int]


class RemoveGroup(_Command, tag="remove_group"):
    """Remove the dissolved group of a leaving node. It is idempotent."""

    group: int


class ForceGroup(_Command, tag="force_group"):
    """Continue a group in the next `generation` without its `dead` replicas. Result: {"survivors": replica ids}.

    It is refused if they were a majority of a configuration, unless `accept_loss` is set.
    """

    group: int
    generation: int
    dead: Sequence[int]
    accept_loss: bool


class BeginMove(_Command, tag="begin_move"):
    """Start a slot move, and reserve each slot's next epoch. Result: {"move": its id}."""

    source: int
    target: int
    slots: Sequence[int]


class EndMove(_Command, tag="end_move"):
    """End a move: the target ("receiver") or the source ("giver") owns the slots at a new epoch.

    It has no effect on a move that was already decided. Result: {"over": whether it was}.
    """

    move: int
    to: str


# --- databases and TTLs -----------------------------------------------------------------------------------------------


class CreateDatabase(_Command, tag="create_storage_group", omit_defaults=True):
    """Create a database. Result: {"id": its id}."""

    path: str
    hashed_path: str = ""  # see `DatabaseRecord`; since level 9


class DropDatabases(_Command, tag="drop_storage_groups"):
    """Start dropping all databases at or below the paths. Result: their "ids" and "paths"."""

    paths: Sequence[str]


class FinishDrop(_Command, tag="finish_drop"):
    """Remove a database that all groups have dropped, which frees its path."""

    database_id: int


class ChangeTables(_Command, tag="change_tables", omit_defaults=True):
    """Change the table catalog. Result: {}, or {"refused": [2.0 status code, message]}. Since level 5.

    `change` is the JSON form of a `CatalogChange`. From level 8 on, `starts` may list (node, start number) pairs. The
    change is refused if any other has registered.
    """

    change: Mapping[str, Any]
    starts: list[tuple[int, int]] | None = None

    @classmethod
    def of(cls, change: CatalogChange, starts: Sequence[tuple[int, int]] = ()) -> ChangeTables:
        return cls(msgspec.to_builtins(change), list(starts) or None)


class SetTtl(_Command, tag="set_ttl"):
    """Set or clear the TTL of all databases at or below a path, if any. Result: their "paths"."""

    path: str
    ttl_ms: int | None


class SetPathTtl(_Command, tag="set_path_ttl"):
    """Set the TTL of a device, a database or a subtree (`root.a.**`). With None, points never expire. Since level 2."""

    path: str
    ttl_ms: int | None


class UnsetPathTtl(_Command, tag="unset_path_ttl"):
    """Remove the TTL rule of a path. It fails with 304 if there is none. Since level 2."""

    path: str


class SetSystemMode(_Command, tag="set_system_mode"):
    """Make the cluster read-only for clients, or writable again."""

    read_only: bool


# --- the grace period of expiry, since level 7 ------------------------------------------------------------------------


class AdvanceGrace(_Command, tag="advance_grace"):
    """Record the cluster's time; see `ExpiryGrace.advance`.

    It has no effect unless `after` is the current `ExpiryGrace.sequence`. `per_ms` is the timestamp units per ms.
    """

    after: int
    clock_ms: int
    elapsed_ms: int
    ran_ms: int
    grace_ms: int
    per_ms: int


class EndGrace(_Command, tag="end_grace", omit_defaults=True):
    """End the grace period of some databases' TTL changes; with None, end all of them and trust `clock_ms`."""

    clock_ms: int
    database_ids: Sequence[int] | None = None


class RecordErasure(_Command, tag="record_erasure"):
    """Announce the erasure of the points that expired by `clock_ms`."""

    database_ids: Sequence[int]
    clock_ms: int


class RestoreErasure(_Command, tag="restore_erasure"):
    """Record what expiry erases of a database that is restored or held for an undo, as a dumped `TtlPolicy`."""

    database_id: int
    erased: Sequence[Any]


# --- continuous queries and templates, since level 2 ------------------------------------------------------------------


class CreateContinuousQuery(_Command, tag="create_continuous_query"):
    """Create a continuous query; `ContinuousQuery` describes the fields."""

    name: str
    statement: str
    select: str
    user: str
    zone: str
    every: int
    boundary: int
    start_offset: int
    end_offset: int
    skips: bool
    done: int


class DropContinuousQuery(_Command, tag="drop_continuous_query"):
    name: str


class EndWindow(_Command, tag="end_window"):
    """Record a continuous query as complete up to the window that was due at `done`."""

    name: str
    query_id: int
    done: int


class CreateTemplate(_Command, tag="create_template"):
    """Create a device template from (name, type, encoding, compressor) columns."""

    name: str
    aligned: bool
    columns: Sequence[Sequence[str]]


class ExtendTemplate(_Command, tag="extend_template"):
    """Add series to a device template."""

    name: str
    columns: Sequence[Sequence[str]]


class DropTemplate(_Command, tag="drop_template"):
    name: str


class AssignTemplate(_Command, tag="place_template"):
    """Set a template on a path, or unset it if `on` is false."""

    name: str
    path: str
    on: bool


# --- MQTT rules, since level 7 ----------------------------------------------------------------------------------------


class CreateMqttRule(_Command, tag="create_mqtt_rule"):
    rule: MqttRule
    replace: bool
    if_not_exists: bool


class DropMqttRule(_Command, tag="drop_mqtt_rule"):
    name: str
    if_exists: bool


class ChangeMqttRecords(_Command, tag="change_mqtt_records"):
    """Set or remove records of MQTT sessions and retained messages. Since level 8."""

    changes: tuple[RecordChange, ...]


# --- screens, with the feature `alerts` -------------------------------------------------------------------------------


class _OnScreen(_Command):
    """The base of the commands on one screen. Their first fields are those of `Screen`."""

    user: str
    account: str
    name: str


class CreateScreen(_OnScreen, tag="create_screen"):
    charts: Sequence[str]
    replace: bool
    if_not_exists: bool


class DropScreen(_OnScreen, tag="drop_screen"):
    if_exists: bool


class SetScreenToken(_OnScreen, tag="set_screen_token"):
    """Replace the token of a screen's link. An empty hash revokes the link."""

    token_hash: str
    shared_ms: int


class ResumeScreens(_Command, tag="resume_screens"):
    """Resume those links with these tokens that have not been revoked meanwhile. Since level 12."""

    token_hashes: Sequence[str]


# --- links and sites, since level 8 -----------------------------------------------------------------------------------


class CreateLink(_Command, tag="create_link"):
    link: Link
    if_not_exists: bool


class DropLink(_Command, tag="drop_link"):
    name: str
    if_exists: bool


class AlterLink(_Command, tag="alter_link"):
    """Change the address, the password or the options of a link. None keeps the present value."""

    name: str
    url: str | None
    secret: str | None
    options: LinkOptions | None


class PauseLink(_Command, tag="pause_link"):
    """Pause a link for a reason, or resume it if that is None."""

    name: str
    reason: str | None


class OfferConnection(_Command, tag="offer_connection"):
    """Give a link an identity and the token of its next connection, unless it has them."""

    link: int
    token: str


class ConfirmConnection(_Command, tag="confirm_connection"):
    """Record that the center has accepted the offered token. Result: whether it was still offered."""

    link: int
    connection: Connection
    site_tag: str | msgspec.UnsetType = msgspec.UNSET  # since level 11


class RetireIdentity(_Command, tag="retire_identity"):
    """Pause a link whose history the center does not know, unless it has connected since it offered `token`."""

    link: int
    token: str
    reason: str


class RecordLinkedTable(_Command, tag="record_linked_table"):
    link: int
    table: LinkedTable


class RecordLinkProgress(_Command, tag="record_link_progress"):
    link: int
    complete_until_ms: int | None
    verified_ms: int | None


class MarkLinkIncomplete(_Command, tag="mark_link_incomplete"):
    """Record that a center may lack rows of any age, until the link next records its progress. Since level 9."""

    link: int


class RecordLinkGap(_Command, tag="record_link_gap"):
    """Record times of a table whose rows expire before they were sent."""

    link: int
    table: int
    ranges: Intervals


class AcceptLinkGaps(_Command, tag="accept_link_gaps"):
    name: str


class RecordViewSources(_Command, tag="record_view_sources"):
    """Record on what a linked materialized view depends. The loss of an earlier source is a break. Since level 9."""

    link: int
    table: int
    sources: tuple[str, ...]


class RecordTableHistory(_Command, tag="record_table_history"):
    """Record the center's horizon for a linked table, if its `history` is new. Since level 9."""

    link: int
    table: int
    history: str
    horizon: int


class RecordKeptRows(_Command, tag="record_kept_rows"):
    """Record where a center keeps deleted rows or other values, replacing the `verified` times. Since level 9."""

    link: int
    table: int
    deletes: Intervals
    values: Intervals
    verified: Intervals


class OverwriteCopy(_Command, tag="overwrite_copy"):
    """Let all values of a linked table replace the center's, also those before a break. Since level 9."""

    link: int
    table: int


class CreateSite(_Command, tag="create_site"):
    site: Site
    if_not_exists: bool


class DropSite(_Command, tag="drop_site"):
    name: str
    if_exists: bool


class DecideDeletes(_Command, tag="decide_deletes"):
    """Accept or reject the held deletes of a site. `now` is in the cluster's precision. Result: their rows."""

    name: str
    accept: bool
    now: int


class AcceptConnection(_Command, tag="accept_connection"):
    """Make `token` a site's connection, if it follows `previous`. Result: whether it is that connection now."""

    site: str
    identity: str
    previous: Connection | None
    token: str


class AcceptNewEdge(_Command, tag="accept_new_edge"):
    """Let an unknown edge take over a site, unless its present edge connects first. Since level 12."""

    name: str


class RecordSiteSource(_Command, tag="record_site_source"):
    """Record the source of a site's table. Another source, or one that is new and `has_rows`, is a break at `now`."""

    site: str
    token: str
    table: str
    origin: str
    has_rows: bool
    now: int


class EndSiteBreaks(_Command, tag="end_site_breaks"):
    """Lower a table's horizon, because its source `origin` has all rows of some earlier ones. Since level 12."""

    site: str
    token: str
    table: str
    origin: str
    merged_origins: tuple[str, ...]


class BindSiteColumns(_Command, tag="bind_site_columns"):
    """Record a site's columns of a table, unless it was replaced or has had another rename. Since level 9."""

    site: str
    token: str
    table: str
    bindings: ColumnBindings


class ChargeDeletes(_Command, tag="charge_deletes"):
    """Count `rows` that a site is about to remove, or hold all `announced` ones. Result: whether it may proceed."""

    site: str
    token: str
    table: str
    rows: int
    announced: int
    newest: int
    horizon: int
    day: int


class ChargeUnprovenDeletes(ChargeDeletes, tag="charge_unproven_deletes"):
    """Like `ChargeDeletes`, for rows that no delete may have selected. They always need approval. Since level 9."""


class RecordTableVersions(_Command, tag="record_table_versions"):
    """Record the versions of the tables to which a site's reports refer. Since level 9."""

    site: str
    token: str
    versions: TableVersions


class RecordSiteContact(_Command, tag="record_site_contact"):
    site: str
    token: str
    contact_ms: int
    report: SiteReport


# --- backups and restores ---------------------------------------------------------------------------------------------


class BeginSnapshot(_Command, tag="begin_snapshot"):
    """Record the suffixes of snapshots that belong to the cluster, even if they are never completed. Since level 12.

    `cluster_id` replaces the label of the cluster's snapshots if it has none yet, or if the history `is_new`.
    """

    cluster_id: str
    suffixes: list[str]
    is_new: bool


class RecordBackup(_Command, tag="record_backup", omit_defaults=True):
    """Record a completed backup. Since level 6."""

    cluster_id: str
    backup: CompletedBackup
    is_on_data_disk: bool = False  # since level 11


class SetBackupSchedule(_Command, tag="set_backup_schedule"):
    """Set or replace the backup schedule. A paused one replaces none. Since level 11, as are the next two commands."""

    schedule: BackupSchedule


class EndBackupSchedule(_Command, tag="end_backup_schedule"):
    """Remove the backup schedule, if there is one."""


class RecordScheduledRun(_Command, tag="record_scheduled_run"):
    """Record a run of the backup schedule and the time of the next, unless the schedule has another revision."""

    revision: int
    run: ScheduledRun
    due_ms: int


class BeginRestore(_Command, tag="begin_restore"):
    """Start or resume a restore, superseding earlier attempts. Result: {"attempt": its id}. Since level 4."""

    backup: str


class RestoreItems(_Command, tag="restore_items"):
    """Install a backup's metadata items; see `portable.export`. Since level 4."""

    attempt: int
    items: Mapping[str, Mapping[str, Any]]


class RestoreTableStorage(_Command, tag="restore_table_storage", omit_defaults=True):
    """Create the hidden database of a restored table. Since level 5."""

    attempt: int
    path: str
    hashed_path: str = ""  # see `DatabaseRecord`; since level 9


class FinishRestore(_Command, tag="finish_restore"):
    """Mark a restore as verified, so that expiry and continuous queries run. Since level 4."""

    attempt: int


class BeginPartialRestore(_Command, tag="begin_partial_restore", omit_defaults=True):
    """Start or resume a partial restore. Result: {"attempt": its id}. Since level 6, as are the commands below."""

    subject: RestoreSubject
    hashed_path: str = ""  # see `DatabaseRecord`; since level 9


class StageTable(_Command, tag="stage_table", omit_defaults=True):
    """Give a backup's table a new id. Result: {"path": its storage path}."""

    attempt: int
    table: Table
    hashed_path: str = ""  # see `DatabaseRecord`; since level 9


class PublishTables(_Command, tag="publish_tables", omit_defaults=True):
    """Add the staged tables of a partial restore to a database."""

    attempt: int
    database: Database
    granted_tags: tuple[GrantedTags, ...] = ()  # since level 10
    sent_names: tuple[tuple[int, LinkedTable], ...] = ()  # by link id, with the backup's table ids; since level 10


class PublishTree(_Command, tag="publish_tree"):
    """Make the staged tree database of a partial restore visible."""

    attempt: int
    definitions: TreeDefinitions


class AbortPartialRestore(_Command, tag="abort_partial_restore"):
    """Drop what a partial restore has staged."""

    attempt: int


# --- users, roles and privileges --------------------------------------------------------------------------------------


class _OnGrants(_Command, kw_only=True, omit_defaults=True):
    """The base of the commands that give or take away grants. Its fields have no effect below level 12.

    `issuer` is the statement's user, or empty for the administrator.
    """

    issuer: str = ""
    behavior: DropBehavior = DropBehavior.RESTRICT


class CreateUser(_Command, tag="create_user"):
    user: str
    password_hash: str


class DropUser(_OnGrants, tag="drop_user"):
    user: str


class AlterPassword(_Command, tag="alter_password", omit_defaults=True):
    """Set a user's password. With `account` (since level 6), it fails if the name now belongs to another account.

    With `replaces` (since level 10), it fails unless that is the current hash.
    """

    user: str
    password_hash: str
    account: str | None = None
    replaces: str | None = None


class CreateUsers(_Command, tag="create_users"):
    """Create the missing ones of these (name, account id) users without a password. Since level 10."""

    accounts: list[tuple[str, str]]
    role: str


class CreateSecrets(_Command, tag="create_secrets"):
    """Add a secret of this name for each (user, hash). Since level 10."""

    name: str
    hashes: list[tuple[str, str]]
    created_ms: int


class DropSecrets(_Command, tag="drop_secrets"):
    """Revoke the secret of this name of each user. Since level 10."""

    name: str
    users: list[str]
    if_exists: bool


class DropPasswords(_Command, tag="drop_passwords"):
    """Revoke the chosen password of each user who has one. Since level 10."""

    users: list[str]


class CreateRole(_Command, tag="create_role"):
    role: str


class DropRole(_OnGrants, tag="drop_role"):
    role: str


class GrantRoleToUser(_Command, tag="grant_role"):
    role: str
    user: str


class RevokeRoleFromUser(_OnGrants, tag="revoke_role"):
    role: str
    user: str


class GrantUserPrivileges(_Command, tag="grant_user_privileges"):
    user: str
    privileges: Sequence[Privilege]
    path: str


class RevokeUserPrivileges(_Command, tag="revoke_user_privileges"):
    user: str
    privileges: Sequence[Privilege]
    path: str


class GrantRolePrivileges(_Command, tag="grant_role_privileges"):
    role: str
    privileges: Sequence[Privilege]
    path: str


class RevokeRolePrivileges(_Command, tag="revoke_role_privileges"):
    role: str
    privileges: Sequence[Privilege]
    path: str


class GrantGrouped(_OnGrants, tag="grant_later"):
    """Grant grouped (1.3+) privileges, with the grant option if `option`. Since level 2."""

    name: str
    is_role: bool
    privileges: Sequence[GroupedPrivilege]
    paths: Sequence[str]
    option: bool


class RevokeGrouped(_OnGrants, tag="revoke_later"):
    """Revoke grouped (1.3+) privileges. Since level 2."""

    name: str
    is_role: bool
    privileges: Sequence[GroupedPrivilege]
    paths: Sequence[str]


class ChangeTablePrivileges(_OnGrants, tag="change_table_privileges"):
    """Grant or revoke table privileges. Since level 5."""

    name: str
    is_role: bool
    grant: bool
    privileges: Sequence[TablePrivilege]
    scope: ObjectName
    option: bool


class ChangeTagGrants(_OnGrants, tag="change_tag_grants"):
    """Grant or revoke table privileges for the devices that meet a condition. Since level 9.

    It is a kind of its own, because an earlier release would ignore a new field and grant all devices.
    """

    name: str
    is_role: bool
    grant: bool
    privileges: Sequence[TablePrivilege]
    scope: ObjectName
    option: bool
    condition: TagCondition


class ChangeReceiverGrant(_OnGrants, tag="change_receiver_grant"):
    """Grant or revoke the use of a receiver. Since level 12."""

    name: str
    is_role: bool
    grant: bool
    receiver: str


# --- receivers of alerts, since level 11 ------------------------------------------------------------------------------


class CreateReceiver(_Command, tag="create_receiver"):
    receiver: Receiver
    if_not_exists: bool


class SetReceiverUrl(_Command, tag="set_receiver_url"):
    name: str
    url: str
    address: str

    def __repr__(self) -> str:
        return f"SetReceiverUrl({self.name!r})"  # without the secret


class SetReceiverOptions(_Command, tag="set_receiver_options"):
    name: str
    options: ReceiverOptions


class PauseReceiver(_Command, tag="pause_receiver"):
    """Pause or resume a receiver."""

    name: str
    is_paused: bool


class DropReceiver(_Command, tag="drop_receiver"):
    """Drop a receiver. It fails if an alert notifies it."""

    name: str
    if_exists: bool


class RecordReceiverError(_Command, tag="record_receiver_error"):
    """Record since when a receiver's messages fail, or with 0 that they succeed again."""

    name: str
    since_ms: int
    error: str


class RecordToldProblems(_Command, tag="record_told_problems"):
    """Record which problems of the cluster a receiver knows of, and when it was told."""

    name: str
    problems: Sequence[str]
    told_ms: int


class RecordKnownAlert(_Command, tag="record_known_alert"):
    """Record the names of a receiver's alert, add or replace the incidents in `alert`, and remove the `ended` ones.

    Since level 12, as is the next command.
    """

    name: str
    alert: KnownAlert
    ended: Sequence[str]


class ForgetKnownAlerts(_Command, tag="forget_known_alerts"):
    name: str
    alert_ids: Sequence[int]


class RecordUptime(_Command, tag="record_uptime"):
    """Record that the cluster accepts rows, and whether it may not have since the last record. 0 clears the record."""

    now_ms: int
    was_interrupted: bool


# --- undo, since level 11 ---------------------------------------------------------------------------------------------

UndoableDrop = ChangeTables | DropDatabases | DropUser | DropRole


class DropUndoably(_Command, tag="drop_undoably"):
    """Apply a drop, and keep what it removes. Result: that of the drop, and the "undo" and "number" of any record."""

    origin: UndoOrigin
    drop: UndoableDrop
    rows: int | msgspec.UnsetType = msgspec.UNSET  # since level 12


class RecordChangedRows(_Command, tag="record_changed_rows"):
    """Record a statement that is about to change these databases. Result: the "undo" and "number" of the record.

    With `undo`, add the databases and `selections` to that record instead.
    """

    origin: UndoOrigin
    database_ids: Sequence[int]
    undo: int = 0
    selections: Sequence[Selection] | msgspec.UnsetType = msgspec.UNSET  # since level 12
    rows: int | msgspec.UnsetType = msgspec.UNSET  # since level 12; added to the record's count


class UndoCheck(msgspec.Struct, frozen=True):
    """The outcome of a search for later statements in the way of an undo, among the records up to the id `last`.

    The undo writes within `restored`, and makes the `overridden` records final. It merges the interim columns of a
    drop into their `targets`.
    """

    last: int
    restored: tuple[Selection, ...] = ()
    overridden: tuple[int, ...] = ()
    targets: tuple[ColumnTarget, ...] | msgspec.UnsetType = msgspec.UNSET


class BeginUndo(_Command, tag="begin_undo"):
    """Start or repeat the undo of a statement. Result: {"undo": the id of its record}.

    Since level 12, the result is empty if a statement has come in between, and the `check` must be repeated.
    """

    number: int
    check: UndoCheck | msgspec.UnsetType = msgspec.UNSET
    is_forced: bool | msgspec.UnsetType = msgspec.UNSET  # since level 12


class UndoEvent(StrEnum):
    """A step in the progress of an undo."""

    WRITERS_RELEASED = "writers_released"
    REPLACING_SERIES = "replacing_series"
    SERIES_REPLACED = "series_replaced"
    FAILED = "failed"
    COMPLETED = "completed"


class AdvanceUndo(_Command, tag="advance_undo"):
    """Record the progress of a running undo. It fails unless this is its latest attempt."""

    undo: int
    attempt: int
    event: UndoEvent
    detail: str = ""


class EndUndo(_Command, tag="end_undo"):
    """Make statements final. Unless it `is_forced`, this spares those whose undo must be completed.

    Since level 12, it has a `reason` and a time, and removes the ended statements with the `unlisted` numbers.
    """

    undos: Sequence[int]
    is_forced: bool = False
    reason: EndReason | msgspec.UnsetType = msgspec.UNSET
    time_ms: int | msgspec.UnsetType = msgspec.UNSET
    unlisted: Sequence[int] | msgspec.UnsetType = msgspec.UNSET


class NoteMergingRestore(_Command, tag="note_merging_restore"):
    """Record that a restore is about to merge a backup into a live database without an undo. Since level 12."""

    database_id: int


class BeginErasure(_Command, tag="begin_erasure"):
    """Have each node remove all deleted values from its files, for FULL MERGE. Since level 12."""


class EndErasure(_Command, tag="end_erasure"):
    """Record that all nodes have done what the `BeginErasure` at the index `begun` has asked. Since level 12."""

    begun: int


UndoCommand = DropUndoably | RecordChangedRows | BeginUndo | AdvanceUndo | EndUndo | NoteMergingRestore
NodeCommand = IdentifyCluster | RegisterNode | JoinNode | LeaveNode | LeaveNodes | RemoveNode | FinishRollback
ChangeCommand = SetReplication | Rebalance | PauseChange | ResumeChange | FinishChange
GroupCommand = CreateGroup | ShiftGroup | RecordConfiguration | RemoveGroup | ForceGroup | BeginMove | EndMove
MembershipCommand = NodeCommand | ChangeCommand | GroupCommand
DatabaseCommand = CreateDatabase | DropDatabases | FinishDrop | SetTtl | SetPathTtl | UnsetPathTtl
GraceCommand = AdvanceGrace | EndGrace | RecordErasure | RestoreErasure
ContinuousCommand = CreateContinuousQuery | DropContinuousQuery | EndWindow
TemplateCommand = CreateTemplate | ExtendTemplate | DropTemplate | AssignTemplate
DefinitionCommand = ChangeTables | ContinuousCommand | TemplateCommand | CreateMqttRule | DropMqttRule
CopyCommand = RecordViewSources | RecordTableHistory | RecordKeptRows | OverwriteCopy
LinkCommand = (
    CreateLink
    | CopyCommand
    | DropLink
    | AlterLink
    | PauseLink
    | OfferConnection
    | ConfirmConnection
    | RetireIdentity
    | RecordLinkedTable
    | RecordLinkProgress
    | MarkLinkIncomplete
    | RecordLinkGap
    | AcceptLinkGaps
)
SiteCommand = (
    CreateSite
    | DropSite
    | DecideDeletes
    | AcceptNewEdge
    | AcceptConnection
    | RecordSiteSource
    | EndSiteBreaks
    | BindSiteColumns
    | ChargeDeletes
    | ChargeUnprovenDeletes
    | RecordSiteContact
    | RecordTableVersions
)
SenderCommand = (
    RecordViewSources
    | RecordTableHistory
    | RecordKeptRows
    | OfferConnection
    | ConfirmConnection
    | RecordLinkedTable
    | RecordLinkProgress
    | MarkLinkIncomplete
)
ReceiverCommand = (
    AcceptConnection
    | RecordSiteSource
    | EndSiteBreaks
    | BindSiteColumns
    | ChargeDeletes
    | RecordSiteContact
    | RecordTableVersions
)
ReceiverChange = (
    CreateReceiver
    | SetReceiverUrl
    | SetReceiverOptions
    | PauseReceiver
    | DropReceiver
    | RecordReceiverError
    | RecordToldProblems
    | RecordKnownAlert
    | ForgetKnownAlerts
)
# These are frequent, and in no cache.
ProgressCommand = ChangeMqttRecords | SenderCommand | ReceiverCommand | RecordChangedRows | RecordUptime
BackupCommand = BeginSnapshot | RecordBackup | SetBackupSchedule | EndBackupSchedule | RecordScheduledRun
FullRestoreCommand = BeginRestore | RestoreItems | RestoreTableStorage | FinishRestore
PartialRestoreCommand = BeginPartialRestore | StageTable | PublishTables | PublishTree | AbortPartialRestore
ScreenCommand = CreateScreen | DropScreen | SetScreenToken | ResumeScreens
CredentialCommand = AlterPassword | CreateSecrets | DropSecrets | DropPasswords
UserCommand = CreateUser | CreateUsers | DropUser | GrantUserPrivileges | RevokeUserPrivileges
RoleCommand = CreateRole | DropRole | GrantRoleToUser | RevokeRoleFromUser | GrantRolePrivileges | RevokeRolePrivileges
PrivilegeCommand = GrantGrouped | RevokeGrouped | ChangeTablePrivileges | ChangeTagGrants | ChangeReceiverGrant
GrantCommand = PrivilegeCommand | DropUser | DropRole | RevokeRoleFromUser
AccountCommand = UserCommand | RoleCommand | PrivilegeCommand
Command = (
    Bootstrap
    | BootstrapPlaced
    | MembershipCommand
    | DatabaseCommand
    | SetSystemMode
    | GraceCommand
    | DefinitionCommand
    | ChangeMqttRecords
    | LinkCommand
    | SiteCommand
    | ReceiverChange
    | RecordUptime
    | BackupCommand
    | FullRestoreCommand
    | PartialRestoreCommand
    | AccountCommand
    | CredentialCommand
    | ScreenCommand
    | UndoCommand
    | BeginErasure
    | EndErasure
)
