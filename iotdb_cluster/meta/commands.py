"""The commands of the meta group: functions that build the payloads of its log entries.

A payload is a packed JSON object with `v` (1), `kind`, `request` and the command's own fields. Only the functions here
write these names; `state.py` and the handler tables read them. "Result" below is the value of the applied entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.auth import GroupedPrivilege, Privilege
from iotdb_cluster.auth.table_privileges import GrantScope, TablePrivilege
from iotdb_cluster.common import packing
from iotdb_cluster.common.mqtt_rules import MqttRule
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from iotdb_cluster.meta.partial_restores import RestoreSubject, TreeDefinitions
from iotdb_cluster.meta.records import NodeAddress
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.tables.catalog import Database, Table
from iotdb_cluster.tables.changes import CatalogChange

COMMAND_VERSION = 1
DATA_REPLICAS_FROM = 100_001  # the first replica id of data groups; the numbers below are for nodes


class InitialPlacement(NamedTuple):
    """The placement of a new cluster: labels by node, the members of each data group, the meta group's voters."""

    labels: Mapping[int, Domain]
    groups: Mapping[int, Sequence[int]]
    voters: Sequence[int]


def _command(kind: str, request: RequestId, **fields: Any) -> bytes:
    return packing.pack({"v": COMMAND_VERSION, "kind": kind, "request": list(request), **fields})


def bootstrap(
    settings: Mapping[str, Any],
    nodes: Sequence[tuple[int, NodeAddress]],
    administrator_password: str,
    *,
    administrator: str = "root",
    level: int = 1,
    layout: InitialPlacement | None = None,
) -> bytes:
    """Build the first entry, which creates the cluster. Repeating it with equal settings and nodes changes nothing.

    `settings` must always be equal on all nodes. It holds at least `cluster_name` (a string), `replication` and
    `partition_interval_ms` (positive integers; despite its name, the latter is in the unit of the timestamps). `nodes`
    has identifiers from 1, with addresses. They are also the replica ids of the meta group; those of data groups count
    from `DATA_REPLICAS_FROM`. `administrator_password` is a hash.

    Without a `layout` (since level 5) replicas follow the ring. With one the command has another kind, so that an older
    release stops instead of placing them differently.
    """
    placement: dict[str, Any] = {}
    if layout is not None:
        placement["labels"] = [[node, *labels] for node, labels in sorted(layout.labels.items())]
        placement["groups"] = [[header, list(members)] for header, members in sorted(layout.groups.items())]
        placement["voters"] = list(layout.voters)
    return _command(
        "bootstrap_placed" if placement else "bootstrap",
        NO_REQUEST,
        settings=dict(settings),
        nodes=[[node, *address] for node, address in nodes],
        password=administrator_password,
        administrator=administrator,
        level=level,
        first_replica=DATA_REPLICAS_FROM,
        **placement,
    )


def register_node(
    request: RequestId,
    node: int,
    incarnation: int,
    start_number: int,
    address: NodeAddress,
    level: int,
    labels: Domain | None = None,
    log_loss: bool = False,
    *,
    full_restart: bool = False,
) -> bytes:
    """Build the command that records a node's start: its start number, its address and its supported cluster level.

    Since level 5, `labels` are its configured host and zone, and `log_loss` means that it may have lost part of its
    log. `full_restart` means that no older release is running, so a cluster below `PREVIOUS_LEVEL` rises to `level`
    at once. The command records that threshold, so that later releases replay it in the same way.
    """
    return _command(
        "register_node",
        request,
        node=node,
        incarnation=incarnation,
        start=start_number,
        address=list(address),
        level=level,
        **(labels._asdict() if labels else {}),
        **({"log_loss": 1} if log_loss else {}),
        **({"full_restart": PREVIOUS_LEVEL} if full_restart else {}),
    )


def finish_rollback(request: RequestId, loss: int) -> bytes:
    """Build the command that marks all shards as recovered from the losses up to meta index `loss`. Since level 5."""
    return _command("finish_rollback", request, loss=loss)


