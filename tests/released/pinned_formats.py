"""Records what a release sends in table fragments, and the states to which it replays the meta logs of the samples.

    git worktree add /tmp/release COMMIT
    cp tests/released/pinned_formats.py /tmp/release/tests/released/
    (cd /tmp/release && $OLDPWD/.venv/bin/python -m tests.released.pinned_formats $OLDPWD/tests/released COMMIT)

This writes `COMMIT/formats.txt`, which `test_formats.py` reads. Never record it with a later release: nodes of both
releases exchange these messages during an upgrade, so a change to them needs a flag in `meta/levels.py`.
"""

import asyncio
import hashlib
import random
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import msgspec

from iotdb_cluster.cluster.log import DurableLog
from iotdb_cluster.cluster.replicas.meta_replica import MetaMachine
from iotdb_cluster.cluster.serving.fragments import FragmentServing
from iotdb_cluster.coordinator.table_queries.small_queries import SmallTableQueries
from iotdb_cluster.query import codec
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.table_sql.expressions import decimals
from iotdb_cluster.table_sql.functions.callbacks import BYTE_CODECS
from tests.support import memory_tables
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ROWS = [(1_700_000_000_000 + 9_000_000 * n, "ab"[n % 2], n * 7 % 11 - 3, n / 4, f"Text {n % 3}") for n in range(12)]
_HASHES = "sha512 crc32 murmur3 xxhash64 spooky_hash_v2_32 spooky_hash_v2_64 md5 sha256"
# Together, these call each function that the engine defines in Python and that a fragment can contain.
TABLE_QUERIES = {
    "filter": "SELECT k, n FROM m WHERE n % 2 = 0 AND s LIKE 'T%1' OR x BETWEEN 1 AND 2 ORDER BY time",
    "top": "SELECT n, x FROM m ORDER BY n * x DESC LIMIT 3",
    "aggregates": "SELECT k, sum(n * 2), avg(x + 1), round(stddev(x), 6), first(n + 1), max_by(s, x) FROM m "
    "GROUP BY k ORDER BY k",
    "calendar": "SELECT date_bin(1mo, time), extract(hour FROM time) / 12, count(*) FROM m WHERE n > 0 "
    "GROUP BY 1, 2 ORDER BY 1, 2",
    "scalars": "SELECT max(upper(s) || k), sum(CAST(x AS INT32) / 2), min(substring(s, 2, n + 4)), "
    "sum(CASE WHEN regexp_like(s, '.*1') THEN abs(n) ELSE length(s) END) FROM m",
    "hashes": f"SELECT {', '.join(f'max({name}(s))' for name in _HASHES.split())} FROM m",
    "keyed hashes": "SELECT max(hmac_md5(s, k)), max(hmac_sha1(s, k)), max(hmac_sha256(s, k)), "
    "max(hmac_sha512(s, k)) FROM m",
    "encodings": "SELECT max(to_base32(s)), max(reverse(from_base32(to_base32(s)))) FROM m",
    "plain filter": "SELECT k, n FROM m WHERE n > 2 AND x <= 2.5 ORDER BY time",
    "counter": "SELECT k, sum(counter_diff(n)) FROM m GROUP BY k ORDER BY k",
    "neighbors": "SELECT k, max(step) FROM (SELECT k, x - lag(x) OVER (PARTITION BY k ORDER BY time) AS step FROM m) "
    "GROUP BY k ORDER BY k",
}
POSTGRES_QUERIES = {
    "postgres scalars": "SELECT k, sum(n / 2), max(x::text), bool_or(s ~ '1$') FROM m WHERE floor(x) > 0 "
    "GROUP BY k ORDER BY k",
    "postgres calendar": "SELECT count(*) FROM m WHERE extract(dow FROM time + interval '1 day') > n",
    "postgres numerics": "SELECT count(*) FROM m WHERE round(x::numeric / 3 * n - 0.5, 2) + sqrt(x::numeric) > 1.5",
}
CLUSTER_QUERIES = {name: TABLE_QUERIES[name] for name in ("filter", "top", "aggregates", "plain filter", "counter")}


