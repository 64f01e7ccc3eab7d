"""Applies the commands of the expiry grace period, and finds the TTLs that other commands shorten. Since level 7."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta.continuous import ContinuousQueries
from iotdb_cluster.meta.fields import CommandFields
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


def _changed_databases(state: GraceState, kind: str, fields: CommandFields) -> list[DatabaseRecord]:
    """Return the existing databases whose TTLs a command may shorten."""
    if kind == "change_tables":
        change = fields.mapping("change")
        table = state.tables.get(str(change.get("database")), str(change.get("table")))
        return list(filter(None, [None if table is None else state.table_storage(table.storage_path)]))
    if kind in ("set_path_ttl", "unset_path_ttl"):
        path = fields.text("path").removesuffix(SUBTREE_SUFFIX) + "."
        return [
            item for item in state.databases() if path.startswith(f"{item.path}.") or item.path.startswith(path[:-1])
        ]
    if kind in ("set_ttl", "restore_items", "publish_tables", "publish_tree"):
        return state.databases(hidden=kind != "set_ttl")
    return []


@contextmanager
def holding_shortened_ttls(state: GraceState, kind: str, index: int, fields: CommandFields) -> Iterator[None]:
    """Start a grace period for each database whose TTLs the enclosed command shortens. A restore sets TTLs, too."""
    before = {database.id: state.ttl_policy(database) for database in _changed_databases(state, kind, fields)}
    yield
    for database_id, policy in before.items():
        if (database := state.database(database_id)) is not None:
            after = state.ttl_policy(database)
            state.grace.hold_if_shortened(database_id, policy, after)
            if not is_table_path(database.path) and after.outlasts(policy):
                state.grace.revealed[database_id] = index
    if kind == "set_path_ttl" and fields.optional_number("ttl") is not None:
        path = fields.text("path") + "."
        if not is_table_path(path) and not any(path.startswith(f"{item.path}.") for item in state.databases()):
            state.grace.hold_future_databases()


def _advance(state: GraceState, index: int, fields: CommandFields) -> Any:
    grace = state.grace
    if fields.number("after") != grace.sequence:  # its times refer to an earlier state
        return
    clock_ms, per_ms = fields.number("clock"), fields.number("per_ms")
    previous_ms = clock_ms if grace.trusted_ms is None else grace.trusted_ms
    undone_ms = grace.advance(index, clock_ms, fields.number("elapsed"), fields.number("ran"), fields.number("grace"))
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


def _release(state: GraceState, index: int, fields: CommandFields) -> Any:
    if fields.has("ids"):
        state.grace.release(fields.numbers("ids"))
    else:
        state.grace.release_all(index, fields.number("clock") if depends_on_time(state) else None)


def _record_erasure(state: GraceState, _: int, fields: CommandFields) -> Any:
    clock_ms = fields.number("clock")
    for database_id in fields.numbers("ids"):
        _record(state, database_id, clock_ms)


def _restore_erasure(state: GraceState, _: int, fields: CommandFields) -> Any:
    if (database := state.database(fields.number("id"))) is not None:
        state.grace.record_erasure(database.id, TtlPolicy.load(fields.items("erased")))


def _record(state: GraceState, database_id: int, clock_ms: int) -> None:
    if (database := state.database(database_id)) is not None:
        policy = state.grace.held_policy(database_id, state.ttl_policy(database))
        if policy.shortest is not None:
            state.grace.record_erasure(database_id, policy.at(clock_ms))


HANDLERS: dict[str, Callable[[GraceState, int, CommandFields], Any]] = {
    "advance_grace": _advance,
    "end_grace": _release,
    "record_erasure": _record_erasure,
    "restore_erasure": _restore_erasure,
}
