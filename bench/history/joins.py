"""The node's CPU time for materialized views with joins: their fill, one changed fact, and a live fleet."""

import argparse
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from statistics import median

import numpy as np
import pyarrow as pa

from bench.harness.encoding import tag_column
from bench.harness.launcher import this_server
from bench.harness.measuring import WrongResult, settle
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.tablet_clients import TabletClient

STEP, HOUR, DAY, START = 600_000, 3_600_000, 86_400_000, 1_420_070_400_000
TURBINES, METERS, KEYS = 50, 10_000, 100_000
ROUNDS, BATCH_ROWS, NODE_MB = 5, 200_000, 1024
ASOF = "s ASOF LEFT JOIN terms t ON s.device = t.device AND s.time >= t.time"
TERMS = "CREATE REFERENCE TABLE terms (time TIME, device TAG, owner STRING, price DOUBLE)"
DAYS = "SELECT date_bin(1d, time) AS time, device, sum(kw) AS v FROM readings GROUP BY 1, 2"
REVENUE = (
    f"SELECT date_bin(1d, s.time) AS time, s.device, owner, sum(kw * price) AS v FROM readings {ASOF} GROUP BY 1, 2, 3"
)


class Node:
    """A node with a table of readings, and the figures that were measured on it."""

    def __init__(self, client: TabletClient, pid: int, figures: dict[str, tuple[float, float]]) -> None:
        self.client, self._pid, self._figures = client, pid, figures
        self.rng = np.random.default_rng(1)

    def cost_ms(self, *steps: str | Callable[[], None]) -> float:
        before = cpu_ms(self._pid)
        for step in steps:
            if isinstance(step, str):
                (self.client.query if step.startswith("SELECT") else self.client.execute)(step)
            else:
                step()
        return cpu_ms(self._pid) - before

    def write(self, table: str, times: np.ndarray, devices: int, **fields: Callable[[int], object]) -> None:
        """Write a row for each device at each time. A field is a function from the number of rows to its values."""
        names, sites = [f"d{number}" for number in range(devices)], [f"s{number}" for number in range(100)]
        for part in np.array_split(times, min(len(times), -(-len(times) * devices // BATCH_ROWS))):
            numbers = np.tile(np.arange(devices), len(part))
            labels = {"site": tag_column(sites, numbers % 100)} if table == "readings" else {}
            columns = {"time": part.repeat(devices), **labels, "device": tag_column(names, numbers)}
            self.client.write({table: pa.table(columns | {name: of(len(numbers)) for name, of in fields.items()})})

    def write_readings(self, times: np.ndarray, devices: int) -> None:
        self.write("readings", times, devices, kw=lambda count: self.rng.gamma(2, 400, count).round(1))

    def write_terms(self, times: np.ndarray, devices: int) -> None:
        """Write the same terms in every call."""
        prices = np.random.default_rng(2)
        self.write("terms", times, devices, price=lambda count: prices.uniform(0.05, 0.1, count).round(3))

    def load(self, readings: np.ndarray, terms: np.ndarray, devices: int) -> None:
        self.client.execute(TERMS)
        self.write_readings(readings, devices)
        self.write_terms(terms, devices)
        owners = (
            f"INSERT INTO terms (time, device, owner) SELECT time, device, 'seller' FROM terms WHERE time = {terms[0]}"
        )
        self.client.execute(owners, "FLUSH")
        settle([self._pid], 2)

    def fill_ms(self, view: str, query: str) -> float:
        return self.cost_ms(f"CREATE MATERIALIZED VIEW {view} AS {query}", f"REFRESH MATERIALIZED VIEW {view}")

    def computed_rows(self, view: str) -> int:
        metrics = self.client.request("/metrics", None).decode()
        return int(float(re.findall(rf'rollup_computed_rows_total{{[^}}]*\.{view}"[^}}]*}} (\S+)', metrics)[0]))

    def check(self, view: str, query: str) -> None:
        totals = (f"SELECT count(v), sum(v) FROM {source}" for source in (view, f"({query})"))
        stored, expected = (self.client.columns(self.client.query(sql)) for sql in totals)
        if not np.allclose(stored, expected, rtol=1e-9):
            raise WrongResult(f"the view {view} has {stored} instead of {expected}")

    def report(self, label: str, value_max: float, value: float, base: float | None = None) -> None:
        """Record a figure, which is a ratio if it has a `base`."""
        figure = value if base is None else value / base
        self._figures[label] = round(figure, 3), value_max
        print_row(label, value, base, figure, value_max, missed=figure > value_max)


def park(node: Node) -> None:
    """A year of a wind park, with monthly terms."""
    months = np.arange(START, START + 365 * DAY, 31 * DAY)
    node.load(np.arange(START, START + 365 * DAY, STEP), months, TURBINES)
    node.report(
        "query of the revenue", 450, median(node.cost_ms(f"SELECT sum(v) FROM ({REVENUE})") for _ in range(ROUNDS))
    )
    fills: dict[str, list[float]] = {DAYS: [], REVENUE: []}
    for query in [DAYS, REVENUE] * ROUNDS:
        node.client.execute("DROP MATERIALIZED VIEW IF EXISTS revenue")
        fills[query].append(node.fill_ms("revenue", query))
    node.report("fill, to one without the join", 2.5, median(fills[REVENUE]), median(fills[DAYS]))

    refresh, late, backdated, rows = "REFRESH MATERIALIZED VIEW revenue", [], [], []
    for number in range(ROUNDS):
        at = START + 100 * DAY
        late.append(node.cost_ms(f"INSERT INTO readings VALUES ({at + 1}, 's{number}', 'd{number}', 5)", refresh))
        before = node.computed_rows("revenue")
        backdated.append(node.cost_ms(f"INSERT INTO terms VALUES ({at}, 'd{number}', NULL, 0.2)", refresh))
        rows.append(node.computed_rows("revenue") - before)
    node.report("backdated fact, to a late reading", 3, median(backdated), median(late))
    node.report("its computed rows", 24, max(rows))
    before = node.computed_rows("revenue")
    node.cost_ms(lambda: node.write_terms(months, TURBINES), refresh)
    node.report("computed rows of an equal import", 0, node.computed_rows("revenue") - before)
    node.check("revenue", REVENUE)


def decade(node: Node) -> None:
    """Ten years of the same park."""
    node.load(np.arange(START, START + 3_650 * DAY, STEP), np.arange(START, START + 3_650 * DAY, 31 * DAY), TURBINES)
    node.fill_ms("revenue", REVENUE)
    node.check("revenue", REVENUE)
    report = "SELECT date_bin(1y, time), device, owner, sum(v) FROM {} GROUP BY 1, 2, 3"
    costs = [[node.cost_ms(report.format(source)) for source in ("revenue", f"({REVENUE})")] for _ in range(3)]
    node.report("reading ten years, to the query", 0.05, *map(median, zip(*costs, strict=True)))


def fleet(node: Node) -> None:
    """10,000 meters whose open window has 55 minutes of 10-second rows."""
    now = int(time.time() * 1000)
    origin = now - 55 * 60_000
    window = f"date_bin(1h, s.time, {origin}) AS time, site, s.device"
    priced = f"SELECT {window}, owner, sum(kw * price) AS v FROM {{}} {ASOF} GROUP BY 1, 2, 3, 4"
    node.load(np.arange(origin, now, 10_000), now - 90 * DAY * np.arange(10, 0, -1), METERS)

    def round_ms(view: str, query: str) -> float:
        node.fill_ms(view, query)
        costs = []
        for _ in range(ROUNDS + 1):
            time.sleep(5.2)  # as changes are recorded in steps of five seconds
            times = np.array([int(time.time() * 1000)])
            costs.append(
                node.cost_ms(lambda at=times: node.write_readings(at, METERS), f"REFRESH MATERIALIZED VIEW {view}")
            )
        node.check(view, query)
        return median(costs[1:])

    direct = round_ms("direct", priced.format("readings"))
    node.client.execute("DROP MATERIALIZED VIEW direct")
    plain = round_ms("plain", f"SELECT {window}, sum(kw) AS kw, sum(kw) AS v FROM readings s GROUP BY 1, 2, 3")
    node.report("live chain, to the plain view", 2, round_ms("chained", priced.format("plain")), plain)
    node.report("live direct join, to the plain view", 8, direct, plain)


def register(node: Node) -> None:
    """100,000 meters with one reading and one fact each."""
    node.load(np.array([START + DAY]), np.array([START]), KEYS)
    node.fill_ms("revenue", REVENUE)
    changes = (f"INSERT INTO terms VALUES ({START}, 'd{7 * number}', 'buyer', 1)" for number in range(2 * ROUNDS))
    costs = [node.cost_ms(change, "REFRESH MATERIALIZED VIEW revenue") for change in changes]
    node.report("one changed fact among 100,000", 100, median(costs))
    node.check("revenue", REVENUE)


PARTS = {part.__name__: part for part in (park, decade, fleet, register)}


@contextmanager
def fresh_node(figures: dict[str, tuple[float, float]]) -> Iterator[Node]:
    with (
        this_server(1, replication=1, node_memory_mb=NODE_MB) as server,
        closing(TabletClient(server, "grid")) as client,
    ):
        yield Node(client, server.pids[0], figures)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    options = parser.parse_args()
    began = time.monotonic()
    figures: dict[str, tuple[float, float]] = {}
    print_heading("CPU ms, or rows", "measured", "compared with", "figure", "target")
    for name in options.parts:
        with fresh_node(figures) as node:
            PARTS[name](node)
    is_met = all(figure <= target for figure, target in figures.values())
    return print_result("bench-joins", began, {"ok": is_met, **{label: pair[0] for label, pair in figures.items()}})


if __name__ == "__main__":
    sys.exit(main())
