"""Derives from the TTLs which rows of a materialized view are frozen, and records that before source rows expire."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property, partial

from msgspec import UNSET

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.cutoffs import Cutoffs, TagPath
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.meta import DatabaseRecord, MetaState, TtlRules, commands
from iotdb_cluster.meta.derived_tables import with_expiry
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX
from iotdb_cluster.schema.paths import join_path, split_path
from iotdb_cluster.tables.catalog import Derivation, Table, TreeSource, ViewSource
from iotdb_cluster.tables.changes import RecordExpiry
from iotdb_cluster.tables.views import node_value


def _overlap(path: str, other: str) -> bool:
    return f"{path}.".startswith(f"{other}.") or other.startswith(f"{path}.")


def source_databases(state: MetaState, source: Table) -> list[DatabaseRecord]:
    """Return the databases that can store rows of a table or of a view over the tree."""
    if source.view is None:
        return list(filter(None, [state.table_storage(source.storage_path)]))
    return [database for database in state.databases() if _overlap(database.path, source.view.prefix)]


@dataclass(frozen=True)
class SourceTtls:
    """The TTLs in ms that delete rows of a table or of a view over the tree. Such a view's own TTL only hides rows."""

    tree: TreeSource | None
    tag_count: int
    databases: dict[str, int | None]
    rules: dict[str, int | None]

    @classmethod
    def of(cls, state: MetaState, source: Table) -> SourceTtls:
        if source.view is None:
            return cls(None, 0, {source.storage_path: source.ttl_ms}, {})
        databases = {item.path: state.effective_ttl(item.ttl_ms) for item in source_databases(state, source)}
        prefix = source.view.prefix
        rules = {rule: ttl for rule, ttl in state.ttl_rules if _overlap(rule.removesuffix(SUBTREE_SUFFIX), prefix)}
        return cls(source.view, len(source.tags), databases, rules)

    @classmethod
    def of_policies(cls, source: Table, policies: Collection[TtlPolicy]) -> SourceTtls:
        """Return the TTLs that a source would have if its databases had these policies."""
        if source.view is None:
            return cls(None, 0, {source.storage_path: next((policy.ttl_ms for policy in policies), None)}, {})
        rules = {rule: ttl for policy in policies for rule, ttl in policy.rules.items()}
        return cls(source.view, len(source.tags), {policy.database: policy.ttl_ms for policy in policies}, rules)

    def is_shortened_by(self, paths: Collection[str], ttl_ms: int | None) -> bool:
        """Return whether SET TTL on these paths, or with None UNSET TTL, gives any device a shorter TTL."""
        return not self.cutoffs(0, "ms").covers(self.after(paths, ttl_ms).cutoffs(0, "ms"))

    def after(self, paths: Collection[str], ttl_ms: int | None) -> SourceTtls:
        """Return the TTLs after SET TTL on these paths, or with None UNSET TTL."""
        databases, rules = dict(self.databases), dict(self.rules)
        for path in paths:
            rules.pop(path, None)
            if path in databases:
                databases[path] = ttl_ms
                rules.pop(path + SUBTREE_SUFFIX, None)
            elif ttl_ms is not None:
                rules[path] = ttl_ms
        return replace(self, databases=databases, rules=rules)

    @cached_property
    def by_path(self) -> dict[TagPath, int | None]:
        """The TTL of the devices whose tags begin with each path, unless a longer path applies."""
        if self.tree is None:
            return {(): next(iter(self.databases.values()))}
        rules, prefix = TtlRules.load(self.rules.items()), split_path(self.tree.prefix)
        ttls: dict[TagPath, int | None] = {}
        for path in (self.tree.prefix, *self.databases, *(rule.removesuffix(SUBTREE_SUFFIX) for rule in self.rules)):
            nodes = split_path(path)
            tags = tuple(map(node_value, nodes[len(prefix) :]))
            if nodes[: len(prefix)] != prefix or len(tags) > self.tag_count:
                continue
            ancestors = (join_path(nodes[:length]) for length in range(2, len(nodes) + 1))
            database = next(filter(self.databases.__contains__, ancestors), "")
            location = path, database, self.databases.get(database)
            ttls[tags] = rules.of(*location) if len(tags) == self.tag_count else rules.below(*location)
            if len(tags) < self.tag_count and database and not self.tree.restrict:
                ttls[*tags, None] = rules.of(*location)  # the device at this very path
        return ttls

    def shortest_ms(self, own_ms: int | None) -> int | None:
        """Return the shortest TTL of any device, in a source that has the TTL property `own_ms`."""
        return min((ttl for ttl in (own_ms, *self.by_path.values()) if ttl is not None), default=None)

    def cutoffs(self, now_ms: int, precision: str) -> Cutoffs:
        """Return the times before which rows have expired at `now_ms`."""
        return Cutoffs(
            {path: INT64_MIN if ttl is None else from_ms(now_ms - ttl, precision) for path, ttl in self.by_path.items()}
        )


def stores_view(node: NodeContext, database_id: int) -> bool:
    """Return whether a database stores the rows or the last readings of a materialized view."""
    state = node.meta.state
    database = state.database(database_id)
    views = state.tables.derived_tables()
    tables = filter(None, [*views, *map(state.tables.internal_table_of, views)])
    return database is not None and any(table.storage_path == database.path for table in tables)


def _views_with_sources(state: MetaState) -> Iterator[tuple[Table, ViewSource, Table]]:
    for view in state.tables.derived_tables():
        for link, source in state.tables.sources_of(view):
            yield view, link, source


