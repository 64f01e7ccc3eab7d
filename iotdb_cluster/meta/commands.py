"""The commands of the meta group: functions that build the payloads of its log entries.

A payload is `packing.pack(head)`; the head is an object with `v` (1), `kind`, `request` and the command's own fields.
Only the functions here write these names; `state.py` and the handler tables read them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.auth import GroupedPrivilege, Privilege
from iotdb_cluster.auth.table_privileges import Scope, TablePrivilege
from iotdb_cluster.common import packing
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.meta.records import NodeAddress
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.tables.changes import Change

COMMAND_VERSION = 1
DATA_REPLICAS_FROM = 100_001  # the first replica id of data groups; the numbers below are for nodes


class Layout(NamedTuple):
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
    layout: Layout | None = None,
) -> bytes:
    """The first entry, which founds the cluster. Repeating it with equal settings and nodes changes nothing.

    `settings` must be equal on all nodes for ever; it holds at least `cluster_name` (text), `replication` and
    `partition_interval_ms` (integers above 0; the latter counts in the unit of the timestamps, whatever that is).
    `nodes`: identifiers from 1, with addresses. They are also the replica ids of the meta group; those of data groups
    count from `DATA_REPLICAS_FROM`. `administrator_password` is hashed.

    Without a `layout` (since level 5) replicas follow the ring. With one the command has another kind, so that an older
    release stops instead of placing them differently.
    """
    placed: dict[str, Any] = {}
    if layout is not None:
        placed["labels"] = [[node, *labels] for node, labels in sorted(layout.labels.items())]
        placed["groups"] = [[header, list(members)] for header, members in sorted(layout.groups.items())]
        placed["voters"] = list(layout.voters)
    return _command(
        "bootstrap_placed" if placed else "bootstrap",
        NO_REQUEST,
        settings=dict(settings),
        nodes=[[node, *address] for node, address in nodes],
        password=administrator_password,
        administrator=administrator,
        level=level,
        first_replica=DATA_REPLICAS_FROM,
        **placed,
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
    """A node has started: its start number, its address, and the cluster level that its program knows.

    `labels` (since level 5): its configured host and zone. `log_loss` (too): it may have lost part of its log.
    `full_restart`: no older release takes part any more, so a cluster below level 5 rises to `level` at once.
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
        **({"full_restart": 1} if full_restart else {}),
    )


def finish_rollback(request: RequestId, loss: int) -> bytes:
    """Report that the shards of all databases are recovered from the losses up to meta index `loss`. Since level 5."""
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
    """Add a member. `settings` are those that it must share, by configuration key (`Settings.agreement`).

    `replaces`: the dead member that it replaces, or 0. Value: {"node": its identifier, "founders": the first replica
    ids of the meta group, "nodes": [[id, host, meta port, data port, client port], ...]}, and after an accepted loss
    also "lost" and "dropped", as `leave_node` has them. A repetition with the same address and incarnation gives the
    same value without these two. `labels`: as in `register_node`.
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
    """Begin to remove a member; a `dead` one does not take part in its removal.

    Refused if a dead member has the only copy of slots, unless `accept_loss`: then these start over empty elsewhere.
    Value: {"change": the change}, and after a loss also {"lost": slots, "dropped": paths of storage groups}.
    """
    return _command("leave_node", request, node=node, dead=int(dead), accept_loss=int(accept_loss))


def leave_nodes(request: RequestId, nodes: Iterable[int], dead: Iterable[int], accept_loss: bool = False) -> bytes:
    """Begin to remove all of these members or none, like `leave_node`; `dead` is a subset. Since level 5."""
    return _command("leave_nodes", request, nodes=sorted(nodes), dead=sorted(dead), accept_loss=int(accept_loss))


def remove_node(request: RequestId, node: int) -> bytes:
    """Remove a member that has finished leaving; does nothing if it is removed already."""
    return _command("remove_node", request, node=node)


def set_replication(request: RequestId, replication: int) -> bytes:
    """Set how many replicas each group has. Value: {"change": the change, or 0 if the number is the same}."""
    return _command("set_replication", request, replication=replication)


def rebalance(request: RequestId, moves: Iterable[tuple[int, int, Sequence[int]]], replicas: bool = False) -> bytes:
    """Begin a rebalance by these moves: (source, target, slots). Value: {"change": the change, or 0 without moves}.

    `replicas` (since level 5): replicas are misplaced, so a change begins even without moves.
    """
    wanted = [[source, target, list(slots)] for source, target, slots in moves]
    return _command("rebalance", request, moves=wanted, **({"replicas": 1} if replicas else {}))


def pause_change(request: RequestId) -> bytes:
    """Let no new step of the change begin. Value: {"change": the change}."""
    return _command("pause_change", request)


def resume_change(request: RequestId) -> bytes:
    """Let steps begin again. Value: {"change": the change}."""
    return _command("resume_change", request)


def finish_change(request: RequestId, change: int) -> bytes:
    """End the change: joining nodes become normal ones. Does nothing if the change is over already."""
    return _command("finish_change", request, change=change)


def create_group(request: RequestId, header: int, members: Sequence[int] = ()) -> bytes:
    """Create the group that a member heads, unless it exists: on `members` (since level 5), else by the ring."""
    return _command("create_group", request, header=header, **({"members": list(members)} if members else {}))


def shift_group(request: RequestId, group: int, add: Iterable[int], remove: Iterable[int]) -> bytes:
    """Change the group's target members: `add` are nodes, `remove` replica ids. Repeating it changes nothing."""
    return _command("shift_group", request, group=group, add=list(add), remove=list(remove))


