"""Serves the fetchMetadata call of 0.12 clients."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from iotdb_cluster.coordinator.read.statement_reads import ReadServices, StatementReads
from iotdb_cluster.query.metadata.schema_reads import FindSeries
from iotdb_cluster.query.requests import MatchSeries
from iotdb_cluster.rpc.handler import MetadataKind
from iotdb_cluster.schema import PathPattern, Series, SeriesFilter, path_does_not_exist, split_path


class MetadataFetcher:
    """Describes the series whose schema a user may read."""

    def __init__(self, services: ReadServices) -> None:
        self._services = services

    async def fetch(self, user: str, kind: MetadataKind, pattern: str) -> str | Sequence[str]:
        """Return, depending on `kind`, the schema tree as JSON, the matching paths, or the first match's type."""
        node = self._services.node
        reads = StatementReads(self._services, node.deadline(node.settings.read_timeout_ms), node.world.clock.wall_ms())
        await reads.begin()
        visible = SeriesFilter(readable=reads.auth.readable(user, schema=True))
        if kind == "METADATA_IN_JSON":
            results = await reads.routing.read_schemas(FindSeries(("root",), exact=False))
            all_series = sorted(
                (series for _, (matches,) in results for series in matches), key=lambda series: series.path
            )
            all_series = [series for series in all_series if visible.is_readable(split_path(series.path))]
            return "===  Timeseries Tree  ===\n\n" + json.dumps(self._tree(all_series), indent=2)
        PathPattern.parse(pattern)
        (matches,) = await reads.execute(MatchSeries((pattern,)))
        matches = [series for series in matches if visible.is_readable(split_path(series.path))]
        if kind == "ALL_COLUMNS":
            return [series.path for series in matches]
        if not matches:
            raise path_does_not_exist(pattern)
        return str(matches[0].type.name)

    def _tree(self, all_series: Sequence[Series]) -> dict[str, Any]:
        """Build nested dicts by path node, with series as leaves. A series that has children is left out."""
        state = self._services.node.meta.state
        paths = [split_path(series.path) for series in all_series]
        parents = {nodes[:length] for nodes in paths for length in range(1, len(nodes))}
        root: dict[str, Any] = {}
        for series, nodes in zip(all_series, paths, strict=True):
            if nodes in parents:
                continue
            parent = root
            for node in nodes[:-1]:
                parent = parent.setdefault(node, {})
            database = state.database_of(series.path)
            parent[nodes[-1]] = {
                "DataType": series.type.name,
                "Encoding": series.encoding.name,
                "Compressor": series.compressor.name,
                "args": "{" + ", ".join(f"{key}={value}" for key, value in series.shown_properties) + "}",
                "StorageGroup": "root" if database is None else database.path,
            }
        return root or {"root": {}}
