"""A memory budget for HTTP request bodies and responses, which reclaims memory from stalled clients.

The bodies of requests are also decompressed here.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from aiohttp import web

from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import MIB, WEB_BODY_BYTES_MAX, WEB_BODY_MS_MAX, WEB_SMALL_BODY_BYTES
from iotdb_cluster.rpc.decompression import RAW_DEFLATE, ZLIB, inflate, unzstd
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES, SMALL_REQUEST_BYTES, LimitLog
from iotdb_cluster.runtime.offload import DEFAULT_EXECUTOR, run_by_cost
from iotdb_cluster.server.http.rest.bodies import HttpError

STALL_S = 2.0  # while others wait for memory, an upload must advance by PROGRESS_BYTES in this time
RECHECK_S = 0.25  # other accounts free memory without notice
_KEY = "client_buffer_memory_mb"


def _deflate(data: bytes, limit: int) -> bytes:
    """Decompress a `deflate` body, with or without the zlib header that HTTP prescribes and some clients omit."""
    return inflate(data, limit, ZLIB if data[0] & 0x0F == 8 else RAW_DEFLATE)


_DECOMPRESSORS: dict[str, Callable[[bytes, int], bytes]] = {
    "gzip": inflate,
    "x-gzip": inflate,
    "deflate": _deflate,
    "zstd": unzstd,
}


def content_encoding(request: web.Request) -> str:
    """Return the encoding of the body. Raises HttpError if it is not supported."""
    encoding = request.headers.get("Content-Encoding", "").strip().lower()
    if encoding and encoding not in ("identity", *_DECOMPRESSORS):
        text = f"the Content-Encoding {encoding[:40]!r} is not supported: use gzip, deflate or zstd"
        raise HttpError(415, Status.ILLEGAL_PARAMETER, text)
    return encoding


def take_small_body(request: web.Request) -> bytes | None:
    """Return a small body that has arrived completely, which needs neither a budget nor a timeout. Else return None."""
    content = request.content
    if content.is_eof() and content.total_bytes <= SMALL_REQUEST_BYTES and not content.exception():
        return content.read_nowait()
    return None


async def decompress(data: bytes, encoding: str, limit: int) -> bytes:
    """Return the decompressed body, cut off after `limit` + 1 bytes."""
    if encoding not in _DECOMPRESSORS or not data:
        return data
    try:
        cost = max(len(data), limit) / SMALL_REQUEST_BYTES
        return await run_by_cost(DEFAULT_EXECUTOR, cost, _DECOMPRESSORS[encoding], data, limit)
    except ValueError as error:
        text = f"the body is not valid {encoding} ({error}): check the header Content-Encoding"
        raise HttpError(400, Status.ILLEGAL_PARAMETER, text) from None


@dataclass(frozen=True, slots=True)
class UploadRules:
    """The limits of a route's bodies. One that `may_be_slow` is cut off only when no more bytes arrive.

    One that `may_be_refused` has senders that repeat it after the status 503, so it need not wait in a long queue.
    """

    bytes_max: int = WEB_BODY_BYTES_MAX
    may_be_slow: bool = False
    may_be_refused: bool = False


DEFAULT_UPLOAD = UploadRules()


def too_large(bytes_max: int = WEB_BODY_BYTES_MAX) -> HttpError:
    text = f"the body exceeds {bytes_max // MIB} MiB: send fewer rows per request"
    return HttpError(413, Status.ILLEGAL_PARAMETER, text)


@dataclass(eq=False, slots=True)
class Transfer:
    """The memory reserved for one request body or response."""

    client: str
    reserved_bytes: int = 0


class TransferBudget:
    """Memory for bodies in transit. Those up to `PROGRESS_BYTES` are bounded by the connection limit instead.

    Large bodies leave a quarter of the budget to small ones, and one client's take at most half. One transfer of each
    kind may exceed the budget, because partial uploads could otherwise wait for each other forever.
    """

    def __init__(self, account: BudgetAccount, log: LimitLog) -> None:
        self._account = account
        self._log = log
        self.used_bytes = 0
        account.measure = lambda: self.used_bytes
        self._by_client = Counter[str]()
        self._overdrafts: dict[bool, Transfer] = {}  # by whether the body is large
        self._released = asyncio.Event()
        self._waiting = 0
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def transfer(self, client: str) -> Iterator[Transfer]:
        """Yield a transfer whose memory is released at the end of the block."""
        transfer = Transfer(client)
        try:
            yield transfer
        finally:
            self.release(transfer)

    def release(self, transfer: Transfer) -> None:
        self._shrink(transfer, 0)

    def _shrink(self, transfer: Transfer, size: int) -> None:
        if size < transfer.reserved_bytes:
            self._resize(transfer, size)
            if not size:
                self._end_overdraft(transfer, is_large=False)
                self._end_overdraft(transfer, is_large=True)
            self._wake()

    async def reserve(self, transfer: Transfer, size: int) -> None:
        """Wait until the transfer may hold `size` bytes in total."""
        size = size if size > PROGRESS_BYTES else 0
        if size <= transfer.reserved_bytes:
            self._shrink(transfer, size)
            return
        is_large = size > WEB_SMALL_BODY_BYTES
        while self._overdrafts.get(is_large) is not transfer and not self.fits(transfer, size):
            if self._overdrafts.setdefault(is_large, transfer) is transfer:
                break
            self._log.reached(_KEY, "transfers wait for memory", transfer.client)
            self._waiting += 1
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._recheck)
            try:
                await self._released.wait()
            finally:
                self._waiting -= 1
        self._resize(transfer, size)
        if is_large:
            self._end_overdraft(transfer, is_large=False)

    def fits(self, transfer: Transfer, size: int) -> bool:
        """Return whether the transfer can hold `size` bytes in total within the budget."""
        if size <= PROGRESS_BYTES:
            return True
        more = size - transfer.reserved_bytes
        if size <= WEB_SMALL_BODY_BYTES:
            return self._account.fits(self.used_bytes + more)
        return self._account.fits(max((self.used_bytes + more) * 4 // 3, (self._by_client[transfer.client] + more) * 2))

    def _resize(self, transfer: Transfer, size: int) -> None:
        self.used_bytes += size - transfer.reserved_bytes
        self._by_client[transfer.client] += size - transfer.reserved_bytes
        transfer.reserved_bytes = size
        if not self._by_client[transfer.client]:
            del self._by_client[transfer.client]

    def _end_overdraft(self, transfer: Transfer, *, is_large: bool) -> None:
        if self._overdrafts.get(is_large) is transfer:
            del self._overdrafts[is_large]
            self._wake()

    def _recheck(self) -> None:
        self._timer = None
        self._wake()

    def _wake(self) -> None:
        self._released.set()
        self._released.clear()

    def must_yield(self, stalled: Transfer, holds_scarce_disk: bool = False) -> bool:
        """Return whether a stalled transfer must end to free memory or disk for other requests; log it if so."""
        holds_scarce_memory = stalled.reserved_bytes and (self._waiting or self._account.is_crowding)
        if not (holds_scarce_disk or holds_scarce_memory):
            return False
        self._log.reached(_KEY, "ending stalled transfers", stalled.client)
        return True

    async def receive(self, request: web.Request, transfer: Transfer, rules: UploadRules = DEFAULT_UPLOAD) -> bytes:
        """Read a request's body within the budget, without decompressing it. Raises HttpError."""
        if (body := take_small_body(request)) is not None:
            return body
        if (request.content_length or 0) > rules.bytes_max:
            raise too_large(rules.bytes_max)
        loop = asyncio.get_running_loop()
        parts: list[bytes] = []
        size, remaining_s = 0, WEB_BODY_MS_MAX / 1000  # waiting for memory does not count
        while not request.content.at_eof():
            goal = size + (1 if rules.may_be_slow else PROGRESS_BYTES)
            began_s = loop.time()
            try:
                async with asyncio.timeout(min(STALL_S, remaining_s)):
                    while size < goal and (part := await request.content.readany()):
                        parts.append(part)
                        size += len(part)
            except TimeoutError:
                if remaining_s <= STALL_S:
                    text = f"the body did not arrive within {WEB_BODY_MS_MAX / 1000:.0f} s"
                    raise HttpError(408, Status.TIME_OUT, text) from None
                if self.must_yield(transfer):
                    text = "the upload stalled while other requests needed its memory: send it again"
                    raise HttpError(408, Status.TIME_OUT, text) from None
            except web.RequestPayloadError:
                text = "the body is not valid HTTP: check its chunked encoding"
                raise HttpError(400, Status.ILLEGAL_PARAMETER, text) from None
            if size > rules.bytes_max:
                raise too_large(rules.bytes_max)
            remaining_s -= loop.time() - began_s
            if rules.may_be_slow and size >= goal:
                remaining_s = WEB_BODY_MS_MAX / 1000
            await self.reserve(transfer, size)
        return b"".join(parts)
