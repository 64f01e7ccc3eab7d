"""The node's CPU time for a query and an UPDATE of one device, in a small and a large table."""

import argparse
import random
import sys
import time
from contextlib import closing
from functools import partial
from itertools import count

from bench.harness.launcher import this_server
from bench.harness.report import print_heading, print_result
from bench.harness.thrift import Session
from bench.requests.grants import compare

RATIO_MAX = 1.5
WARM_UP_QUERIES = 200  # the index of a tag is built while it is used


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, nargs=2, default=[10_000, 200_000])
    parser.add_argument("--rounds", type=int, default=20)
    options = parser.parse_args()
    began = time.monotonic()
    numbers = count()
    with this_server() as server, closing(Session(server.ports[0])) as root:

        def insert(size: int, meters: list[tuple[int, str, int]]) -> None:
            rows = ", ".join(f"(1, 's{site}', '{meter}', {value})" for site, meter, value in meters)
            root.execute(f"INSERT INTO t{size} (time, site, meter, v) VALUES {rows}")

        def query(size: int) -> None:
            if (number := next(numbers)) % 4 == 0:
                insert(size, [(1, f"new{number}", 0)])
            meter = random.randrange(size)
            _, columns = root.execute(f"SELECT time, v FROM t{size} WHERE meter = 'm{meter}'").decode()
            assert list(columns["v"]) == [meter]

        def update(size: int) -> None:
            root.execute(f"UPDATE t{size} SET top = 'x{next(numbers)}' WHERE meter = 'm{random.randrange(size)}'")

        for statement in "SET SQL_DIALECT = TABLE", "CREATE DATABASE fleet", "USE fleet":
            root.execute(statement)
        for size in options.devices:
            root.execute(f"CREATE TABLE t{size} (site TAG, meter TAG, top ATTRIBUTE, v INT64)")
            for first in range(0, size, 5_000):
                insert(size, [(meter // 100, f"m{meter}", meter) for meter in range(size)[first : first + 5_000]])
            root.execute("FLUSH")
            for _ in range(WARM_UP_QUERIES):
                query(size)
        print_heading("CPU ms per request", *(f"{size:,} devices" for size in options.devices), "ratio")
        ratios = {}
        for request in query, update:
            small, large = (partial(request, size) for size in options.devices)
            name = request.__name__
            ratios[name] = compare(name, server.pids[0], (small, large), options.rounds, RATIO_MAX)
    return print_result("bench-devices", began, {"ok": max(ratios.values()) <= RATIO_MAX, **ratios})


if __name__ == "__main__":
    sys.exit(main())
