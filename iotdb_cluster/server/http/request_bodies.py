"""Decompresses the bodies of web requests."""

from __future__ import annotations

from collections.abc import Callable

from aiohttp import web

from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import MIB, WEB_BODY_BYTES_MAX
from iotdb_cluster.rpc.decompression import RAW_DEFLATE, ZLIB, inflate, unzstd
from iotdb_cluster.rpc.port_limits import SMALL_REQUEST_BYTES
from iotdb_cluster.runtime.offload import DEFAULT_EXECUTOR, run_by_cost
from iotdb_cluster.server.http.rest import HttpError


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


def too_large() -> HttpError:
    text = f"the body exceeds {WEB_BODY_BYTES_MAX // MIB} MiB: send fewer rows per request"
    return HttpError(413, Status.ILLEGAL_PARAMETER, text)
