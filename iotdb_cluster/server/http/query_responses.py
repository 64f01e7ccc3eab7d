"""Turns the batches of a query into an HTTP response, in memory that does not grow with the result.

A response is normally spooled until its query has ended. A failure then has an ordinary error response, and a slow
client holds no query. A large response by row is streamed instead: its query advances as the client reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Any, NamedTuple

from aiohttp import web

from iotdb_cluster.common.columns import RowBatch, concat_rows
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, WEB_SMALL_BODY_BYTES, WEB_UNSTREAMED_BYTES_MAX
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES
from iotdb_cluster.runtime.offload import DEFAULT_EXECUTOR, ExecutorOffloader, Offloader, run_by_cost
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.server.http.downloads import JSON_HEADERS, Download
from iotdb_cluster.server.http.rest.calls import failure
from iotdb_cluster.server.http.rest.queries import Consumer, ResultTail
from iotdb_cluster.server.http.rest.responses import JsonEncoder, JsonRowEncoder, Outline
from iotdb_cluster.server.http.spool import Spool, SpoolBlock, pieces_of
from iotdb_cluster.server.http.spool_files import SpoolSpace
from iotdb_cluster.server.http.transfers import Transfer, TransferBudget

INLINE_BYTES_MAX, INLINE_COLUMNS_MAX = 32 * KIB, 32  # larger batches are encoded on a worker thread
CATCH_UP_FACTOR = 2  # a stream sends this many bytes for each that it adds, until its spool is empty


@dataclass(frozen=True, slots=True)
class ResponseResources:
    """The memory, disk space and encoder thread that the responses of a port share."""

    memory: TransferBudget
    disk: SpoolSpace
    large_json: Executor

    def json_workers(self, size: int) -> Offloader:
        """Return the threads that convert JSON of this many bytes. Large conversions share one, to limit memory."""
        return ExecutorOffloader(self.large_json) if size > WEB_SMALL_BODY_BYTES else DEFAULT_EXECUTOR


class QueryResponse:
    """The response to one query. `release_permit` is called before it starts to wait for the client."""

    def __init__(
        self,
        request: web.Request,
        transfer: Transfer,
        resources: ResponseResources,
        make_encoder: Callable[[ResultHeader], JsonEncoder],
        release_permit: Callable[[], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._resources, self._make_encoder, self._release_permit = resources, make_encoder, release_permit
        spool = self._spool = Spool(resources.memory, transfer, resources.disk)
        self._download = Download(request, lambda: resources.memory.must_yield(transfer, spool.holds_scarce_space))
        self._encoder: JsonEncoder | None = None
        self._stream: JsonRowEncoder | None = None  # the encoder, once the response is streamed
        self._value_bytes = self._due_bytes = 0
        self._consumer: asyncio.Task[Any] | None = None
        self._is_closed = False

    async def respond(self, run: Callable[[Consumer], Awaitable[ResultTail]]) -> web.StreamResponse:
        """Run the query and send its result. Raises CallerError only if nothing has been sent."""
        try:
            try:
                outline = await self._add_last(await run(self._consume_from_node))
            finally:
                self._is_closed = True
                if self._consumer is not None:
                    await cancel_and_wait(self._consumer)
            return await self._finish(outline)
        except CallerError as error:
            if not self._download.has_started:
                raise
            # The array of rows stays open, so the body is invalid even if a proxy hides that it was cut off.
            return await self._download.fail(b"\n%b\n" % failure(error))
        finally:
            self._download.close()
            self._spool.close_file()

    async def _consume_from_node(self, header: ResultHeader, batches: list[RowBatch]) -> bool:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._consume(header, batches), self._loop))

    async def _consume(self, header: ResultHeader, batches: list[RowBatch]) -> bool:
        """Spool batches, send some if the response is streaming, and return whether it is."""
        if self._is_closed:  # the cancellation has not reached the node's loop yet
            raise asyncio.CancelledError
        self._consumer = asyncio.current_task()
        try:
            size = await self._add(header, batches)
            if self._stream is not None:
                # Sending the whole spool at once would leave the query idle, and idle queries can be closed.
                self._due_bytes += CATCH_UP_FACTOR * size
                while self._spool.blocks and self._due_bytes > 0:
                    self._due_bytes -= await self._send_block(self._stream)
            elif isinstance(self._encoder, JsonRowEncoder) and self._value_bytes > WEB_UNSTREAMED_BYTES_MAX:
                self._stream = self._encoder
            return self._stream is not None
        finally:
            self._consumer = None

    def _encoder_for(self, header: ResultHeader) -> JsonEncoder:
        self._encoder = self._encoder or self._make_encoder(header)
        return self._encoder

    async def _add(self, header: ResultHeader, batches: list[RowBatch]) -> int:
        """Encode batches into the spool, and return the size of their JSON."""
        if not any(map(len, batches)):
            return 0

        def encode() -> SpoolBlock:
            return SpoolBlock.of(self._encoder_for(header).encode(concat_rows(batches)))

        size = sum([batch.nbytes for batch in batches])
        cost = max(size / INLINE_BYTES_MAX, len(header.columns) / INLINE_COLUMNS_MAX)
        block = await run_by_cost(self._resources.json_workers(size), cost, encode)
        self._value_bytes += size
        await self._spool.append(block)
        return block.size

    async def _add_last(self, last: ResultTail) -> _SizedOutline:
        await self._add(last.header, last.batches)
        cost = len(last.header.columns) * max(len(self._spool.blocks), 1) / INLINE_COLUMNS_MAX
        return await run_by_cost(DEFAULT_EXECUTOR, cost, self._outline, last)

    def _outline(self, last: ResultTail) -> _SizedOutline:
        items = self._encoder_for(last.header).outline(last.truncated)
        literal_bytes = section_bytes = 0
        for item in items:
            if isinstance(item, bytes):
                literal_bytes += len(item)
            else:
                for block in self._spool.blocks:
                    section_bytes += block.offsets[item + 1] - block.offsets[item]
        return _SizedOutline(items, literal_bytes, literal_bytes + section_bytes)

    async def _send_block(self, encoder: JsonRowEncoder) -> int:
        if not self._download.has_started:
            self._release_permit()
            await self._download.start(None)
            await self._download.write(encoder.opening)
        block = self._spool.blocks[0]
        async for chunk in self._spool.chunks([0], [block]):
            await self._download.write(chunk)
        await self._spool.drop_first()
        return block.size

    async def _finish(self, outline: _SizedOutline) -> web.StreamResponse:
        items, blocks = outline.items, self._spool.blocks
        if self._download.has_started:
            items = [0, JsonRowEncoder.closing]
        elif outline.total_bytes <= PROGRESS_BYTES and not any(block.file for block in blocks):
            return web.Response(body=b"".join(pieces_of(items, blocks)), headers=JSON_HEADERS)
        else:
            if outline.literal_bytes > PROGRESS_BYTES:
                await self._spool.charge(outline.literal_bytes)
            self._release_permit()
            await self._download.start(outline.total_bytes)
        async for chunk in self._spool.chunks(items, blocks):
            await self._download.write(chunk)
        return await self._download.finish()


class _SizedOutline(NamedTuple):
    items: Outline
    literal_bytes: int
    total_bytes: int
