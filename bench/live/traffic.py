"""Sends writes, panel queries and reports to a server at the same time, and checks a sample of the results."""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain, count
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from bench.harness.resources import cpu_ms
from bench.history.reference import Reference, difference
from bench.live.clients import RestPanels
from bench.live.workload import (
    FIELDS,
    FORMULA_PANELS,
    GATEWAYS,
    LIVE_START_MS,
    PANELS,
    QUERIES,
    REPORTS,
    TABLE,
    Query,
    Readings,
)

CHECKED_PER_PANEL = 30
PANEL_DAYS_MAX = 8
Action = Callable[[], Awaitable[None]]


class Phase(NamedTuple):
    """The queries of one measurement. Clients send back to back; `panels_per_s` are sent on a schedule."""

    duration_share: float = 1.0
    panels: Sequence[str] = tuple(PANELS)
    panel_clients: int = 0
    panels_per_s: int = 0
    report_clients: int = 0


PHASES = {
    "ingest": Phase(0.3),
    **{name: Phase(0.3, [name], panel_clients=4) for name in PANELS},
    "saturated": Phase(panel_clients=16),
    "formulas": Phase(panels=tuple(FORMULA_PANELS), panel_clients=16),
    "dashboards": Phase(panels_per_s=15),
    "with_reports": Phase(1.5, panels_per_s=15, report_clients=2),
}


class Traffic:
    """The live requests to one server. Each gateway writes once per second in every phase."""

    def __init__(self, client: RestPanels, pids: Sequence[int], readings: Readings) -> None:
        self._client = client
        self._pids = pids
        self._readings = readings
        self._random = random.Random(readings.seed)
        self._bodies = chain.from_iterable(map(readings.gateway_bodies, count()))
        self._writes_sent = 0
        self._unacknowledged: set[int] = set()
        self._responses: dict[str, list[tuple[Query, Any]]] = defaultdict(list)

    async def write_ahead(self, seconds: int) -> None:
        """Send the writes of that many seconds without pauses."""
        for _ in range(seconds):
            await asyncio.gather(*(self._write() for _ in range(GATEWAYS)))

    async def _write(self) -> None:
        number = self._writes_sent
        self._writes_sent += 1
        self._unacknowledged.add(number)
        await self._client.write(next(self._bodies))
        self._unacknowledged.remove(number)

    async def _query(self, names: Sequence[str]) -> None:
        draw = self._random
        complete_seconds = min(self._unacknowledged, default=self._writes_sent) // GATEWAYS
        until_ms = LIVE_START_MS + 1_000 * complete_seconds - self._client.visibility_delay_ms - draw.randint(1, 999)
        meter = draw.randrange(self._readings.meters)
        query = Query(draw.choice(names), until_ms, meter, draw.choice(FIELDS), round(draw.random(), 4))
        response = await self._client.query(query.sql(self._client.dialect))
        self._responses[query.name].append((query, response))

    async def _reports(self) -> None:
        for name in REPORTS:
            await self._query([name])

    async def measure(self, phase: Phase, duration_s: float) -> dict[str, float]:
        """Run a phase and return its figures. The latency of a scheduled request counts from when it was due."""
        latencies_ms: dict[str, list[float]] = defaultdict(list)
        began = time.monotonic()
        cpu_before_ms = cpu_ms(*self._pids)

        async def send(kind: str, action: Action, due: float) -> None:
            await asyncio.sleep(due - time.monotonic())
            await action()
            latencies_ms[kind].append(1_000 * (time.monotonic() - due))

        async def repeat(kind: str, action: Action) -> None:
            while (now := time.monotonic()) < began + duration_s or kind not in latencies_ms:
                await send(kind, action, now)

        panel = partial(self._query, phase.panels)
        async with asyncio.TaskGroup() as tasks:
            for kind, action, rate in (("write", self._write, GATEWAYS), ("panel", panel, phase.panels_per_s)):
                for number in range(round(rate * duration_s)):
                    tasks.create_task(send(kind, action, began + (number + self._random.random()) / rate))
            for _ in range(phase.panel_clients):
                tasks.create_task(repeat("panel", panel))
            for _ in range(phase.report_clients):
                tasks.create_task(repeat("report", self._reports))
        used_ms = cpu_ms(*self._pids) - cpu_before_ms
        elapsed_s = time.monotonic() - began
        figures = {"cores": used_ms / elapsed_s / 1_000}
        for kind, values in latencies_ms.items():
            figures |= {f"{kind}_p{rank}_ms": float(np.percentile(values, rank)) for rank in (50, 99)}
        if phase.panel_clients:
            panels = len(latencies_ms["panel"])
            figures |= {"cpu_ms": used_ms / panels, "panels_per_s": panels / elapsed_s}
        return {name: round(value, 3) for name, value in figures.items()}

    def wrong_results(self, history_days: int) -> Iterator[str]:
        """Compare a sample of each query type's results with DuckDB's, and describe those that differ."""
        days = min(history_days, PANEL_DAYS_MAX) if REPORTS.keys().isdisjoint(self._responses) else history_days
        live_rows = map(self._readings.live_second, range(self._writes_sent // GATEWAYS))
        with closing(Reference(None, timestamps=False)) as reference:
            reference.write({TABLE: pa.concat_tables([*self._readings.history(days), *live_rows])})
            for name, responses in self._responses.items():
                sample_size = min(len(responses), 1 if name in REPORTS else CHECKED_PER_PANEL)
                for query, response in self._random.sample(responses, sample_size):
                    expected, _ = reference.query(query.sql("duckdb"))
                    if problem := difference(self._client.columns(response), expected, ordered=QUERIES[name].ordered):
                        yield f"{problem}: {query.sql(self._client.dialect)}"