def join_node(
    request: RequestId,
    address: NodeAddress,
    incarnation: int,
    start_number: int,
    level: int,
    settings: Mapping[str, Any],
    replaces: int = 0,
    accept_loss: bool = False,
    labels: Domain | None = None,
) -> bytes:
    """Build the command that adds a member. `settings` are those that must match the cluster's, by configuration key.

    `replaces` is the dead member that it replaces, or 0. `labels` is as in `register_node`.

    Result: {"node": its identifier, "founders": the initial replica ids of the meta group, "nodes": [[id, host, meta
    port, data port, client port], ...]}. After an accepted loss it also has "lost" and "dropped", as for `leave_node`.
    A repetition with the same address and incarnation gives the same result without these two.
    """
    return _command(
        "join_node",
        request,
        address=list(address),
        incarnation=incarnation,
        start=start_number,
        level=level,
        settings=dict(settings),
        replaces=replaces,
        accept_loss=int(accept_loss),
        **(labels._asdict() if labels else {}),
    )


def leave_node(request: RequestId, node: int, dead: bool, accept_loss: bool = False) -> bytes:
    """Build the command that starts removing a member. A `dead` member does not take part in its removal.

    It is refused if a dead member has the only copy of some slots, unless `accept_loss` is set: then they restart empty
    in other groups. Result: {"change": its id}, and after a loss also {"lost": slot count, "dropped": database paths}.
    """
    return _command("leave_node", request, node=node, dead=int(dead), accept_loss=int(accept_loss))


def leave_nodes(request: RequestId, nodes: Iterable[int], dead: Iterable[int], accept_loss: bool = False) -> bytes:
    """Build the command that starts removing several members atomically. `dead` is a subset of them. Since level 5."""
    return _command("leave_nodes", request, nodes=sorted(nodes), dead=sorted(dead), accept_loss=int(accept_loss))


def remove_node(request: RequestId, node: int) -> bytes:
    """Build the command that removes a member that has finished leaving. It is idempotent."""
    return _command("remove_node", request, node=node)


def set_replication(request: RequestId, replication: int) -> bytes:
    """Build the command that sets the replication factor. Result: {"change": its id, or 0 if none is needed}."""
    return _command("set_replication", request, replication=replication)


def rebalance(request: RequestId, moves: Iterable[tuple[int, int, Sequence[int]]], replicas: bool = False) -> bytes:
    """Build the command that starts a rebalance with (source, target, slots) moves. Result: {"change": its id, or 0}.

    `replicas` (since level 5): replicas are misplaced, so a change begins even without moves.
    """
    move_lists = [[source, target, list(slots)] for source, target, slots in moves]
    return _command("rebalance", request, moves=move_lists, **({"replicas": 1} if replicas else {}))


def pause_change(request: RequestId) -> bytes:
    """Build the command that stops a membership change from starting new steps. Result: {"change": its id}."""
    return _command("pause_change", request)


def resume_change(request: RequestId) -> bytes:
    """Build the command that resumes a paused membership change. Result: {"change": its id}."""
    return _command("resume_change", request)


def finish_change(request: RequestId, change: int) -> bytes:
    """Build the command that ends a membership change and makes joining nodes normal. It is idempotent."""
    return _command("finish_change", request, change=change)


def create_group(request: RequestId, header: int, members: Sequence[int] = ()) -> bytes:
    """Build the command that creates a node's data group if it is missing: on `members` (level 5), or by the ring."""
    return _command("create_group", request, header=header, **({"members": list(members)} if members else {}))


def shift_group(request: RequestId, group: int, add: Iterable[int], remove: Iterable[int]) -> bytes:
    """Build the idempotent command that changes a group's target members. `add` has nodes, `remove` replica ids."""
    return _command("shift_group", request, group=group, add=list(add), remove=list(remove))


def record_configuration(
    request: RequestId, group: int, generation: int, voters: Iterable[int], learners: Iterable[int] = ()
) -> bytes:
    """Build the command that records a group's actual, non-joint Raft configuration. Only meta has `learners`."""
    return _command(
        "group_shaped", request, group=group, generation=generation, voters=list(voters), learners=list(learners)
    )


def remove_group(request: RequestId, group: int) -> bytes:
    """Build the command that removes the dissolved group of a leaving node. It is idempotent."""
    return _command("remove_group", request, group=group)