def group_shaped(
    request: RequestId, group: int, generation: int, voters: Iterable[int], learners: Iterable[int] = ()
) -> bytes:
    """Report the replica ids in Raft's configuration, which is not joint. Only the meta group has `learners`."""
    return _command(
        "group_shaped", request, group=group, generation=generation, voters=list(voters), learners=list(learners)
    )


def remove_group(request: RequestId, group: int) -> bytes:
    """Remove the dissolved group of a leaving node; nothing if it is gone."""
    return _command("remove_group", request, group=group)


def force_group(
    request: RequestId, group: int, generation: int, dead: Iterable[int], accept_loss: bool = False
) -> bytes:
    """Forced recovery: the group continues in `generation` (the current one + 1) without the dead replica ids.

    Refused if these were a majority of a configuration, unless `accept_loss`. Value: {"survivors": replica ids}.
    """
    return _command(
        "force_group", request, group=group, generation=generation, dead=sorted(dead), accept_loss=int(accept_loss)
    )


def begin_move(request: RequestId, source: int, target: int, slots: Iterable[int]) -> bytes:
    """Begin to move slots; the epoch after the current one is reserved for each. Value: {"move": its id}."""
    return _command("begin_move", request, giver=source, receiver=target, slots=list(slots))


def end_move(request: RequestId, move: int, to: str) -> bytes:
    """Decide a move: the target ("receiver") gets the slots, or the source ("giver") keeps them, under a new epoch.

    Does nothing if the move was decided before. Value: {"over": whether it was}.
    """
    return _command("end_move", request, move=move, to=to)


def create_storage_group(request: RequestId, path: str) -> bytes:
    """Value: {"id": the new storage group's id}."""
    return _command("create_storage_group", request, path=path)


def drop_storage_groups(request: RequestId, paths: Iterable[str]) -> bytes:
    """Begin to drop every storage group at or below each path. Value: {"ids": [...], "paths": [...]}."""
    return _command("drop_storage_groups", request, paths=list(paths))


def finish_drop(request: RequestId, storage_group: int) -> bytes:
    """Remove a storage group that all groups have dropped; its path is free again."""
    return _command("finish_drop", request, id=storage_group)


def set_ttl(request: RequestId, path: str, ttl_ms: int) -> bytes:
    """For every storage group at or below the path, even if there is none. Value: {"paths": [...]}."""
    return _command("set_ttl", request, path=path, ttl=ttl_ms)


def unset_ttl(request: RequestId, path: str) -> bytes:
    """For every storage group at or below the path, even if there is none. Value: {"paths": [...]}."""
    return _command("set_ttl", request, path=path, ttl=None)


