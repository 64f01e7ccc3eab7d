"""Checks line protocol without storing it, for requests that must not be written in part."""

from __future__ import annotations

from functools import partial
from itertools import chain

import numpy as np
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CreationDenied
from iotdb_cluster.coordinator.lines.catalog import LineCatalog
from iotdb_cluster.coordinator.lines.writer import parse_segment
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import LineSource
from iotdb_cluster.tables.column_quota import added_by
from iotdb_cluster.tables.errors import RejectedLines
from iotdb_cluster.tables.line_protocol.counters import reason_of
from iotdb_cluster.tables.line_protocol.escapes import with_legacy_escapes
from iotdb_cluster.tables.line_protocol.fitting import fit
from iotdb_cluster.tables.line_protocol.forbidden import reject_forbidden
from iotdb_cluster.tables.line_protocol.lines import Lines, Rejections
from iotdb_cluster.tables.line_protocol.targets import LineTarget


class LineCheck:
    """Compares the lines of one request with the catalog and with each other, but not with stored rows."""

    def __init__(self, node: NodeContext, catalog: LineCatalog, bucket: str) -> None:
        self._node, self._catalog = node, catalog
        self._database, _, self._policy = bucket.partition("/")
        self._targets: dict[str, LineTarget] = {}  # by measurement, with the columns that earlier lines would add
        self._rejections = Rejections()

    async def run(self, user: str, body: bytes, unit_ns: int) -> None:
        """Raise RejectedLines for the first line that a write would reject."""
        node, offset, line = self._node, 0, 1
        await node.meta.barrier(node.write_deadline())
        now_ns = node.world.clock.wall_ns()
        while offset < len(body) and not self._rejections:
            parse = partial(self._parse, body, unit_ns, now_ns, offset, line)
            parsed, offset, line = await node.world.workers.run(parse, pool=Pool.SHORT)
            for lines in chain.from_iterable(parsed):
                await self._check(lines)
        if not self._rejections:
            return
        error, numbers = (await node.world.workers.run(self._rejections.groups, pool=Pool.SHORT))[0]
        example = f"user {user}, database {self._database}, with its whole request: {error.message}"
        node.line_counters.add(reason_of(error), len(numbers), example, node.world.clock.monotonic_ms())
        raise RejectedLines(error, error.message, [(int(numbers[0]), error.message)])

    def _parse(
        self, body: bytes, unit_ns: int, now_ns: int, offset: int, line: int
    ) -> tuple[list[list[Lines]], int, int]:
        from iotdb_cluster.tables.line_protocol.parser import LineTimeRules  # slow to import

        settings = self._node.settings
        clock = LineTimeRules(unit_ns, settings.timestamp_precision, now_ns, settings.influx_exact_timestamps)
        return parse_segment(self._rejections, clock, body, offset, line)

    async def _check(self, lines: Lines) -> None:
        source = LineSource(self._database, self._policy, lines.measurement)
        try:
            target = self._targets.get(lines.measurement) or self._catalog.find(self._database.lower(), source)[0]
        except CallerError as error:
            if not (isinstance(error, CreationDenied) or outcome_of(error).is_final):
                raise
            lines.reject(np.flatnonzero(lines.accepted), error, self._rejections)
            await next_turn()  # a request can name thousands of forbidden tables
            return
        run, cannot_add = self._node.world.workers.run, self._catalog.creation_error(target)
        extended = await run(self._extend, target, lines, cannot_add, pool=Pool.SHORT)
        if await self._catalog.widen(target, extended.columns.values(), is_trial=True):
            target = structs.replace(target, unwidened=self._catalog.find(self._database.lower(), source)[0].unwidened)
            extended = await run(self._extend, target, lines, cannot_add, pool=Pool.SHORT)
        self._targets[lines.measurement] = structs.replace(extended, may_widen=cannot_add is None)

    def _extend(self, target: LineTarget, lines: Lines, cannot_add: CallerError | None) -> LineTarget:
        """Reject the lines that do not fit the target, and return it with the columns that the other lines add."""
        if lines.has_backslashes and not target.keeps_backslashes:
            lines, _ = with_legacy_escapes(lines)
        reject_forbidden(lines, target, self._rejections)
        fitted = fit(lines, target, self._rejections, cannot_add)
        columns = dict(target.columns)
        for column in fitted.declared:
            columns[column.name] = column if column.name in columns else added_by(target.sender.limited_account, column)
        return structs.replace(target, columns=columns)
