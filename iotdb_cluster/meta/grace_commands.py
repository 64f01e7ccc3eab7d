"""Applies the commands of the expiry grace period, and finds the TTLs that other commands shorten. Since level 7."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.continuous import ContinuousQueries
from iotdb_cluster.meta.grace import STEP_MS_MIN, ExpiryGrace
from iotdb_cluster.meta.records import DatabaseRecord
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX, TtlRules


class GraceState(Protocol):
    """The parts of `MetaState` that these commands use."""

    grace: ExpiryGrace
    tables: TableCatalog

    @property
    def continuous(self) -> ContinuousQueries: ...
    @property
    def ttl_rules(self) -> TtlRules: ...
    def database(self, identifier: int) -> DatabaseRecord | None: ...
    def databases(self, *, hidden: bool = False) -> list[DatabaseRecord]: ...
    def table_storage(self, path: str) -> DatabaseRecord | None: ...
    def ttl_policy(self, database: DatabaseRecord) -> TtlPolicy: ...


def depends_on_time(state: GraceState) -> bool:
    """Return whether the cluster has a TTL or a continuous query."""
    databases = state.databases(hidden=True)
    return bool(state.ttl_rules or len(state.continuous)) or any(item.ttl_ms is not None for item in databases)


def _changed_databases(state: GraceState, command: commands.Command) -> list[DatabaseRecord]:
    """Return the existing databases whose TTLs a command may shorten."""
    if isinstance(command, commands.ChangeTables):
        change = command.change
        table = state.tables.get(str(change.get("database")), str(change.get("table")))
        return list(filter(None, [None if table is None else state.table_storage(table.storage_path)]))
    if isinstance(command, commands.SetPathTtl | commands.UnsetPathTtl):
        path = command.path.removesuffix(SUBTREE_SUFFIX) + "."
        return [
            item for item in state.databases() if path.startswith(f"{item.path}.") or item.path.startswith(path[:-1])
        ]
    if isinstance(command, commands.SetTtl | commands.RestoreItems | commands.PublishTables | commands.PublishTree):
        return state.databases(hidden=not isinstance(command, commands.SetTtl))
    return []


@contextmanager
def holding_shortened_ttls(state: GraceState, index: int, command: commands.Command) -> Iterator[None]:
    """Start a grace period for each database whose TTLs the enclosed command shortens. A restore sets TTLs, too."""
    before = {database.id: state.ttl_policy(database) for database in _changed_databases(state, command)}
    yield
    for database_id, policy in before.items():
        if (database := state.database(database_id)) is not None:
            after = state.ttl_policy(database)
            state.grace.hold_if_shortened(database_id, policy, after)
            if not is_table_path(database.path) and after.outlasts(policy):
                state.grace.revealed[database_id] = index
    if isinstance(command, commands.SetPathTtl) and command.ttl_ms is not None:
        path = command.path + "."
        if not is_table_path(path) and not any(path.startswith(f"{item.path}.") for item in state.databases()):
            state.grace.hold_future_databases()


def _advance(state: GraceState, index: int, command: commands.AdvanceGrace) -> None:
    grace = state.grace
    if command.after != grace.sequence:  # its times refer to an earlier state
        return
    clock_ms, per_ms = command.clock_ms, command.per_ms
    previous_ms = clock_ms if grace.trusted_ms is None else grace.trusted_ms
    undone_ms = grace.advance(index, clock_ms, command.elapsed_ms, command.ran_ms, command.grace_ms)
    now_ms = max(clock_ms, grace.trusted_ms or 0)
    if undone_ms is not None:
        with_ttl = [item.id for item in state.databases() if state.ttl_policy(item).shortest is not None]
        grace.revealed |= dict.fromkeys(with_ttl, index)
        # The windows since the step ran before their points arrived.
        state.continuous.rewind(index, undone_ms * per_ms, undone_ms * per_ms)
    state.continuous.rewind(index, (now_ms + STEP_MS_MIN) * per_ms, min(previous_ms, now_ms) * per_ms)
    for database_id in grace.take_upgraded():
        _record(state, database_id, clock_ms)
    if not depends_on_time(state):
        grace.release_all(index, None)


def _record(state: GraceState, database_id: int, clock_ms: int) -> None:
    if (database := state.database(database_id)) is not None:
        policy = state.grace.held_policy(database_id, state.ttl_policy(database))
        if policy.shortest is not None:
            state.grace.record_erasure(database_id, policy.at(clock_ms))


def apply(state: GraceState, index: int, command: commands.GraceCommand) -> None:
    match command:
        case commands.AdvanceGrace():
            _advance(state, index, command)
        case commands.EndGrace() if command.database_ids is not None:
            state.grace.release(command.database_ids)
        case commands.EndGrace():
            state.grace.release_all(index, command.clock_ms if depends_on_time(state) else None)
        case commands.RecordErasure():
            clock_ms = command.clock_ms
            for database_id in command.database_ids:
                _record(state, database_id, clock_ms)
        case commands.RestoreErasure():
            if (database := state.database(command.database_id)) is not None:
                state.grace.record_erasure(database.id, TtlPolicy.load(list(command.erased)))
