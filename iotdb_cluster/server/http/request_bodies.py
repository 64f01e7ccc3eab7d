"""Reads the bodies of web requests within limits of time and memory, and decompresses them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from aiohttp import web

from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import MIB, WEB_BODY_BYTES_MAX, WEB_LARGE_BODIES_MAX, WEB_SMALL_BODY_BYTES
from iotdb_cluster.rpc.decompression import RAW_DEFLATE, ZLIB, inflate, unzstd
from iotdb_cluster.server.http.rest import Refused


def _deflate(data: bytes, limit: int) -> bytes:
    """Some clients omit the zlib header that HTTP prescribes."""
    return inflate(data, limit, ZLIB if data[0] & 0x0F == 8 else RAW_DEFLATE)


_DECOMPRESSORS: dict[str, Callable[[bytes, int], bytes]] = {
    "gzip": inflate,
    "x-gzip": inflate,
    "deflate": _deflate,
    "zstd": unzstd,
}


class BodyReader:
    """Only a few large bodies are in memory at a time. Small ones never wait for them."""

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_s = timeout_ms / 1000
        self._large = asyncio.Semaphore(WEB_LARGE_BODIES_MAX)

    @asynccontextmanager
    async def body_of(self, request: web.Request) -> AsyncIterator[bytes]:
        """Give the decompressed body, whose memory counts until the end of the block. Raises Refused."""
        encoding = request.headers.get("Content-Encoding", "").strip().lower()
        if encoding not in ("", "identity", *_DECOMPRESSORS):
            text = f"the Content-Encoding {encoding[:40]!r} is not supported: use gzip, deflate or zstd"
            raise Refused(415, Status.ILLEGAL_PARAMETER, text)
        if (request.content_length or 0) > WEB_BODY_BYTES_MAX:
            raise _too_large()
        async with AsyncExitStack() as held:
            data = await self._received(request, WEB_SMALL_BODY_BYTES)
            body = data if len(data) > WEB_SMALL_BODY_BYTES else await _plain(data, encoding, WEB_SMALL_BODY_BYTES)
            if len(body) > WEB_SMALL_BODY_BYTES:
                await held.enter_async_context(self._large)
                data += await self._received(request, WEB_BODY_BYTES_MAX - len(data))
                body = data if len(data) > WEB_BODY_BYTES_MAX else await _plain(data, encoding, WEB_BODY_BYTES_MAX)
            if len(body) > WEB_BODY_BYTES_MAX:
                raise _too_large()
            del data
            yield body

    async def _received(self, request: web.Request, limit: int) -> bytes:
        """Read to the end of the body, or until more than `limit` bytes have arrived."""
        parts, size = [], 0
        try:
            async with asyncio.timeout(self._timeout_s):
                while size <= limit and (part := await request.content.readany()):
                    parts.append(part)
                    size += len(part)
        except TimeoutError:
            raise Refused(408, Status.TIME_OUT, f"the body did not arrive within {self._timeout_s:.0f} s") from None
        except web.RequestPayloadError:
            raise Refused(
                400, Status.ILLEGAL_PARAMETER, "the body is not valid HTTP: check its chunked encoding"
            ) from None
        return b"".join(parts)


async def _plain(data: bytes, encoding: str, limit: int) -> bytes:
    """Return the decompressed body, cut off after `limit` + 1 bytes."""
    if encoding not in _DECOMPRESSORS or not data:
        return data
    try:
        return await asyncio.to_thread(_DECOMPRESSORS[encoding], data, limit)
    except ValueError as error:
        text = f"the body is not valid {encoding} ({error}): check the header Content-Encoding"
        raise Refused(400, Status.ILLEGAL_PARAMETER, text) from None


def _too_large() -> Refused:
    text = f"the body exceeds {WEB_BODY_BYTES_MAX // MIB} MiB: send fewer rows per request"
    return Refused(413, Status.ILLEGAL_PARAMETER, text)
