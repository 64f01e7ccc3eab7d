"""Measures the recovery of a killed node that has a long log to replay.

Writes --mb MiB of tablets to a node that is configured not to flush, kills it and restarts it. Reports the time until
it serves clients, the time until strong reads succeed (so the whole log is replayed), and its CPU time and memory.

The last line is JSON. Exits with 1 if a row is missing, or recovery takes more than 15 s of CPU per GiB.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.cluster.writers import CLIENTS, Writer, write_bytes, wrong_counts
from bench.harness.processes import Processes
from bench.harness.report import finish_run
from bench.harness.resources import MIB, cpu_ms, resident_bytes
from bench.harness.thrift import AsyncSession
from bench.requests.load import START_MS

CPU_S_PER_GIB_MAX = 15.0
KEYS: dict[str, Any] = {
    "log_bytes_max": 64 << 30,
    "memtable_size_threshold": 16 << 30,
    "node_memory_mb": 0,
    "memtable_memory_mb": 16 << 10,
}


async def _write(writers: list[Writer], size: int) -> None:
    await write_bytes(writers, size)
    for writer in writers:
        writer.close()


async def _read_each_database(writers: list[Writer], port: int) -> None:
    """Run a small strong read in each database, which waits until the log is replayed."""
    connection = await AsyncSession.open(port)
    for writer in writers:
        response = await connection.query(f"SELECT s0 FROM {writer.device(0)} WHERE time = {START_MS}")
        if response.status.code != 200:
            raise SystemExit(f"{writer.device(0)}: {response.status.message}")
    connection.close()


def run(cluster: Processes, megabytes: int) -> dict[str, Any]:
    """Fill, kill and restart a running single-node cluster, and return the figures, including `ok`."""
    writers = [Writer(number, cluster.ports) for number in range(CLIENTS)]
    asyncio.run(_write(writers, megabytes * MIB))
    cluster.kill(1)
    log = cluster.member(1).directory / "data" / "wal"
    size = sum(path.stat().st_size for path in log.glob("segment-*")) // MIB
    print(f"the log has {size} MiB of segments; starting again", file=sys.stderr)
    began = time.monotonic()
    cluster.launch(1)
    cluster.wait()
    seconds = time.monotonic() - began
    asyncio.run(_read_each_database(writers, cluster.ports[0]))
    replayed = time.monotonic() - began
    (pid,) = cluster.pids
    cpu, memory = cpu_ms(pid) / 1000, resident_bytes(pid) // MIB
    wrong = asyncio.run(wrong_counts(writers, cluster.ports[0]))
    limit = CPU_S_PER_GIB_MAX * max(1.0, megabytes / 1024)
    return {
        "mb": megabytes,
        "segments_mb": size,
        "serves_after_s": round(seconds, 2),
        "answers_after_s": round(replayed, 2),
        "cpu_s": round(cpu, 2),
        "rss_mb": memory,
        "problems": len(wrong),
        "examples": wrong[:5],
        "ok": not wrong and cpu <= limit,
    }


def main() -> int:

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, default=1024, help="MiB that are written, and stay in the log")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="leave the data and logs where they are")
    options = parser.parse_args()
    print(f"one node; {options.mb} MiB are written, then it is killed and started again; some minutes", file=sys.stderr)
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="restart-"))
    with Processes(directory, nodes=1, **KEYS) as cluster:
        figures = run(cluster, options.mb)
    return finish_run("restart", directory, figures, seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