def force_group(
    request: RequestId, group: int, generation: int, dead: Iterable[int], accept_loss: bool = False
) -> bytes:
    """Build the command for a forced recovery: the group continues in the next `generation` without `dead` replicas.

    It is refused if they were a majority of a configuration, unless `accept_loss` is set. Result: {"survivors": replica
    ids}.
    """
    return _command(
        "force_group", request, group=group, generation=generation, dead=sorted(dead), accept_loss=int(accept_loss)
    )


def begin_move(request: RequestId, source: int, target: int, slots: Iterable[int]) -> bytes:
    """Build the command that starts a slot move and reserves each slot's next epoch. Result: {"move": its id}."""
    return _command("begin_move", request, giver=source, receiver=target, slots=list(slots))


def end_move(request: RequestId, move: int, to: str) -> bytes:
    """Build the command that ends a move: the target ("receiver") or source ("giver") owns the slots at a new epoch.

    It has no effect on a move that was already decided. Result: {"over": whether it was}.
    """
    return _command("end_move", request, move=move, to=to)


def create_database(request: RequestId, path: str) -> bytes:
    """Build the command that creates a database. Result: {"id": the new database's id}."""
    return _command("create_storage_group", request, path=path)


def drop_databases(request: RequestId, paths: Iterable[str]) -> bytes:
    """Build the command that starts dropping all databases at or below the paths. Result: their "ids" and "paths"."""
    return _command("drop_storage_groups", request, paths=list(paths))


def finish_drop(request: RequestId, database_id: int) -> bytes:
    """Build the command that removes a database that all groups have dropped, which frees its path."""
    return _command("finish_drop", request, id=database_id)


def set_ttl(request: RequestId, path: str, ttl_ms: int) -> bytes:
    """Build the command that sets the TTL of all databases at or below a path, if any. Result: their "paths"."""
    return _command("set_ttl", request, path=path, ttl=ttl_ms)


def unset_ttl(request: RequestId, path: str) -> bytes:
    """Build the command that clears the TTL of all databases at or below a path, if any. Result: their "paths"."""
    return _command("set_ttl", request, path=path, ttl=None)


def set_path_ttl(request: RequestId, path: str, ttl_ms: int | None) -> bytes:
    """Build the command that sets the TTL of a device, a database or a subtree (`root.a.**`). Since level 2.

    A TTL of None means that points never expire.
    """
    return _command("set_path_ttl", request, path=path, ttl=ttl_ms)


def unset_path_ttl(request: RequestId, path: str) -> bytes:
    """Build the command that removes the TTL rule of a path. It fails with 304 if there is none. Since level 2."""
    return _command("unset_path_ttl", request, path=path)


def advance_grace(
    request: RequestId, *, after: int, clock_ms: int, elapsed_ms: int, ran_ms: int, grace_ms: int, per_ms: int
) -> bytes:
    """Build the command that records the cluster's time; see `ExpiryGrace.advance`. Since level 7.

    It has no effect unless `after` is the current `ExpiryGrace.sequence`. `per_ms` is the timestamp units per ms.
    """
    times = {"clock": clock_ms, "elapsed": elapsed_ms, "ran": ran_ms, "grace": grace_ms}
    return _command("advance_grace", request, after=after, per_ms=per_ms, **times)


def end_grace(request: RequestId, database_ids: Iterable[int] | None, clock_ms: int) -> bytes:
    """Build the command that ends the grace period of some databases' TTL changes. Since level 7.

    With None it ends all grace periods, and `clock_ms` becomes the trusted time.
    """
    return _command(
        "end_grace", request, clock=clock_ms, **({} if database_ids is None else {"ids": list(database_ids)})
    )


def record_erasure(request: RequestId, database_ids: Iterable[int], clock_ms: int) -> bytes:
    """Build the command that precedes the erasure of the points that expired by `clock_ms`. Since level 7."""
    return _command("record_erasure", request, ids=list(database_ids), clock=clock_ms)


def restore_erasure(request: RequestId, database_id: int, erased: list[Any]) -> bytes:
    """Build the command that records what expiry had erased of a restored database, as a `TtlPolicy`. Since level 7."""
    return _command("restore_erasure", request, id=database_id, erased=erased)


