"""Derives from the TTLs which rows of a materialized view are frozen, and records that before source rows expire."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs, TagPath
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.meta import DatabaseRecord, MetaState, TtlRules
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX
from iotdb_cluster.schema.paths import join_path, split_path
from iotdb_cluster.tables.catalog import Table, TreeSource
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

    def is_shortened_by(self, paths: Collection[str], ttl_ms: int | None) -> bool:
        """Return whether SET TTL on these paths, or with None UNSET TTL, gives any device a shorter TTL."""
        databases, rules = dict(self.databases), dict(self.rules)
        for path in paths:
            rules.pop(path, None)
            if path in databases:
                databases[path] = ttl_ms
                rules.pop(path + SUBTREE_SUFFIX, None)
            elif ttl_ms is not None:
                rules[path] = ttl_ms
        return not self.cutoffs(0, "ms").covers(replace(self, databases=databases, rules=rules).cutoffs(0, "ms"))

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

    def cutoffs(self, now_ms: int, precision: str) -> Cutoffs:
        """Return the times before which rows have expired at `now_ms`."""
        return Cutoffs(
            {path: INT64_MIN if ttl is None else from_ms(now_ms - ttl, precision) for path, ttl in self.by_path.items()}
        )


def unrecorded_expiry(node: NodeContext, database_ids: Collection[int], now_ms: int) -> Iterator[RecordExpiry]:
    """Yield the catalog changes that must precede the deletion of these databases' points that expired by `now_ms`.

    Without them, a view would be recomputed from the remaining rows once the TTL is raised.
    """
    state, precision = node.meta.state, node.settings.timestamp_precision
    for view in state.tables.materialized_views():
        source = state.tables.source_of(view)
        if view.rollup and source and any(item.id in database_ids for item in source_databases(state, source)):
            cutoffs = SourceTtls.of(state, source).cutoffs(now_ms, precision)
            if not view.rollup.expired.covers(cutoffs):
                yield RecordExpiry(view.database, view.id, tuple(cutoffs.by_path.items()))
