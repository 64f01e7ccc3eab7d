"""One fleet on one server: the phases of the fleet benchmark and what is measured in each."""

from __future__ import annotations

import argparse
import itertools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from bench.fleet.data import GAP_MS, LATE_TICKS_MAX, Batch, Fleet, Query
from bench.fleet.tables import TableLineClient
from bench.harness.http import metrics
from bench.harness.launcher import FAILURES, Server
from bench.harness.processes import Processes
from bench.harness.resources import cpu_ms, memory_mb, profiling

ENCODED_ROWS_MAX = 300_000  # requests are encoded this far ahead, while nothing is measured
PROBE_PAUSE_S = 0.1
IDLE_CORES, IDLE_WINDOW_S = 0.05, 0.3  # a process is idle if it uses less CPU than this for this long
REPEATS_MAX, UNFLUSHED_REPEATS_MAX = 300, 3
REPEATED_QUERY_MS_MAX = 5_000  # a slower query runs once, so its cost includes filling the caches
RESULT_BYTES_MAX = 20_000_000  # results are kept until the measurement ends, and then checked
DURING_INGEST = ("count", "top10", "history", "threshold", "max8", "hourly")


@dataclass
class FleetOutcome:
    """The results of one fleet on one server. `costs` has CPU ms by phase or query type, and the other measurements."""

    points: int = 0
    checked: int = 0
    costs: dict[str, float] = field(default_factory=dict)
    waits_ms: dict[str, float] = field(default_factory=dict)  # the slowest small query, by phase
    wrong: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)


