"""Makes the meta leader sick in one way after another, and checks what clients of the healthy nodes see.

Their median latency must be within twice the usual one after 20 s and stay there, no pause may reach 10 s, and no
acknowledged row may be lost. `doctor` must name the node if leadership had to leave it. Each fault gets a new cluster,
because the probation after one would otherwise decide where the leaders are during the next.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import itertools
import json
import random
import re
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness.lab import HUNG_MS, PASSWORD, WEB_PORT, Lab, enter_namespaces
from bench.harness.launcher import FAILURES
from bench.harness.report import finish_run, print_heading, print_row
from bench.harness.thrift import RequestFailed

AUTHORIZATION = "Basic " + base64.b64encode(f"root:{PASSWORD}".encode()).decode()
FAULTS = "sync:300 sync:2000 hung:0 cpu:100 cpu:400 loss:5 loss:20 delay:200 delay:320 oneway:0 full:500 full:0"
TABLES = 8
REQUEST_PAUSE_S = 0.2
START_S_MAX = 90
BASELINE_S = 6
RECOVERY_S = 20
WINDOW_S = 10  # the median must hold in each window of this length after the recovery
SLOWDOWN_MAX = 2
PAUSE_S_MAX = 10


class Request(NamedTuple):
    """A finished request. `failure` is empty if it succeeded."""

    node: int
    kind: str
    began: float
    duration_s: float
    failure: str


class NodeClient:
    """An HTTP client of one node that writes to several tables at once, as a collector does, or reads one."""

    def __init__(self, lab: Lab, node: int) -> None:
        self._connection = http.client.HTTPConnection(lab.client_host(node), WEB_PORT, timeout=15)
        self.device = f"d{node}"
        self._times = itertools.count(int(time.time() * 1000))
        self.acknowledged: set[int] = set()

    def request(self, path: str, body: str | None = None) -> str:
        headers = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}
        try:
            self._connection.request("GET" if body is None else "POST", path, body, headers)
            response = self._connection.getresponse()
            text = response.read().decode()
        except FAILURES:
            self._connection.close()
            raise
        if response.status >= 300:
            raise RequestFailed(f"{response.status}: {text[:200]}")
        return text

    def query(self, sql: str) -> list[list[Any]]:
        result = json.loads(self.request("/rest/table/v1/query", json.dumps({"database": "plant", "sql": sql})))
        if "values" not in result:
            raise RequestFailed(str(result)[:200])
        return list(result["values"])

    def write(self) -> None:
        timestamp = next(self._times)
        lines = [f"t{table},device={self.device} v=1.5 {timestamp}" for table in range(TABLES)]
        self.request("/write?db=plant&precision=ms", "\n".join(lines))
        self.acknowledged.add(timestamp)

    def read(self) -> None:
        self.query(f"SELECT last(v) FROM t{random.randrange(TABLES)} WHERE time > {random.randrange(10**9)}")

    def count_lost(self, writer: NodeClient) -> int:
        """Return how many of a writer's acknowledged rows are missing."""
        queries = (f"SELECT time FROM t{table} WHERE device = '{writer.device}'" for table in range(TABLES))
        return sum(len(writer.acknowledged - {row[0] for row in self.query(sql)}) for sql in queries)


def led_groups(lab: Lab, node: int) -> set[int]:
    """Return the groups that a node leads, which are none if it is not serving yet."""
    try:
        lines = NodeClient(lab, node).request("/metrics").splitlines()
    except FAILURES:
        return set()
    return {int(line.split('"')[1]) for line in lines if re.fullmatch(r"iotdb_raft_leader{.*} 1(\.0)?", line)}


def wait_for_meta_leader(lab: Lab) -> int:
    """Wait until each node leads its own group, and return the leader of the meta group."""
    end = time.monotonic() + START_S_MAX
    while time.monotonic() < end:
        led = {node: led_groups(lab, node) for node in lab.nodes}
        leaders = [node for node, groups in led.items() if 0 in groups]
        if leaders and all(node in groups for node, groups in led.items()):
            return leaders[0]
        time.sleep(0.5)
    raise RuntimeError(f"the cluster was not balanced within {START_S_MAX} s")


def make_sick(lab: Lab, sick: int, fault: str, stop: threading.Event) -> None:
    """Apply a fault to a node until `stop` is set."""
    kind, _, text = fault.partition(":")
    amount = int(text or 0)
    if kind in ("sync", "hung"):
        lab.set_sync_ms(sick, amount if kind == "sync" else HUNG_MS)
    elif kind == "full":
        lab.set_free_bytes(sick, (amount << 20) + (64 << 10))
    elif kind == "delay":
        lab.set_links(lambda *ends: sick in ends, round_trip_ms=amount)
    elif kind == "loss":
        lab.set_links(lambda *ends: sick in ends, loss=amount / 100)
    elif kind == "oneway":
        lab.set_links(lambda *ends: ends == (sick, sick % len(lab.nodes) + 1), loss=1)
    elif kind != "cpu":
        raise ValueError(f"unknown fault {fault!r}: the faults are {FAULTS}")
    while not stop.wait(0.1 * amount / 1000 if kind == "cpu" else 1):
        if kind == "cpu":  # the node runs for a tenth of each period
            lab.suspend(sick, 0.9 * amount / 1000)
    lab.heal()