def view_cutoffs(state: MetaState, derivation: Derivation, cutoffs_of: Callable[[Table], Cutoffs]) -> Cutoffs:
    """Return the times before which a view lacks rows of any source, given the cutoffs of each."""
    cutoffs = Cutoffs.uniform(INT64_MIN)
    for link in derivation.sources:
        if (source := state.tables.by_id(link.database, link.table_id)) is not None:
            cutoffs |= link.view_cutoffs(cutoffs_of(source))
    return cutoffs


def _freezing_commands(view: Table, cutoffs: Cutoffs, *, keeps_rows: bool = False) -> Iterator[commands.Command]:
    if view.derivation is not None and not view.derivation.expired.covers(cutoffs):
        change = RecordExpiry(view.database, view.id, tuple(cutoffs.by_path.items()), keeps_rows or UNSET)
        yield commands.ChangeTables.of(change=change)


def unrecorded_expiry(
    node: NodeContext, database_ids: Collection[int], now_ms: int, policy_of: Callable[[DatabaseRecord, int], TtlPolicy]
) -> Iterator[commands.Command]:
    """Yield the meta commands that must precede the deletion of these databases' points that expired by `now_ms`.

    Without them, a present or future view would be computed from the remaining rows once the TTL is raised.
    `policy_of(database, now_ms)` returns the TTLs of the deletion.
    """
    state, precision = node.meta.state, node.settings.timestamp_precision
    unrecorded = []
    for database in filter(None, map(state.database, sorted(database_ids))) if state.features.expiry_grace else ():
        policy = policy_of(database, now_ms)
        expired = state.grace.held_policy(database.id, state.ttl_policy(database)).longer(policy).at(now_ms)
        if not state.grace.erased.get(database.id, TtlPolicy(database.path)).outlasts(expired):
            continue
        if policy.outlasts(node.erasure_policy(database)):  # the meta state cannot derive what an undo holds back
            yield commands.RestoreErasure(database.id, expired.dump())
        else:
            unrecorded.append(database.id)
    if unrecorded:
        yield commands.RecordErasure(database_ids=unrecorded, clock_ms=now_ms)
    for view, link, source in _views_with_sources(state):
        databases = source_databases(state, source)
        if any(database.id in database_ids for database in databases):
            ttls = SourceTtls.of_policies(source, [policy_of(database, now_ms) for database in databases])
            yield from _freezing_commands(view, link.view_cutoffs(ttls.cutoffs(now_ms, precision)))


def erased_cutoffs(node: NodeContext, source: Table) -> Cutoffs:
    """Return the times before which expiry may have erased rows of a source."""
    state, precision = node.meta.state, node.settings.timestamp_precision
    policies = [state.grace.erased.get(item.id, TtlPolicy(item.path)) for item in source_databases(state, source)]
    return SourceTtls.of_policies(source, policies).cutoffs(0, precision)


def _past_erased_cutoffs(node: NodeContext, source: Table) -> Cutoffs:
    erased = erased_cutoffs(node, source)
    # A cutoff in the future comes from a wrong clock that outlasted the grace period, and would stop a new view.
    now = from_ms(node.clock.wall_ms(), node.settings.timestamp_precision)
    return Cutoffs({path: time if time <= now else INT64_MIN for path, time in erased.by_path.items()})


def without_erased_windows(node: NodeContext, derivation: Derivation) -> Derivation:
    """Return a new definition in which the windows are frozen whose source rows expiry may have erased."""
    return with_expiry(derivation, view_cutoffs(node.meta.state, derivation, partial(_past_erased_cutoffs, node)))


async def freeze_erased_windows(node: NodeContext, view: Table, deadline: Deadline) -> None:
    """Freeze the windows of a new view whose source rows were erased while it was being created."""
    if view.derivation is not None:
        for command in _freezing_commands(view, without_erased_windows(node, view.derivation).expired):
            await node.meta.propose(command, deadline)


async def freeze_before_drop(node: NodeContext, dropped: Iterable[Table | DatabaseRecord], deadline: Deadline) -> None:
    """Store in the views of these tables and tree databases which rows are frozen only by their current TTLs.

    The TTLs disappear with a drop, and the views would then recompute these rows from nothing.
    """
    state, precision = node.meta.state, node.settings.timestamp_precision
    paths = {item.storage_path if isinstance(item, Table) else item.path for item in dropped}
    for view, link, source in list(_views_with_sources(state)):
        if view.storage_path in paths or state.restoring:  # an incomplete restore has no history to protect
            continue
        databases = source_databases(state, source)
        if source.storage_path not in paths:
            databases = [database for database in databases if database.path in paths]
        if not databases:
            continue
        await node.confirm_clock()
        now_ms = node.clock.wall_ms()
        hidden = SourceTtls.of_policies(source, list(map(state.ttl_policy, databases))).cutoffs(now_ms, precision)
        if source.storage_path in paths:
            hidden |= Cutoffs.uniform(node.valid_from(now_ms, source.ttl_ms))
        # A wrong clock must not freeze windows that lie in the future.
        latest = from_ms(node.clock.without_steps(state.grace, now_ms), precision)
        cutoffs = Cutoffs({path: min(time, latest) for path, time in link.view_cutoffs(hidden).by_path.items()})
        for command in _freezing_commands(view, cutoffs, keeps_rows=state.features.exact_undo):
            await node.meta.propose(command, deadline)
