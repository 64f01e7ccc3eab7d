"""The log against a naive model, with the power cut at any call."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable
from typing import Any

import pytest

from iotdb_cluster.cluster.log import DurableLog
from iotdb_cluster.cluster.log.record import StateRecord
from iotdb_cluster.common.errors import CorruptData
from tests.simulator.disk import PowerCut
from tests.support import log_model
from tests.support.log_model import LogHarness


async def submit_randomly(
    log: DurableLog, bench: LogHarness, model: log_model.LogModel, states: list[Any], acked: list[int]
) -> None:
    """Submit random records. `states[n]` is the model after n submissions, and `acked` counts the durable ones."""
    generator = log_model.SubmissionGenerator(bench.rng)
    writer = asyncio.ensure_future(log.run())

    def on_durable() -> None:
        acked[0] += 1

    for _ in range(bench.rng.randint(1, 60)):
        records = generator.submission(model)
        for record in sorted(records, key=lambda record: not isinstance(record, StateRecord)):
            model.apply(record)
        states.append(model.copy())
        log.submit(records, on_durable)
        if bench.rng.random() < 0.5:
            await asyncio.sleep(bench.rng.choice((0.0, 0.002, 0.01)))
        elif bench.rng.random() < 0.05:
            await asyncio.sleep(0.2)
        if writer.done():
            break
    if bench.rng.random() < 0.3 and not writer.done():
        await log.close()
    else:
        await asyncio.sleep(bench.rng.choice((0.0, 0.01, 0.1)))
    writer.cancel()
    await asyncio.wait({writer})


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(120), 1005, 1293])
def test_acknowledged_records_survive_any_power_cut(seed: int, make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(seed, spare_segments=seed % 3)
    model = log_model.LogModel()
    states = [model.copy()]
    acked = [0]
    for _ in range(6):
        kind = bench.rng.choice(("cut", "cut", "kill", "kill", "process", "stop", "fault"))
        if kind in ("cut", "kill"):
            bench.disk.cut_at = bench.disk.calls + bench.rng.choice((bench.rng.randint(1, 80), bench.rng.randint(1, 9)))
            bench.disk.cut_power = kind == "cut"
        try:
            log = bench.open()
            contents = log_model.log_contents(log)
            # The log must hold a prefix of the submissions that includes every acknowledged one.
            match = [n for n in range(acked[0], len(states)) if non_empty(states[n].replicas) == non_empty(contents)]
            assert match, f"{acked[0]} of {len(states) - 1} submissions were acknowledged"
            model = states[match[-1]].copy()
            states = [model.copy()]
            acked = [0]
            if kind == "fault":
                bench.disk.inject(bench.rng.choice(("write", "sync")), ".log", skip=bench.rng.randint(0, 30))
            bench.run(submit_randomly(log, bench, model, states, acked))
            assert kind == "fault" or not bench.faults
        except PowerCut:
            pass
        bench.faults.clear()
        bench.disk.rules.clear()
        bench.disk.cut_at = None
        if kind in ("process", "kill", "fault"):
            bench.disk.process_crash()
        elif bench.disk.powered:
            bench.disk.power_cut()
        bench.disk.power_on()
        if kind in ("kill", "fault") and bench.rng.random() < 0.5:
            # A restarted node may send what it has read to its peers, so that must already be durable.
            read = non_empty(bench.reopened())
            bench.disk.power_cut()
            assert non_empty(bench.reopened()) == read
    assert non_empty(bench.reopened()) in [non_empty(state.replicas) for state in states[acked[0] :]]


def non_empty(replicas: Any) -> Any:
    """Drop empty replicas, which the log may or may not list."""
    return {number: replica for number, replica in sorted(replicas.items()) if not empty(replica)}


def empty(replica: Any) -> bool:
    return replica == type(replica)()


@pytest.mark.parametrize("seed", range(4))
def test_log_recovers_from_a_power_cut_at_successive_disk_operations(
    seed: int, make_bench: Callable[..., LogHarness]
) -> None:
    """The log recovers from a power cut at successive disk operations of a random run.

    The run includes segment releases, new segments and restarts.
    """
    call = 0
    finished = False
    while not finished:
        call += 7 if call > 60 else 1
        bench = make_bench(seed, segment_bytes=8 * log_model.BLOCK, batch_bytes_max=5 * log_model.BLOCK)
        model = log_model.LogModel()
        states = [model.copy()]
        acked = [0]
        bench.disk.cut_at = bench.disk.calls + call
        try:
            log = bench.open()
            bench.run(submit_randomly(log, bench, model, states, acked))
            finished = bench.disk.cut_at is not None
        except PowerCut:
            pass
        bench.disk.cut_at = None
        if bench.disk.powered:
            bench.disk.power_cut()
        bench.disk.power_on()
        contents = non_empty(bench.reopened())
        assert contents in [non_empty(state.replicas) for state in states[acked[0] :]], f"call {call}"
        assert non_empty(bench.reopened()) == contents


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_flipped_bits_are_detected_or_harmless(seed: int, make_bench: Callable[..., LogHarness]) -> None:
    bench = make_bench(seed)
    model = log_model.LogModel()
    states = [model.copy()]
    acked = [0]
    for _ in range(3):
        log = bench.open()
        bench.run(submit_randomly(log, bench, model, states, acked))
        log.abandon()
        bench.disk.process_crash()
        log = bench.open()
        contents = non_empty(log_model.log_contents(log))
        bench.run(log.close())
        model = next(state for state in reversed(states) if non_empty(state.replicas) == contents).copy()
        states, acked = [model.copy()], [0]
    expected = non_empty(bench.reopened())
    assert expected == non_empty(model.replicas)
    names = [name for name in bench.disk.list(log_model.DIRECTORY) if name.startswith("segment")]
    for _ in range(40):
        saved = copy.deepcopy(bench.disk)  # opening may repair the log
        path = f"{log_model.DIRECTORY}/{bench.rng.choice(names)}"
        size = bench.disk.open(path).size()
        offset, bit = bench.rng.randrange(size), bench.rng.randrange(8)
        if bench.rng.random() < 0.5:
            # Aim at batch headers and record tables, where a bit matters most.
            offset = offset // log_model.BLOCK * log_model.BLOCK + bench.rng.randrange(120)
        bench.disk.flip(path, offset, bit)
        log = None
        try:
            log = bench.open()
            contents = non_empty(log_model.log_contents(log))
            assert contents == expected
        except CorruptData as exception:
            assert "offset" in str(exception)  # noqa: PT017
        if log is not None:
            log.abandon()
        bench.disk = saved
    assert non_empty(bench.reopened()) == expected