def repeat(node: int, work: Callable[[], None], stop: threading.Event) -> list[Request]:
    """Send one kind of request at a steady rate until `stop` is set."""
    requests = []
    while not stop.wait(REQUEST_PAUSE_S * random.uniform(0.5, 1.5)):
        began, failure = time.monotonic(), ""
        try:
            work()
        except FAILURES as error:
            failure = repr(error)
        requests.append(Request(node, work.__name__, began, time.monotonic() - began, failure))
    return requests


def worst_slowdown(requests: list[Request], sick_since: float, seconds: float) -> float:
    """Return the highest ratio of a client's median latency in a window after the recovery to its usual one."""
    by_client: dict[tuple[int, str], list[Request]] = defaultdict(list)
    for request in requests:
        by_client[request.node, request.kind].append(request)
    ratios = []
    for rows in by_client.values():
        usual_s = statistics.median(row.duration_s for row in rows if row.began + row.duration_s < sick_since)
        for start in range(RECOVERY_S, int(seconds) - WINDOW_S + 1, WINDOW_S):
            durations_s = [row.duration_s for row in rows if 0 <= row.began - sick_since - start < WINDOW_S]
            ratios.append(statistics.median(durations_s or [WINDOW_S]) / usual_s)
    return max(ratios)


def run_fault(lab: Lab, fault: str, seconds: float) -> dict[str, Any]:
    """Run clients on every node before and during a fault, and return the figures of the healthy nodes."""
    sick = wait_for_meta_leader(lab)
    healthy = [node for node in lab.nodes if node != sick]
    writers = {node: NodeClient(lab, node) for node in lab.nodes}
    works = [(node, work) for node in lab.nodes for work in (writers[node].write, NodeClient(lab, node).read)]
    for _, work in works:
        work()
    stop = threading.Event()
    with ThreadPoolExecutor(len(works) + 1) as pool:
        clients = [pool.submit(repeat, node, work, stop) for node, work in works]
        try:
            time.sleep(BASELINE_S)
            sick_since = time.monotonic()
            sickness = pool.submit(make_sick, lab, sick, fault, stop)
            time.sleep(seconds)
            has_left = 0 in set().union(*(led_groups(lab, node) for node in healthy))
            findings = json.loads(lab.iotdb(healthy[0], "doctor", "--json"))["findings"]
        finally:
            stop.set()
        sickness.result()
    requests = [request for client in clients for request in client.result() if request.node != sick]
    reader = NodeClient(lab, healthy[0])
    figures = {
        "slowdown": round(worst_slowdown(requests, sick_since, seconds), 2),
        "pause_s": round(max(request.duration_s for request in requests), 2),
        "failures": [request.failure for request in requests if request.failure],
        "lost": sum(map(reader.count_lost, writers.values())),
        "named": [
            finding["what"]
            for finding in findings
            if f"{lab.peer_host(sick)}:" in finding["node"] + finding["what"]
            and any(word in finding["what"] for word in ("majority", "link", "disk"))
        ],
    }
    is_fast = figures["slowdown"] <= SLOWDOWN_MAX and figures["pause_s"] < PAUSE_S_MAX
    is_named = bool(figures["named"]) or not has_left or fault.startswith("loss")  # a little loss comes and goes
    return figures | {"ok": is_fast and is_named and not figures["failures"] and not figures["lost"]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 5], help="cluster sizes")
    parser.add_argument("--faults", nargs="+", default=FAULTS.split(), help=f"default: {FAULTS}")
    parser.add_argument("--seconds", type=float, default=40, help="duration of each fault; at least 30")
    options = parser.parse_args()
    if options.seconds < RECOVERY_S + WINDOW_S:
        parser.error(f"--seconds must be at least {RECOVERY_S + WINDOW_S}")
    enter_namespaces("bench.soak.gray")
    began, directory = time.monotonic(), Path(tempfile.mkdtemp(prefix="iotdb-gray-"))
    runs = {}
    print_heading("clients of the healthy nodes", "median / usual", "longest, s", "failed", "lost")
    for count, fault in itertools.product(options.nodes, options.faults):
        name = f"{fault} on {count} nodes"
        home = directory / f"{fault.replace(':', '-')}-{count}"
        home.mkdir()
        with Lab(home, count) as lab:
            run = runs[name] = run_fault(lab, fault, options.seconds)
        cells = run["slowdown"], run["pause_s"], len(run["failures"]), run["lost"]
        print_row(name, *cells, missed=not run["ok"], note=next(iter(run["named"]), ""))
    figures = {"ok": all(run["ok"] for run in runs.values()), "runs": runs}
    return finish_run("soak-gray", directory, figures, seed=0, began=began, keep=False)


if __name__ == "__main__":
    sys.exit(main())
