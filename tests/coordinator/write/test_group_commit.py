"""Group commit on simulated nodes: concurrent inserts share syncs and survive a node failure."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import count

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.simulator.client import SimulatedClient
from tests.support.simulated_cluster import Trial

CLIENTS, DATABASES = 12, 4
_times = count(1)


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(29) as trial:
        trial.run(write_concurrently(trial, 1))
        trial.simulation.run_until(2_000)
        yield trial


async def write(trial: Trial, client: SimulatedClient, number: int) -> None:
    time = next(_times)
    await trial.written.insert(client, f"root.rounds{number % DATABASES}.d{number}.s1", time, float(time))


async def write_concurrently(trial: Trial, rows: int, *, may_fail: bool = False) -> None:
    """Insert `rows` rows from each of several concurrent clients, spread over all nodes."""

    async def insert_rows(number: int) -> None:
        client = trial.client(trial.numbers[number % len(trial.numbers)])
        for _ in range(rows):
            with suppress(*([CallerError] if may_fail else [])):
                await write(trial, client, number)
        client.disconnect()

    await asyncio.gather(*map(insert_rows, range(CLIENTS)))


def log_batches(trial: Trial) -> int:
    return sum(node.context.log.syncs.count for node in trial.built())


def test_concurrent_rows_share_syncs(trial: Trial) -> None:
    rows, before = 40, log_batches(trial)
    trial.run(write_concurrently(trial, rows))
    assert (log_batches(trial) - before) / (rows * CLIENTS) < 1  # a row on its own needs three


def test_inserts_do_not_wake_the_reconcilers(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    woken: list[None] = []
    for node in trial.built():
        monkeypatch.setattr(node.membership.reconcilers, "wake", lambda: woken.append(None))
    trial.run(write_concurrently(trial, 5))
    assert not woken


@pytest.mark.slow
@pytest.mark.parametrize("victim", [1, 2, 3])
def test_power_cut_during_group_commit_loses_no_acknowledged_row(trial: Trial, victim: int) -> None:
    before = trial.written.count()
    writing = trial.simulation.spawn(write_concurrently(trial, 20, may_fail=True))
    trial.until(lambda: trial.written.count() >= before + 5 * CLIENTS + victim)
    trial.crash(victim)
    trial.until(writing.done)
    assert trial.written.count() >= before + 20 * CLIENTS * 2 // 3  # all rows of the other nodes' clients
    trial.restart(victim)
    trial.verify()
