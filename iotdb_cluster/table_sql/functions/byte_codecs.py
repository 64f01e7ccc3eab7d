"""The hashes and encodings that DuckDB lacks, which it calls through the SQL function `convert_bytes`."""

from __future__ import annotations

import base64
import hashlib
import hmac
import zlib
from collections.abc import Callable
from functools import partial

import mmh3
import spookyhash
import xxhash

DIGESTS = ("md5", "sha1", "sha256", "sha512")


def _hmac(digest: str, data: bytes, key: bytes) -> bytes:
    return hmac.digest(key, data, digest)


def _from_base32(data: bytes, _key: bytes) -> bytes:
    return base64.b32decode(data + b"=" * (-len(data) % 8), casefold=True)


# Each takes the data and a key, and raises ValueError for invalid data.
BYTE_CODECS: dict[str, Callable[[bytes, bytes], bytes]] = {
    **{f"hmac_{digest}": partial(_hmac, digest) for digest in DIGESTS},
    "sha512": lambda data, _: hashlib.sha512(data).digest(),
    "crc32": lambda data, _: zlib.crc32(data).to_bytes(8),
    "murmur3": lambda data, _: mmh3.hash_bytes(data),
    "xxhash64": lambda data, _: xxhash.xxh64_digest(data),
    "spooky_hash_v2_32": lambda data, _: spookyhash.hash32(data).to_bytes(4),
    "spooky_hash_v2_64": lambda data, _: spookyhash.hash64(data).to_bytes(8),
    "to_base32": lambda data, _: base64.b32encode(data),
    "from_base32": _from_base32,
    "reverse": lambda data, _: data[::-1],
}