def set_path_ttl(request: RequestId, path: str, ttl_ms: int | None) -> bytes:
    """Of a device, a storage group, or all below a path (`root.a.**`); None: points never expire. Since level 2."""
    return _command("set_path_ttl", request, path=path, ttl=ttl_ms)


def unset_path_ttl(request: RequestId, path: str) -> bytes:
    """Take back what `set_path_ttl` set; 304 where there is nothing. Since level 2."""
    return _command("unset_path_ttl", request, path=path)


def create_continuous_query(request: RequestId, **fields: Any) -> bytes:
    """`fields`: those of `continuous.ContinuousQuery` but `id`; `skips` is 0 or 1. Only in clusters of level 2."""
    return _command("create_continuous_query", request, **fields)


def drop_continuous_query(request: RequestId, name: str) -> bytes:
    return _command("drop_continuous_query", request, name=name)


def end_window(request: RequestId, name: str, identifier: int, done: int) -> bytes:
    """The window of a continuous query that was due at `done` has been written, and all before it."""
    return _command("end_window", request, name=name, id=identifier, done=done)


def create_template(request: RequestId, name: str, aligned: bool, columns: Iterable[Sequence[str]]) -> bytes:
    """`columns`: name, type, encoding and compressor of each series. Since level 2, as all of templates."""
    return _command("create_template", request, name=name, aligned=int(aligned), columns=list(map(list, columns)))


def extend_template(request: RequestId, name: str, columns: Iterable[Sequence[str]]) -> bytes:
    """More series."""
    return _command("extend_template", request, name=name, columns=list(map(list, columns)))


def drop_template(request: RequestId, name: str) -> bytes:
    return _command("drop_template", request, name=name)


def place_template(request: RequestId, name: str, path: str, on: bool) -> bytes:
    """Set it to a path, or take it away (`on`: False)."""
    return _command("place_template", request, name=name, path=path, on=int(on))


def set_system_mode(request: RequestId, read_only: bool) -> bytes:
    """Make the cluster read-only for clients, or writable again."""
    return _command("set_system_mode", request, read_only=int(read_only))


def begin_restore(request: RequestId, backup: str) -> bytes:
    """Begin or resume restoring a backup; supersedes earlier attempts. Value: {"attempt": its id}. Since level 4."""
    return _command("begin_restore", request, backup=backup)


def restore_items(request: RequestId, attempt: int, items: Mapping[str, Mapping[str, Any]]) -> bytes:
    """Install items of `portable.export`. Since level 4."""
    return _command("restore_items", request, attempt=attempt, items=items)


def finish_restore(request: RequestId, attempt: int) -> bytes:
    """Mark the restore as verified, which lets expiry and continuous queries run. Since level 4."""
    return _command("finish_restore", request, attempt=attempt)


def change_tables(request: RequestId, change: Change) -> bytes:
    """Change the table catalog. Value: {}, or {"refused": [2.0 status code, message]}. Since level 5."""
    return _command("change_tables", request, change=msgspec.to_builtins(change))


def restore_table_storage(request: RequestId, attempt: int, path: str) -> bytes:
    """Create the hidden storage group of a restored table. Since level 5."""
    return _command("restore_table_storage", request, attempt=attempt, path=path)


def change_table_privileges(
    request: RequestId,
    name: str,
    is_role: bool,
    grant: bool,
    privileges: Iterable[TablePrivilege],
    scope: Scope,
    option: bool,
) -> bytes:
    """See `AuthState.change_table_privileges`. Since level 5."""
    flags = {"is_role": int(is_role), "grant": int(grant), "option": int(option)}
    names = list(map(str, privileges))
    return _command("change_table_privileges", request, name=name, privileges=names, **flags, **scope._asdict())


def create_user(request: RequestId, user: str, hashed: str) -> bytes:
    return _command("create_user", request, user=user, password=hashed)


def drop_user(request: RequestId, user: str) -> bytes:
    return _command("drop_user", request, user=user)


def alter_password(request: RequestId, user: str, hashed: str, account: str | None = None) -> bytes:
    """With `account`, since level 6, the command fails if the name belongs to another account by now."""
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
    """Privileges in the form of later releases; `option`: they may be passed on. Since level 2."""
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
    """Since level 2."""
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
