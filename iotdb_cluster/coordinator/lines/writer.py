"""Writes Influx line protocol to tables."""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.lines.catalog import LineCatalog
from iotdb_cluster.coordinator.lines.probe import require_writable_table
from iotdb_cluster.coordinator.lines.request import LineRequest
from iotdb_cluster.coordinator.lines.widening import FieldWidener
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.offload import fits_inline
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import PartialWrite, RejectedLines
from iotdb_cluster.tables.line_protocol.collisions import reject_collisions
from iotdb_cluster.tables.line_protocol.counters import reason_of
from iotdb_cluster.tables.line_protocol.lines import Lines, Rejections

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.lines.known_lines import KnownLines
    from iotdb_cluster.tables.line_protocol.parser import LineTimeRules


INLINE_BODY_BYTES_MAX = 16 * KIB  # longer bodies are parsed on a worker thread
SEGMENT_BYTES = 4 * MIB  # this much of a body is parsed and written at a time, to bound memory
_KNOWN_LINES = "iotdb_cluster.coordinator.lines.known_lines"


class LineWriter:
    """Writes line protocol segment by segment: by the fast path of `known_lines` if possible, else by the parser."""

    def __init__(
        self,
        node: NodeContext,
        privileges: PrivilegeChecker,
        writer: TableWriter,
        writes: WriteService,
        widener: FieldWidener,
    ) -> None:
        self.widener = widener
        self._node, self._privileges, self._writer, self._writes = node, privileges, writer, writes
        self._fast_path: KnownLines | None = None
        self._parsing = asyncio.Lock()  # parallel parses contend for the GIL, which costs a quarter more CPU

    async def write(self, session: Session, bucket: str, body: bytes, unit_ns: int) -> None:
        """Write a line protocol body whose timestamps are in units of `unit_ns`; see `ClientHandler.insert_lines`."""
        request = await self.attempt(session, bucket, body, unit_ns)
        if request.rejections:
            raise await report_rejections(request)
        if not request.has_stored:
            await require_writable_table(self._node, session, bucket)

    async def begin(self, session: Session, bucket: str, body_bytes: int, unit_ns: int) -> LineRequest:
        """Return a request that has not written anything yet."""
        await self._writer.widenings.catch_up()
        catalog = LineCatalog(self._node, self._privileges, self.widener, session)
        return LineRequest(self._node, catalog, self._writer, session, bucket, unit_ns, partial(self._run, body_bytes))

    async def attempt(self, session: Session, bucket: str, body: bytes, unit_ns: int) -> LineRequest:
        """Write a body, and return its request with the rejected lines. Raises CallerError if it must be repeated."""
        node = self._node
        if self._fast_path is None:
            module = await node.world.workers.run(importlib.import_module, _KNOWN_LINES, pool=Pool.SHORT)
            self._fast_path = self._fast_path or module.KnownLines(node, self._writes)
        request = await self.begin(session, bucket, len(body), unit_ns)
        offset, line = 0, 1
        while offset < len(body):
            offset, line = await self._write_segment(self._fast_path, request, body, offset, line)
            if request.unconfirmed is not None:
                raise request.unconfirmed
        if request.may_lack_times and node.world.clock.wall_ns() // 1_000_000 == request.now_ns // 1_000_000:
            await asyncio.sleep(0.001)  # the sender's next lines without timestamps must get a later time
        return request

    def clock(self, request: LineRequest) -> LineTimeRules:
        """Return the rules by which `attempt` has read the times of a request."""
        if self._fast_path is None:
            raise InvariantViolation("no line has been read yet")
        return self._fast_path.clock(request)

    async def _run[T](self, body_bytes: int, step: Callable[..., T], /, *arguments: object) -> T:
        if fits_inline(body_bytes / INLINE_BODY_BYTES_MAX):
            return step(*arguments)
        if body_bytes > SEGMENT_BYTES:
            return await self._node.world.workers.run(step, *arguments, pool=Pool.LONG)
        async with self._parsing:
            return await self._node.world.workers.run(step, *arguments, pool=Pool.SHORT)

    async def _write_segment(
        self, fast_path: KnownLines, request: LineRequest, body: bytes, offset: int, line: int
    ) -> tuple[int, int]:
        """Write the lines from `offset`. Return the offset and line number of the next segment."""
        end = (
            len(body) if len(body) - offset <= SEGMENT_BYTES else body.rfind(b"\n", offset, offset + SEGMENT_BYTES) + 1
        )
        rest = await fast_path.write(request, body[offset:end], line) if end else None
        if rest is None:
            by_table, end, line = await request.parse(
                parse_segment, request.rejections, fast_path.clock(request), body, offset, line
            )
            await request.write(by_table)
            return end, line
        if rest:
            await request.write(
                (await request.parse(parse_segment, request.rejections, fast_path.clock(request), rest, 0, line))[0]
            )
        return end, line + (await request.parse(body.count, b"\n", offset, end) if end < len(body) else 0)


def parse_segment(
    rejections: Rejections, clock: LineTimeRules, body: bytes, offset: int, line: int
) -> tuple[list[list[Lines]], int, int]:
    """Parse one segment. Return the lines of each table, and the offset and line number of the next segment."""
    from iotdb_cluster.tables.line_protocol.parser import parse_chunk

    end = min(offset + SEGMENT_BYTES, len(body))
    parsed: list[Lines] = []
    while offset < end:
        interruption_point()
        chunk, offset, line_count = parse_chunk(body, offset, clock, rejections, line)
        parsed += chunk
        line += line_count
    if any(lines.remainders.any() for lines in parsed):
        reject_collisions(parsed, rejections)
    by_table: dict[str, list[Lines]] = {}
    for lines in sorted(parsed, key=lambda lines: lines.numbers[0]):
        by_table.setdefault(lines.table, []).append(lines)
    return list(by_table.values()), offset, line


async def report_rejections(request: LineRequest) -> CallerError:
    """Count the rejected lines of a request, and return one error for all of them."""
    error, reasons = await request.parse(_summarize, request)
    for reason, (count, message) in reasons.items():
        request.count(reason, count, message)
    return error


def _summarize(request: LineRequest) -> tuple[CallerError, dict[str, tuple[int, str]]]:
    """Return one error for all rejected lines, and for each reason their number and first message."""
    groups = request.rejections.groups()
    reasons: dict[str, tuple[int, str]] = {}
    for error, numbers in groups:
        count, message = reasons.get(reason := reason_of(error), (0, error.message))
        reasons[reason] = count + len(numbers), message
    ranks = {Status.NO_PERMISSION: 2, Status.SQL_PARSE_ERROR: 1}
    error = max((error for error, _ in groups), key=lambda error: ranks.get(error.code, 0))
    kind = PartialWrite if request.has_stored else RejectedLines
    return kind(error, request.rejections.summary(), request.rejections.first_lines()), reasons
