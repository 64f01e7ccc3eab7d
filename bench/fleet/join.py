"""Joins two tables row by row on one node that is configured for 1 GiB of memory.

Prints a line of JSON. Exits with 1 if a request fails, the result is wrong, or the node's peak resident memory, during
the writes or the join, exceeds 1 GiB. The limit is checked, not imposed, since a control group needs privileges.
"""

from __future__ import annotations

import argparse
import struct
import sys
import time
from contextlib import closing
from typing import Any

import numpy as np

from bench.fleet.data import START_MS
from bench.harness.launcher import FAILURES, this_server
from bench.harness.report import print_result
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import DOUBLE, FIELD, STRING, TAG, THRIFT, Session
from iotdb_cluster.common.limits import MIB

MEMORY_MIB_MAX = 1_024
SETTINGS: dict[str, Any] = {
    "node_memory_mb": MEMORY_MIB_MAX,
    # These give DuckDB 256 MiB. With the default of 192 MiB, it cannot partition two sides of 50 million rows.
    "query_memory_mb": 384,
    "node_query_memory_mb": 512,
}
DEVICES, TABLET_ROWS = 100, 50_000
JOIN = "SELECT count(*), sum(a.v * b.v) FROM a JOIN b ON a.device = b.device AND a.time = b.time"


def insert(session: Session, table: str, device: int, times: np.ndarray, values: np.ndarray) -> None:
    tag = b"d%d" % device
    cells = (struct.pack(">i", len(tag)) + tag) * len(times) + values.astype(">f8").tobytes()
    request = THRIFT.TSInsertTabletReq(
        session.id, table, ["device", "v"], cells, times.astype(">i8").tobytes(), [STRING, DOUBLE], len(times)
    )
    request.writeToTable, request.columnCategories = True, [TAG, FIELD]
    session.call("insertTablet", request)


def load(session: Session, rows: int, seed: int) -> list[float]:
    """Write that many rows of each device to both tables, and return the result of `JOIN`, which is exact."""
    for text in ("SET SQL_DIALECT = TABLE", "CREATE DATABASE fleet", "USE fleet"):
        session.execute(text)
    rng, total = np.random.default_rng(seed), 0
    for first in range(0, rows, TABLET_ROWS):
        times = START_MS + 1_000 * np.arange(first, min(rows, first + TABLET_ROWS))
        for device in range(DEVICES):
            left, right = rng.integers(100, size=(2, len(times)))
            insert(session, "a", device, times, left)
            insert(session, "b", device, times, right)
            total += int(left @ right)
    session.execute("FLUSH")
    return [DEVICES * rows, total]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--points", type=int, default=100_000_000, help="of both tables together, one per row")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--timeout", type=float, default=1_800, help="seconds per request")
    options, run_began = parser.parse_args(), time.monotonic()
    rows, figures = max(1, options.points // (2 * DEVICES)), {}
    with this_server(**SETTINGS) as server:
        assert server.cluster is not None
        (pid,), problems = server.pids, []
        try:
            with closing(Session(server.ports[0], options.timeout)) as session:
                expected = load(session, rows, options.seed)
                began, cpu_before = time.monotonic(), cpu_ms(pid)
                result = [float(column[0]) for column in session.execute(JOIN).decode()[1].values()]
            figures["join_s"] = round(time.monotonic() - began, 1)
            figures["join_cpu_s"] = round((cpu_ms(pid) - cpu_before) / 1_000, 1)
            figures["peak_mib"] = round(memory_mb(pid, peak=True) * 1e6 / MIB, 1)
            if result != expected:
                problems.append(f"the result is {result}, not {expected}")
            if figures["peak_mib"] > MEMORY_MIB_MAX:
                problems.append(f"the node used more than {MEMORY_MIB_MAX} MiB")
        except FAILURES as error:
            problems.append(repr(error))
        problems += server.cluster.complaints()[:5]
    facts = {"problems": problems, "points": 2 * DEVICES * rows, **figures}
    return print_result("bench-join", run_began, {"ok": not problems, **facts})


if __name__ == "__main__":
    sys.exit(main())