def create_continuous_query(request: RequestId, **fields: Any) -> bytes:
    """Build the command that creates a continuous query. Since level 2.

    `fields` are those of `ContinuousQuery` except `id`; `skips` is 0 or 1.
    """
    return _command("create_continuous_query", request, **fields)


def drop_continuous_query(request: RequestId, name: str) -> bytes:
    return _command("drop_continuous_query", request, name=name)


def end_window(request: RequestId, name: str, identifier: int, done: int) -> bytes:
    """Build the command that records a continuous query as complete up to the window that was due at `done`."""
    return _command("end_window", request, name=name, id=identifier, done=done)


def create_template(request: RequestId, name: str, aligned: bool, columns: Iterable[Sequence[str]]) -> bytes:
    """Build the command that creates a device template from (name, type, encoding, compressor) columns.

    All template commands exist since level 2.
    """
    return _command("create_template", request, name=name, aligned=int(aligned), columns=list(map(list, columns)))


def extend_template(request: RequestId, name: str, columns: Iterable[Sequence[str]]) -> bytes:
    """Build the command that adds series to a device template."""
    return _command("extend_template", request, name=name, columns=list(map(list, columns)))


def drop_template(request: RequestId, name: str) -> bytes:
    return _command("drop_template", request, name=name)


def assign_template(request: RequestId, name: str, path: str, on: bool) -> bytes:
    """Build the command that sets a template on a path, or unsets it if `on` is false."""
    return _command("place_template", request, name=name, path=path, on=int(on))


def set_system_mode(request: RequestId, read_only: bool) -> bytes:
    """Build the command that makes the cluster read-only for clients, or writable again."""
    return _command("set_system_mode", request, read_only=int(read_only))


def begin_restore(request: RequestId, backup: str) -> bytes:
    """Build the command that starts or resumes a restore, superseding earlier attempts. Since level 4.

    Result: {"attempt": its id}.
    """
    return _command("begin_restore", request, backup=backup)


def restore_items(request: RequestId, attempt: int, items: Mapping[str, Mapping[str, Any]]) -> bytes:
    """Build the command that installs a backup's metadata items (see `portable.export`). Since level 4."""
    return _command("restore_items", request, attempt=attempt, items=items)


def finish_restore(request: RequestId, attempt: int) -> bytes:
    """Build the command that marks a restore as verified, so that expiry and continuous queries run. Since level 4."""
    return _command("finish_restore", request, attempt=attempt)


def record_backup(request: RequestId, cluster_id: str, backup: Sequence[Any]) -> bytes:
    """Build the command that records a `CompletedBackup`. Since level 6."""
    return _command("record_backup", request, cluster_id=cluster_id, backup=list(backup))


def begin_partial_restore(request: RequestId, subject: RestoreSubject) -> bytes:
    """Build the command that starts or resumes a partial restore. Since level 6. Result: {"attempt": its id}."""
    return _command("begin_partial_restore", request, subject=msgspec.to_builtins(subject))


def stage_table(request: RequestId, attempt: int, table: Table) -> bytes:
    """Build the command that gives a backup's table a new id. Since level 6. Result: {"path": its storage path}."""
    return _command("stage_table", request, attempt=attempt, table=msgspec.to_builtins(table))


def publish_tables(request: RequestId, attempt: int, database: Database) -> bytes:
    """Build the command that adds the staged tables of a partial restore to a database. Since level 6."""
    return _command("publish_tables", request, attempt=attempt, database=msgspec.to_builtins(database))


def publish_tree(request: RequestId, attempt: int, definitions: TreeDefinitions) -> bytes:
    """Build the command that makes the staged tree database of a partial restore visible. Since level 6."""
    return _command("publish_tree", request, attempt=attempt, definitions=msgspec.to_builtins(definitions))


def abort_partial_restore(request: RequestId, attempt: int) -> bytes:
    """Build the command that drops what a partial restore has staged. Since level 6."""
    return _command("abort_partial_restore", request, attempt=attempt)


def change_tables(request: RequestId, change: CatalogChange, starts: Sequence[tuple[int, int]] = ()) -> bytes:
    """Build the command that changes the table catalog. Since level 5.

    From level 8 on, `starts` may list (node, start number) pairs. The change is refused if any other has registered.
    Result: {}, or {"refused": [2.0 status code, message]}.
    """
    condition = {"starts": list(starts)} if starts else {}
    return _command("change_tables", request, change=msgspec.to_builtins(change), **condition)