def query_in_memory(name: str, **options: Any) -> str:
    """Run one of the queries without a cluster, and return its rows as text."""
    tables = memory_tables.MemoryTables()
    tables.create("m", "k STRING TAG, n INT64, x DOUBLE, s STRING", ROWS)
    if name in TABLE_QUERIES:
        return repr(tables.query(TABLE_QUERIES[name], **options)[1])
    return repr(tables.postgres_query(POSTGRES_QUERIES[name], **options)[1])


@contextmanager
def intercept_fragments(replacement: Any = None) -> Iterator[list[bytes]]:
    """Yield the encoded fragments of `query_in_memory`, and execute `replacement` instead of them if it is given."""
    sent, execute = [], memory_tables.fragment_results

    def intercept(scan: Any) -> Any:
        sent.append(msgspec.msgpack.encode(scan.fragment))
        if replacement is not None:
            object.__setattr__(scan, "fragment", replacement)
        return execute(scan)

    with patch.object(memory_tables, "fragment_results", intercept):
        yield sent


@contextmanager
def filled_cluster() -> Iterator[SqlSession]:
    """Yield a session on a simulated node that has `ROWS` in one shard, and sends a request even for a small query."""
    with (
        patch.object(SmallTableQueries, "try_execute", AsyncMock(return_value=None)),
        Trial(1, nodes=1, replication=1, partition_interval_ms=10**15) as trial,
    ):
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (k TAG, n INT64, x DOUBLE, s STRING)")
        sql(f"INSERT INTO m VALUES {', '.join(map(str, ROWS))}")
        yield sql


def replayed_meta_digest(archive: Path, directory: Path) -> str:
    """Return a hash of the state at the end of the first node's meta log in a sample."""
    with tarfile.open(archive) as opened:
        opened.extractall(directory, [item for item in opened if item.name.startswith("node1/")])

    async def replay() -> bytes:
        files = RealFileSystem()
        log = DurableLog.open(files, f"{directory}/node1/data/wal", random.Random(1))
        writer = asyncio.create_task(log.run())
        machine = MetaMachine(files, f"{directory}/node1/data/system/meta", lambda: None)
        try:
            state = await machine.state_at_end_of(log.view(1))
        finally:
            await log.close()
            await writer
        assert state.databases()
        return state.dump()

    return hashlib.sha256(asyncio.run(replay())).hexdigest()


def operation_names() -> dict[str, list[str]]:
    """Return the names that the SQL of a fragment can pass to the engine's Python functions."""
    return {"convert_bytes": sorted(BYTE_CODECS), "exact_numeric": sorted(decimals.NUMERIC_OPERATIONS)}


def record(samples: Path) -> Iterator[tuple[str, object]]:
    yield "operations", operation_names()
    for name in TABLE_QUERIES | POSTGRES_QUERIES:
        with intercept_fragments() as sent:
            yield f"rows/{name}", query_in_memory(name)
        (fragment,) = set(sent)
        yield f"fragment/{name}", fragment

    exchanges, execute = [], FragmentServing.execute

    async def intercept(serving: FragmentServing, shards: Any, request: Any, account: Any) -> bytes:
        response = await execute(serving, shards, request, account)
        exchanges.append((codec.encode_request(request), response))
        return response

    with filled_cluster() as sql, patch.object(FragmentServing, "execute", intercept):
        for name, text in CLUSTER_QUERIES.items():
            sql(text)
            yield f"exchange/{name}", exchanges.pop()
            assert not exchanges

    for archive in sorted(samples.glob("*/data.tar.xz")):
        with tempfile.TemporaryDirectory() as directory:
            yield f"meta/{archive.parent.name}", replayed_meta_digest(archive, Path(directory))


if __name__ == "__main__":
    root = Path(sys.argv[1])
    (root / sys.argv[2] / "formats.txt").write_text("".join(f"{name}\t{value!r}\n" for name, value in record(root)))
