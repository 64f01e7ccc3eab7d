"""The CPU time of three idle nodes that have a database, compared with the previous release in the same run.

Prints the cores used and a line of JSON. Exits with 1 if the ratio misses its target.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from contextlib import ExitStack, closing

from bench.harness.launcher import export, this_server
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.thrift import Session

BASE = "790dd7ff"  # release 0.9.0
NODES = 3
RATIO_MAX = 0.55
SETTLE_S = 20  # leaders return to their preferred nodes after ten seconds


def measure(seconds: float) -> tuple[float, float]:
    """Return the cores that this checkout and the base use."""
    with ExitStack() as stack:
        base = export(BASE, stack.enter_context(tempfile.TemporaryDirectory(prefix="iotdb-bench-")))
        servers = [stack.enter_context(this_server(NODES, checkout=checkout)) for checkout in (None, base)]
        for server in servers:
            with closing(Session(server.ports[0])) as session:
                session.execute("INSERT INTO root.plant.pump(time, kw) VALUES (1, 2.5)")
        time.sleep(SETTLE_S)
        before_ms = [cpu_ms(*server.pids) for server in servers]
        time.sleep(seconds)
        own, former = (
            (cpu_ms(*server.pids) - ms) / seconds / 1000 for server, ms in zip(servers, before_ms, strict=True)
        )
    return own, former


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30, help="length of the measurement")
    options = parser.parse_args()
    if options.seconds <= 0:
        parser.error("--seconds must be positive")
    began = time.monotonic()
    own, former = measure(options.seconds)
    is_missed = own > RATIO_MAX * former
    print_heading("Idle cores", "here", "0.9.0", "ratio", "target")
    print_row(f"{NODES} nodes", own, former, own / former, RATIO_MAX, missed=is_missed)
    return print_result("bench-idle", began, {"ok": not is_missed, "cores": round(own, 4), "base": round(former, 4)})


if __name__ == "__main__":
    sys.exit(main())
