"""The write workload of the catch-up and restart benchmarks."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from bench.harness.load import tablet, walk
from bench.harness.thrift import SUCCESS_CODES_0_12, AsyncSession, decode

ROWS, SENSORS, DEVICES_PER_CLIENT, CLIENTS = 1_000, 10, 5, 6
TABLET_BYTES = ROWS * (SENSORS + 1) * 8


@dataclass
class Writer:
    """A client that writes tablets to its own devices in order, and retries each until it is acknowledged."""

    number: int
    ports: list[int]
    acknowledged: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    _connection: AsyncSession | None = None

    def device(self, tablet: int) -> str:
        return f"root.c{self.number}.d{tablet % DEVICES_PER_CLIENT}"

    async def write(self, tablets: int, pause_s: float, stopped: asyncio.Event) -> None:
        """Write `tablets` tablets, or an unlimited number if it is 0. Return early once `stopped` is set."""
        written = 0
        while (written < tablets or not tablets) and not stopped.is_set():
            try:
                async with asyncio.timeout(60):
                    status = await self._insert_next()
                if status.code in SUCCESS_CODES_0_12:
                    self.acknowledged += 1
                    written += 1
                    if pause_s:
                        await asyncio.sleep(pause_s)
                    continue
                error = f"{status.code} {status.message}"
                await asyncio.sleep(0.1)
            except (OSError, EOFError, TimeoutError) as failure:
                error = type(failure).__name__
                self.close()
                await asyncio.sleep(0.2)
            self.errors[error] = self.errors.get(error, 0) + 1

    async def _insert_next(self) -> Any:
        if self._connection is None:
            self._connection = await AsyncSession.open(self.ports[self.number % len(self.ports)])
        index = self.acknowledged
        rng = np.random.default_rng((self.number, index))
        frame = tablet(
            self._connection.id, self.device(index), SENSORS, index // DEVICES_PER_CLIENT, walk(rng, (SENSORS, ROWS))
        )
        return decode("insertTablet", await self._connection.send(frame))

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def rows(self) -> dict[str, int]:
        """Return the number of acknowledged rows of each device."""
        counts = {self.device(d): 0 for d in range(min(DEVICES_PER_CLIENT, self.acknowledged))}
        for name, number in zip(counts, range(DEVICES_PER_CLIENT), strict=False):
            counts[name] = ROWS * ((self.acknowledged - number + DEVICES_PER_CLIENT - 1) // DEVICES_PER_CLIENT)
        return counts


async def write_bytes(writers: list[Writer], size: int) -> None:
    """Write about `size` bytes of times and values, divided evenly among the writers."""
    tablets = max(1, size // TABLET_BYTES // len(writers))
    await asyncio.gather(*(writer.write(tablets, 0, asyncio.Event()) for writer in writers))


async def wrong_counts(writers: list[Writer], port: int) -> list[str]:
    """Return a message for each device whose row count, read through `port`, is not the acknowledged one."""
    connection, problems = await AsyncSession.open(port), []
    for writer in writers:
        for device, expected in writer.rows().items():
            response = await connection.query(f"SELECT count(s0) FROM {device}")
            count = int.from_bytes(response.queryDataSet.valueList[0]) if response.queryDataSet else -1
            if count != expected:
                problems.append(f"port {port}: {device} has {count} rows of {expected}: {response.status.message}")
    connection.close()
    return problems
