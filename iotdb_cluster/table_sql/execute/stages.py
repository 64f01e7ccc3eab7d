"""Runs the stages of a query on one batch of devices after another, as inputs of the main query."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array, offsets_of
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import scale_to_budget
from iotdb_cluster.table_sql.execute.device_batches import batch_devices
from iotdb_cluster.table_sql.execute.engine import EngineConnection, EngineInput
from iotdb_cluster.table_sql.execute.footprint import Footprint
from iotdb_cluster.table_sql.execute.inputs import ClusterRead, DeviceParts, OpenInput, Read
from iotdb_cluster.table_sql.generate.queries import StagedSql, StageSql
from iotdb_cluster.table_sql.plan.query import Division
from iotdb_cluster.table_sql.plan.scans import AllRows, ScanPlan
from iotdb_cluster.tables.scans.interface import label_groups

BATCH_BYTES = tunable(24 * MIB, tests=(4_000,))  # smaller batches sort faster, but decode more pages twice
SORT_COPIES = 6  # of a batch in DuckDB's memory
LIST_COPIES = 3  # likewise, if its groups are collected in lists

_STRING_TYPES = {pa.large_string(): ClientType.STRING, pa.large_binary(): ClientType.BLOB}


@dataclass(frozen=True, slots=True)
class StageRunner:
    """Runs the stages of one query over its open inputs."""

    inputs: Mapping[str, OpenInput]
    connection: EngineConnection
    footprint: Footprint
    read: Read

    def prepare(self, staged: StagedSql, sources: Mapping[str, EngineInput]) -> tuple[str, dict[str, EngineInput]]:
        """Return the main query and its inputs. A stage is divided if that covers all its large scans."""
        sources = dict(sources)
        whole = []
        for stage, sql in staged.stages.items():
            large = {name for name in stage.inputs if not self.inputs[name].is_complete}
            division = next((each for each in stage.divisions if each.keys() == large), {})
            parts = {name: each for name in division if (each := self.inputs[name].parts) is not None}
            own = {name: sources[name] for name in sorted(stage.inputs)}
            is_divided = len(parts) == len(large) > 0
            if is_divided and (schema := self._result_schema(sql, own)) is not None:
                for name in parts:
                    self.inputs[name].restart()
                    del sources[name]
                sources[stage.name] = EngineInput(schema, partial(self._rows, sql, division, parts, own, schema), True)
            else:
                whole.append(stage)
        return staged.with_stages(whole), sources

    def _result_schema(self, sql: StageSql, sources: Mapping[str, EngineInput]) -> pa.Schema | None:
        with self.connection.nested() as nested:
            return nested.exact_schema(sql.general, {name: source.schema for name, source in sources.items()})

    def _rows(
        self,
        sql: StageSql,
        division: Division,
        parts: Mapping[str, DeviceParts],
        sources: Mapping[str, EngineInput],
        schema: pa.Schema,
    ) -> Iterator[pa.RecordBatch]:
        """Yield the result of a stage, from one run for each batch of keys."""
        starts = offsets_of(np.array([len(each.devices) for each in parts.values()]))
        labels = ([each.devices.labels[label] for label in division[name]] for name, each in parts.items())
        keys = label_groups(map(pa.concat_arrays, zip(*labels, strict=True)), int(starts[-1]))
        sizes = [
            _row_bytes(each.plan, self.inputs[name]) * self.read(ClusterRead(each.rows()))
            for name, each in parts.items()
        ]
        bytes_max = min(scale_to_budget(BATCH_BYTES), self.connection.memory_bytes // SORT_COPIES)
        types = [_STRING_TYPES.get(kind, ClientType.INT64) for kind in schema.types]
        for batch in batch_devices(keys, np.concatenate(sizes), bytes_max):
            divided = {}
            positions = np.split(batch.positions, batch.positions.searchsorted(starts[1:-1]))
            for name, own, start in zip(parts, positions, starts, strict=False):
                rows = partial(self._part_rows, name, parts[name], own - start, batch.size <= bytes_max)
                divided[name] = replace(sources[name], batches=rows)
                self.inputs[name].device_batches += 1
            fits = LIST_COPIES * batch.size <= self.connection.memory_bytes
            with self.connection.nested() as nested:
                inputs = {**sources, **self.footprint.track_inputs(divided)}
                nested.start(sql.in_memory if fits else sql.general, inputs, self.footprint.profile(types))
                yield from (result.rename_columns(schema.names) for result in iter(nested.next, None))

    def _part_rows(self, name: str, parts: DeviceParts, positions: Int64Array, fits: bool) -> Iterator[pa.RecordBatch]:
        opened = self.inputs[name]
        return opened.batches_of(parts.open(positions, fits), self.read) if len(positions) else iter(())


def _row_bytes(plan: ScanPlan, opened: OpenInput) -> int:
    """Estimate the size of a row. Unordered rows are only grouped, so their labels are not kept."""
    if isinstance(plan.form, AllRows) and plan.form.is_unordered:
        return 4 + 8 * sum(not plan.is_label(name) for name in plan.columns)
    return 8 * len(opened.schema)