def create_mqtt_rule(request: RequestId, rule: MqttRule, replace: bool, if_not_exists: bool) -> bytes:
    """Build the command that creates an MQTT rule. Since level 7."""
    fields = msgspec.to_builtins(rule)
    return _command("create_mqtt_rule", request, rule=fields, replace=int(replace), if_not_exists=int(if_not_exists))


def drop_mqtt_rule(request: RequestId, name: str, if_exists: bool) -> bytes:
    """Build the command that drops an MQTT rule. Since level 7."""
    return _command("drop_mqtt_rule", request, name=name, if_exists=int(if_exists))


def restore_table_storage(request: RequestId, attempt: int, path: str) -> bytes:
    """Build the command that creates the hidden database of a restored table. Since level 5."""
    return _command("restore_table_storage", request, attempt=attempt, path=path)


def change_table_privileges(
    request: RequestId,
    name: str,
    is_role: bool,
    grant: bool,
    privileges: Iterable[TablePrivilege],
    scope: GrantScope,
    option: bool,
) -> bytes:
    """Build the command that grants or revokes table privileges. Since level 5."""
    flags = {"is_role": int(is_role), "grant": int(grant), "option": int(option)}
    names = list(map(str, privileges))
    return _command("change_table_privileges", request, name=name, privileges=names, **flags, **scope._asdict())


def create_user(request: RequestId, user: str, hashed: str) -> bytes:
    return _command("create_user", request, user=user, password=hashed)


def drop_user(request: RequestId, user: str) -> bytes:
    return _command("drop_user", request, user=user)


def alter_password(request: RequestId, user: str, hashed: str, account: str | None = None) -> bytes:
    """Build the command that sets a user's password hash.

    With `account` (since level 6), it fails if the user name now belongs to another account.
    """
    condition = {} if account is None else {"account": account}
    return _command("alter_password", request, user=user, password=hashed, **condition)


def create_role(request: RequestId, role: str) -> bytes:
    return _command("create_role", request, role=role)


def drop_role(request: RequestId, role: str) -> bytes:
    return _command("drop_role", request, role=role)


def grant_role_to_user(request: RequestId, role: str, user: str) -> bytes:
    return _command("grant_role", request, role=role, user=user)


def revoke_role_from_user(request: RequestId, role: str, user: str) -> bytes:
    return _command("revoke_role", request, role=role, user=user)


def grant_user_privileges(request: RequestId, user: str, privileges: Iterable[Privilege], path: str) -> bytes:
    return _command("grant_user_privileges", request, user=user, privileges=list(map(int, privileges)), path=path)


def revoke_user_privileges(request: RequestId, user: str, privileges: Iterable[Privilege], path: str) -> bytes:
    return _command("revoke_user_privileges", request, user=user, privileges=list(map(int, privileges)), path=path)


def grant_grouped(
    request: RequestId,
    name: str,
    is_role: bool,
    privileges: Iterable[GroupedPrivilege],
    paths: Iterable[str],
    option: bool,
) -> bytes:
    """Build the command that grants grouped (1.3+) privileges, with the grant option if `option`. Since level 2."""
    return _command(
        "grant_later",
        request,
        name=name,
        is_role=int(is_role),
        privileges=list(map(str, privileges)),
        paths=list(paths),
        option=int(option),
    )


def revoke_grouped(
    request: RequestId, name: str, is_role: bool, privileges: Iterable[GroupedPrivilege], paths: Iterable[str]
) -> bytes:
    """Build the command that revokes grouped (1.3+) privileges. Since level 2."""
    return _command(
        "revoke_later",
        request,
        name=name,
        is_role=int(is_role),
        privileges=list(map(str, privileges)),
        paths=list(paths),
    )


def grant_role_privileges(request: RequestId, role: str, privileges: Iterable[Privilege], path: str) -> bytes:
    return _command("grant_role_privileges", request, role=role, privileges=list(map(int, privileges)), path=path)


def revoke_role_privileges(request: RequestId, role: str, privileges: Iterable[Privilege], path: str) -> bytes:
    return _command("revoke_role_privileges", request, role=role, privileges=list(map(int, privileges)), path=path)
