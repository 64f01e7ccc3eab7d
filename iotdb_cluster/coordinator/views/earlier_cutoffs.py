"""Finds which windows of a materialized view were frozen when a statement ran that can still be undone."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.cluster.maintenance import SourceTtls, erased_cutoffs, source_databases
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.meta.freezing_history import Moment
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.tables.catalog import Table


class ViewCutoffs(NamedTuple):
    """The times before which windows of a view start that are frozen by its `stored` cutoffs, or by `all` reasons."""

    stored: Cutoffs
    all: Cutoffs


def present_moment(node: NodeContext) -> Moment:
    return Moment(node.meta.state.applied, node.clock.wall_ms())


def cutoffs_at(node: NodeContext, view: Table, sources: Sequence[Table], moment: Moment) -> ViewCutoffs:
    """Return the cutoffs that a view had at a moment or at its later creation, as far as no rows were erased since.

    `sources` are all those of its definition, in order.
    """
    state, history = node.meta.state, node.meta.state.grace.history
    index, time_ms = max(moment, history.created.get(view.id, moment))

    def policy(database: DatabaseRecord) -> TtlPolicy:
        return history.ttls_since(index, database.id, state.ttl_policy(database))

    current = view.derivation.expired if view.derivation else Cutoffs.uniform(INT64_MIN)
    erased = hidden = Cutoffs.uniform(INT64_MIN)
    for link, source in zip(view.derivation.sources if view.derivation else (), sources, strict=False):
        erased |= link.view_cutoffs(erased_cutoffs(node, source))
        ttls = SourceTtls.of_policies(source, list(map(policy, source_databases(state, source))))
        hidden |= link.view_cutoffs(ttls.cutoffs(time_ms, node.settings.timestamp_precision))
        if source.view is not None:
            hidden |= Cutoffs.uniform(node.valid_from(time_ms, source.ttl_ms))
    stored = current & (history.cutoffs_since(index, view.id, current) | erased)
    storage = state.table_storage(view.storage_path)
    own = Cutoffs.uniform(node.valid_from(time_ms, view.ttl_ms if storage is None else policy(storage).ttl_ms))
    lookback = view.derivation.lookback if view.derivation else 0
    return ViewCutoffs(stored.shifted(lookback), (stored | hidden).shifted(lookback) | own)