class FleetRun:
    """One run of the fleet benchmark, which writes and queries a server through connections of `client_type`."""

    def __init__(self, server: Server, client_type: type[Any], fleet: Fleet, options: argparse.Namespace) -> None:
        self.client_type = client_type
        self.server, self.fleet, self.options = server, fleet, options
        self.outcome = FleetOutcome(points=int(np.count_nonzero(fleet.sent)))
        self._probe_numbers = itertools.count(1)
        self._probed_devices = np.random.default_rng(options.seed).permutation(fleet.undeleted_devices()).tolist()

    def run(self) -> FleetOutcome:
        with self._running():
            self._write()
            self._query_all("unflushed ", UNFLUSHED_REPEATS_MAX)
            self._flush()
            self._query_all("", REPEATS_MAX)
            if self.server.cluster is not None:
                self._restart(self.server.cluster)
        return self.outcome

    def run_ingest(self) -> FleetOutcome:
        """Measure only the writes, and check what they stored with one query of each kind."""
        with self._running():
            self._write()
            self._flush()
            with self._connect() as client:
                for query in map(self.fleet.query, self.options.queries):
                    self._check(client, query, client.run(query), query.kind)
        return self.outcome

    # --- measuring ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Record a failure of the block, the peak memory and the errors in the nodes' logs."""
        with self._noting_failure("run"):
            yield
            self._note_peak_memory()
        if self.server.cluster is not None:
            self.outcome.failed += self.server.cluster.complaints()[:5]

    def _note_peak_memory(self) -> None:
        peak = max(memory_mb(pid, peak=True) for pid in self.server.pids)
        self.outcome.costs["memory"] = max(self.outcome.costs.get("memory", 0), peak)

    def _connect(self, number: int = 0) -> Any:
        port = self.server.ports[number % len(self.server.ports)]
        if self.client_type is TableLineClient:
            web_port = self.server.processes.member(1).web_port
            return closing(TableLineClient(self.fleet, port, self.options.timeout, web_port))
        return closing(self.client_type(self.fleet, port, self.options.timeout))

    @contextmanager
    def _noting_failure(self, phase: str) -> Iterator[None]:
        try:
            yield
        except FAILURES as error:
            self.outcome.failed.append(f"{phase}: {error!r}"[:400])
            print(f"  FAILED {self.outcome.failed[-1]}", flush=True)

    @contextmanager
    def _measuring(self, phase: str, *, probed: bool = True) -> Iterator[None]:
        """Add the server's CPU time during the block to a phase. Meanwhile, another client sends small queries."""
        with ExitStack() as stack:
            if probed and self.client_type.probed:
                stack.enter_context(self._probing(phase))
            before = cpu_ms(*self.server.pids)
            yield
            self.outcome.costs[phase] = self.outcome.costs.get(phase, 0) + cpu_ms(*self.server.pids) - before

    @contextmanager
    def _profiling(self, phase: str) -> Iterator[None]:
        if not self.options.profile or self.server.cluster is None:
            yield
            return
        with profiling(self.options.profile, self.server.pids[0], phase.replace(" ", "-")):
            time.sleep(0.3)  # let the profiler attach
            yield

    @contextmanager
    def _probing(self, phase: str) -> Iterator[None]:
        done = threading.Event()

        def probe_until_done(client: Any) -> None:
            with self._noting_failure(f"small query during {phase}"):
                while not done.wait(PROBE_PAUSE_S):
                    self.outcome.waits_ms[phase] = max(self.outcome.waits_ms.get(phase, 0), self._probe(client))

        with self._connect() as client, ThreadPoolExecutor(1) as pool:
            probes = pool.submit(probe_until_done, client)
            try:
                yield
            finally:
                done.set()
            probes.result()

    def _probe(self, client: Any) -> float:
        """Read the newest point of a device, which must not be older than the acknowledged ones. Return the latency."""
        fleet, number = self.fleet, next(self._probe_numbers)
        device = self._probed_devices[number % len(self._probed_devices)]
        (acknowledged,) = np.nonzero(fleet.stored[:, device, 0])
        began = time.perf_counter()
        points = client.latest(device, fleet.start_ms - 1 - number % GAP_MS)
        latency_ms = 1_000 * (time.perf_counter() - began)
        ticks = [tick for tick in np.flatnonzero(fleet.sent[:, device, 0]) if tick >= acknowledged.max(initial=0)]
        allowed = [[(fleet.times[tick, device], fleet.levels[tick, device, 0] / 100)] for tick in ticks]
        self.outcome.checked += 1
        if points not in allowed and (points or len(acknowledged)):
            self._note_wrong(f"LAST s0 of {fleet.paths[device]} is {points}, expected {allowed[:1]} or newer")
        return latency_ms

    def _wait_until_idle(self) -> None:
        deadline, pids = time.monotonic() + 5 * self.options.timeout, self.server.pids
        while time.monotonic() < deadline:
            before = cpu_ms(*pids)
            time.sleep(self.options.idle)
            if cpu_ms(*pids) - before < 1_000 * self.options.idle * IDLE_CORES * len(pids):
                return
        raise TimeoutError("the server does not become idle")

    def _check(self, client: Any, query: Query, result: Any, phase: str) -> None:
        self.outcome.checked += 1
        if difference := self.fleet.difference(query, client.decode(query, result)):
            self._note_wrong(f"{phase}: {difference}; {client.statement(query) if client.consistent else query}")

    def _note_wrong(self, message: str) -> None:
        self.outcome.wrong.append(message)
        if len(self.outcome.wrong) <= 10:
            print(f"  WRONG {message}", flush=True)

    def _report(self, phase: str, more: str = "") -> None:
        waited = [wait for name, wait in self.outcome.waits_ms.items() if name in (phase, f"first {phase}")]
        wait = f"  small query waited {max(waited):.0f} ms" if waited else ""
        print(f"  {phase:20}{self.outcome.costs[phase]:12,.2f} ms{more}{wait}", flush=True)

    # --- writes -------------------------------------------------------------------------------------------------------

    def _write(self) -> None:
        fleet, cluster = self.fleet, self.server.cluster
        with ExitStack() as stack:
            control = stack.enter_context(self._connect())
            writers = [stack.enter_context(self._connect(number)) for number in range(self.options.clients)]
            if control.consistent:
                self._probe(control)  # the first query and the first schema statement each load a parser
                control.session.execute("SHOW DATABASES")
            self._wait_until_idle()
            terms = _terms(cluster) if cluster else 0
            with self._profiling("create"):
                self._write_ticks("create", range(1), control, writers)
            if cluster:
                self.outcome.costs["elections"] = _terms(cluster) - terms
            self._report("create")
            step = max(1, ENCODED_ROWS_MAX // fleet.devices)
            with self._profiling("ingest"):
                for first in range(1, fleet.ticks, step):
                    self._write_ticks("ingest", range(first, min(fleet.ticks, first + step)), control, writers)
            self._report("ingest")

    def _write_ticks(self, phase: str, ticks: range, control: Any, writers: list[Any]) -> None:
        """Write one tick after another, each over all connections."""
        fleet, shares = self.fleet, {}
        for tick in ticks:
            batches = fleet.batches(tick, self.options.batch)
            shares[tick] = [
                [(batch, writer.encode(batch)) for batch in batches[(number + tick) % len(writers) :: len(writers)]]
                for number, writer in enumerate(writers)
            ]

        def send(writer: Any, requests: list[tuple[Batch, bytes]]) -> None:
            for batch, request in requests:
                writer.write(request)
                fleet.acknowledge(batch)

        with ThreadPoolExecutor(len(writers)) as pool, self._measuring(phase):
            if phase == "create":
                control.prepare()
            for tick in ticks:
                query = self._query_during(tick)
                if query and not control.consistent:
                    control.publish()
                sent = pool.map(send, writers, shares.pop(tick))
                result = control.run(query) if query else None
                list(sent)
                if query:
                    self._check(control, query, result, f"during tick {tick}")
                for delete in fleet.deletes.get(tick, []) if control.consistent else []:
                    control.delete(delete)
                    fleet.apply(delete)
            if ticks.stop == fleet.ticks:
                control.publish()
            if phase == "create" or ticks.stop == fleet.ticks:
                self._wait_until_idle()

    def _query_during(self, tick: int) -> Query | None:
        """Return a fleet query for some ticks of the untidy fleet. It covers ticks that expect no more late rows."""
        complete = tick - LATE_TICKS_MAX
        number, rest = divmod(complete - 1, max(1, (self.fleet.ticks - LATE_TICKS_MAX) // len(DURING_INGEST)))
        if not self.fleet.untidy or complete < 1 or rest or number >= len(DURING_INGEST):
            return None
        kind = DURING_INGEST[number]
        if kind not in self.options.queries:
            return None
        if kind in ("max8", "hourly") and not self.client_type.consistent:
            kind = "top10"  # PromQL cannot cut the last window short
        return self.fleet.query(kind, complete)

    def _compact(self, client: Any) -> None:
        client.compact()
        self._wait_until_idle()
        while client.is_compacting():
            self._wait_until_idle()

    def _flush(self) -> None:
        with self._connect() as client, self._profiling("flush"), self._measuring("flush"):
            client.flush()
            self._compact(client)
        if self.server.cluster is None:
            with self._connect() as client:
                self._compact(client)  # VictoriaMetrics' files shrink again in a second merge
        costs = self.outcome.costs
        costs["write"] = costs["ingest"] + costs["flush"]
        if self.server.data:
            costs["bytes"] = self.server.stored_bytes() / self.outcome.points
        self._report("flush", f"  {costs.get('bytes', 0):.2f} bytes per point")

    # --- queries ------------------------------------------------------------------------------------------------------

    def _query_all(self, prefix: str, repeats_max: int) -> None:
        for kind in self.options.queries:
            with self._noting_failure(prefix + kind), self._connect() as client, self._profiling(prefix + kind):
                self._query(client, kind, prefix + kind, repeats_max)

    def _query(self, client: Any, kind: str, phase: str, repeats_max: int) -> None:
        """Measure a query type's CPU time: once with concurrent small queries, then as a mean without them."""
        costs, budget_s, query = self.outcome.costs, self.options.seconds, self.fleet.query(kind)
        with self._measuring(f"first {phase}"):
            result = client.run(query)
        self._check(client, query, result, phase)
        costs[phase], results = costs[f"first {phase}"], []
        if costs[phase] < max(REPEATED_QUERY_MS_MAX, 2_000 * budget_s):
            del costs[phase]
            queries = [
                self.fleet.query(kind) for _ in range(min(repeats_max, 1 + RESULT_BYTES_MAX // (1 + len(result))))
            ]
            with self._measuring(phase, probed=False):
                deadline = time.monotonic() + budget_s
                for query in queries:
                    results.append((query, client.run(query)))
                    if time.monotonic() > deadline:
                        break
            costs[phase] /= len(results)
        for query, result in results:
            self._check(client, query, result, phase)
        self._report(phase, f"  mean of {len(results)}, first {costs[f'first {phase}']:,.1f} ms")

    def _restart(self, cluster: Processes) -> None:
        """Measure a clean stop, and the time from the start to the first result. Then check every kind again."""
        self._note_peak_memory()
        began = time.monotonic()
        cluster.stop()
        stopped = time.monotonic()
        cluster.loopback.start()
        self.server.pids = cluster.pids
        with self._connect() as client:
            self._probe(client)
            self.outcome.costs |= {"stop": stopped - began, "restart": time.monotonic() - stopped}
            for kind in self.options.queries:
                query = self.fleet.query(kind)
                with self._measuring(f"restarted {kind}"):
                    result = client.run(query)
                self._check(client, query, result, f"restarted {kind}")
                self._report(f"restarted {kind}")


def _terms(cluster: Processes) -> int:
    """Return the sum of all Raft groups' terms, which every election increases."""
    terms: dict[str, float] = {}
    for member in cluster.members:
        for name, value in metrics(member).items():
            if name.startswith("iotdb_raft_term{"):
                terms[name] = max(value, terms.get(name, 0))
    return int(sum(terms.values()))
