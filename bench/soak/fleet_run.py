"""Writes the ticks of a fleet under concurrent queries, and checks their results."""

from __future__ import annotations

import argparse
import itertools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from bench.harness.fleet import GAP_MS, LATE_TICKS_MAX, Batch, Fleet, Query
from bench.harness.fleet_client import TreeClient
from bench.harness.launcher import FAILURES, Server

PROBE_PAUSE_S = 0.1
DURING_INGEST = ("count", "top10", "history", "threshold", "max8", "hourly")


@dataclass
class FleetOutcome:
    """The results of one fleet on one server."""

    points: int = 0
    checked: int = 0
    waits_ms: dict[str, float] = field(default_factory=dict)  # the slowest small query, by phase
    wrong: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)


class FleetRun:
    """The writes and checked queries of one fleet on one server."""

    def __init__(self, server: Server, fleet: Fleet, options: argparse.Namespace) -> None:
        self.server, self.fleet, self.options = server, fleet, options
        self.outcome = FleetOutcome(points=int(np.count_nonzero(fleet.sent)))
        self._probe_numbers = itertools.count(1)
        self._probed_devices = np.random.default_rng(options.seed).permutation(fleet.undeleted_devices()).tolist()

    def _connect(self, number: int = 0) -> Any:
        port = self.server.ports[number % len(self.server.ports)]
        return closing(TreeClient(self.fleet, port, self.options.timeout))

    @contextmanager
    def _noting_failure(self, phase: str) -> Iterator[None]:
        try:
            yield
        except FAILURES as error:
            self.outcome.failed.append(f"{phase}: {error!r}"[:400])
            print(f"  FAILED {self.outcome.failed[-1]}", flush=True)

    @contextmanager
    def _probing(self, phase: str) -> Iterator[None]:
        """Send small queries from another client during the block."""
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

    def _check(self, client: Any, query: Query, result: Any, phase: str) -> None:
        self.outcome.checked += 1
        if difference := self.fleet.difference(query, client.decode(query, result)):
            self._note_wrong(f"{phase}: {difference}; {client.statement(query)}")

    def _note_wrong(self, message: str) -> None:
        self.outcome.wrong.append(message)
        if len(self.outcome.wrong) <= 10:
            print(f"  WRONG {message}", flush=True)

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

        with ThreadPoolExecutor(len(writers)) as pool, self._probing(phase):
            if phase == "create":
                control.prepare()
            for tick in ticks:
                query = self._query_during(tick)
                sent = pool.map(send, writers, shares.pop(tick))
                result = control.run(query) if query else None
                list(sent)
                if query:
                    self._check(control, query, result, f"during tick {tick}")
                for delete in fleet.deletes.get(tick, []):
                    control.delete(delete)
                    fleet.apply(delete)
            if ticks.stop == fleet.ticks:
                control.publish()

    def _query_during(self, tick: int) -> Query | None:
        """Return a fleet query for some ticks of the untidy fleet. It covers ticks that expect no more late rows."""
        complete = tick - LATE_TICKS_MAX
        number, rest = divmod(complete - 1, max(1, (self.fleet.ticks - LATE_TICKS_MAX) // len(DURING_INGEST)))
        if not self.fleet.untidy or complete < 1 or rest or number >= len(DURING_INGEST):
            return None
        return self.fleet.query(DURING_INGEST[number], complete)
