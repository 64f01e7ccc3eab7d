"""The requests of a plant, and the measurement of one load on top of them."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from bench.harness.resources import cpu_ms, memory_mb
from bench.rush.clients import DATABASE, FAILURES, WebClient, basic_login, publish_queue
from iotdb_cluster.runtime.tasks import cancel_and_wait

Load = Callable[[int], Coroutine[Any, Any, None]]  # the endless requests of the client with this number

FIELDS = 5
BATCH_DEVICES = 100
BATCH_TICKS = 50
BATCH_ROWS = BATCH_DEVICES * BATCH_TICKS
STEP_MS = 10_000
LIVE_DEVICES = 200
RETRY_S = 1
ATTEMPTS_MAX = 120
STEADY_INTERVAL_S = 0.5
CALM_CORES = 0.5
CALM_S_MAX = 180
VIEWER_PASSWORD = "Viewer-only-7731"
CHEAP_SQL = "SELECT device, last(f0) FROM t WHERE site = 'live' AND device = '{device}' GROUP BY 1"
COSTLY_SQL = "SELECT site, avg(f0 * f1) FROM t WHERE site LIKE 's%' AND f2 > {number} GROUP BY 1"
SETUP = (
    f"CREATE MQTT RULE units TOPIC 'units/{{device}}' INTO {DATABASE}.units WITH (time='ts')",
    "CREATE MATERIALIZED VIEW hourly AS "
    "SELECT date_bin(1h, time) AS time, site, device, avg(f0) AS f0 FROM t GROUP BY 1, 2, 3",
    "REFRESH MATERIALIZED VIEW hourly",
    f"CREATE USER viewer '{VIEWER_PASSWORD}'",
    f"GRANT SELECT ON DATABASE {DATABASE} TO USER viewer",
)


def batch_template(gateway: int, seed: int) -> bytes:
    """Return lines whose times begin with `@`, so that a new batch costs the client one replacement."""
    draw = random.Random(seed * 1_000 + gateway)
    lines = []
    for tick, device in itertools.product(range(BATCH_TICKS), range(BATCH_DEVICES)):
        fields = ",".join(f"f{field}={draw.randrange(9_999) / 100}" for field in range(FIELDS))
        lines.append(f"t,site=s{gateway},device=d{device} {fields} @{tick * STEP_MS + device:06}\n")
    return "".join(lines).encode()


@dataclass(slots=True)
class _Wait:
    began_s: float
    ended_s: float | None = None


class Traffic:
    """The clients of one cluster. One account sends all requests, except for the viewer's panel."""

    def __init__(
        self, web: WebClient, mqtt_ports: Sequence[int], pids: Sequence[int], options: argparse.Namespace
    ) -> None:
        self._web = web
        self._mqtt_ports = mqtt_ports
        self._pids = pids
        self._options = options
        gateways = max(options.gateways, options.nodes)
        self._templates = [batch_template(gateway, options.seed) for gateway in range(gateways)]
        self._newest_block = int(time.time()) // 1_000 - 2  # a batch lies within a block of 1,000 s
        self._batches = [0] * gateways  # acknowledged, by gateway
        self._draw = random.Random(options.seed)
        self._waits: dict[str, list[_Wait]] = {"write": [], "panel": [], "other_panel": []}
        self._completed = 0
        self._failed = 0
        self._queue_end_ms = int(time.time() * 1_000)

    async def _retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        for _ in range(ATTEMPTS_MAX - 1):
            try:
                return await attempt()
            except FAILURES:
                self._failed += 1
                await asyncio.sleep(RETRY_S)
        return await attempt()

    async def terms(self) -> int:
        return await self._retry(self._web.terms)

    async def set_up(self) -> None:
        """Load the history, and create the view, the MQTT rule and the second account.

        Then wait for the transfers that spread the leaders of a new cluster, which no load has caused.
        """
        for number in range(max(self._options.history // BATCH_ROWS, 1)):
            await self._deliver(number % len(self._templates))
        for sql in SETUP:
            await self._web.execute(sql)
        async with asyncio.timeout(CALM_S_MAX):
            while not await self._web.is_balanced():  # noqa: ASYNC110
                await asyncio.sleep(RETRY_S)

    async def lost_rows(self) -> list[str]:
        """Describe each gateway whose acknowledged rows are not all stored."""
        problems = []
        stored = dict(await self._retry(partial(self._web.query, 0, "SELECT site, count(f0) FROM t GROUP BY 1")))
        for gateway, batches in enumerate(self._batches):
            rows = stored.get(f"s{gateway}", 0)
            if not batches * BATCH_ROWS <= rows <= (batches + 1) * BATCH_ROWS:  # the last may be unacknowledged
                problems.append(f"gateway {gateway} has {rows} rows after {batches * BATCH_ROWS} were acknowledged")
        return problems

    # --- the plant's usual requests -----------------------------------------------------------------------------------

    @asynccontextmanager
    async def steady_requests(self) -> AsyncIterator[None]:
        """Write current readings, and read a cheap panel with each account, during the block."""
        requests = {
            "write": self._write_readings,
            "panel": self._read_panel,
            "other_panel": partial(self._read_panel, login=basic_login("viewer", VIEWER_PASSWORD)),
        }
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._repeat(self._waits[name], request)) for name, request in requests.items()]
            yield
            for task in tasks:
                task.cancel()

    async def _repeat(self, waits: list[_Wait], request: Callable[[int], Awaitable[None]]) -> None:
        """Start requests at a fixed rate, however long the earlier ones take."""

        async def timed(number: int) -> None:
            waits.append(wait := _Wait(time.monotonic()))
            await self._retry(partial(request, number))
            wait.ended_s = time.monotonic()

        async with asyncio.TaskGroup() as group:
            for number in itertools.count():
                group.create_task(timed(number))
                await asyncio.sleep(STEADY_INTERVAL_S)

    async def _write_readings(self, number: int) -> None:
        now_ms = int(time.time() * 1_000)
        devices = (f"d{number % 10}_{device}" for device in range(LIVE_DEVICES))
        lines = "".join(f"t,site=live,device={device} f0={number % 97}.5 {now_ms}\n" for device in devices)
        await self._web.write(number, lines.encode())

    async def _read_panel(self, number: int, **login: str) -> None:
        device = f"d{number % 10}_{number % LIVE_DEVICES}"
        await self._web.query(number, self._options.cheap_sql.format(device=device), **login)

    # --- loads --------------------------------------------------------------------------------------------------------

    async def _deliver(self, gateway: int) -> None:
        lines = self._templates[gateway].replace(b"@", b"%d" % (self._newest_block - self._batches[gateway]))
        await self._retry(partial(self._web.write, gateway, lines))
        self._batches[gateway] += 1
        self._completed += BATCH_ROWS

    async def backlog(self, gateway: int) -> None:
        while True:
            await self._deliver(gateway)

    async def wall(self, screen: int) -> None:
        while True:
            sql = self._options.costly_sql.format(number=10 * self._draw.random())
            await self._retry(partial(self._web.query, screen, sql))
            self._completed += 1

    async def reconnect(self, device: int) -> None:
        port = self._mqtt_ports[device % len(self._mqtt_ports)]
        acknowledged = 0

        async def publish() -> None:
            nonlocal acknowledged
            async with aclosing(publish_queue(port, device, self._queue_end_ms - 1_000 * acknowledged)) as batches:
                async for messages in batches:
                    acknowledged += messages
                    self._completed += messages

        await self._retry(publish)

    # --- measurement --------------------------------------------------------------------------------------------------

    async def measure(self, load: Load, clients: int, duration_s: float) -> dict[str, float]:
        """Run a load for some time, and return its figures once the nodes are calm again."""
        terms = await self.terms()
        self._completed = self._failed = 0
        self._queue_end_ms -= 10**7  # so that each load has new messages
        began_s = time.monotonic()
        began_cpu_ms = cpu_ms(*self._pids)
        tasks = [asyncio.create_task(load(client)) for client in range(clients)]
        ended, _ = await asyncio.wait(tasks, timeout=duration_s, return_when=asyncio.FIRST_COMPLETED)
        ended_s = time.monotonic()
        figures = {
            "clients": clients,
            "per_s": self._completed / (ended_s - began_s),
            "failed": self._failed,
            "cores": (cpu_ms(*self._pids) - began_cpu_ms) / 1_000 / (ended_s - began_s),
        }
        await cancel_and_wait(*tasks)
        for task in ended:
            task.result()  # a load ends only by an error

        await self._until_calm(ended_s)
        figures["calm_s"] = time.monotonic() - ended_s
        for name, waits in self._waits.items():
            overlapping = [wait for wait in waits if began_s - STEADY_INTERVAL_S <= wait.began_s < ended_s]
            waits_ms = [1_000 * ((wait.ended_s or time.monotonic()) - wait.began_s) for wait in overlapping]
            figures[f"{name}_ms"] = statistics.median(waits_ms)
            figures[f"{name}_max_ms"] = max(waits_ms)
        figures["elections"] = await self.terms() - terms
        figures["peak_mb"] = max(memory_mb(pid, peak=True) for pid in self._pids)
        return figures

    async def _until_calm(self, ended_s: float) -> None:
        """Wait until the nodes are nearly idle, and the steady requests from before `ended_s` have ended."""
        for _ in range(CALM_S_MAX):
            before_ms = cpu_ms(*self._pids)
            await asyncio.sleep(1)
            waits = itertools.chain.from_iterable(self._waits.values())
            has_waits = any(wait.ended_s is None and wait.began_s < ended_s for wait in waits)
            if cpu_ms(*self._pids) - before_ms < 1_000 * CALM_CORES and not has_waits:
                return
