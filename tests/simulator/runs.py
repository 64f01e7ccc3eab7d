"""Runs many simulation seeds in a pool of processes."""

from __future__ import annotations

import logging
import multiprocessing
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from iotdb_cluster.rpc.codec.idl import client
from tests.simulator.nodes import warm_up_parsers
from tests.simulator.swarm import SwarmFailure, SwarmResult, run_seed


@dataclass(frozen=True, slots=True)
class SeedOutcome:
    """The outcome of one seed: its result or failure message, and its CPU time."""

    seed: int
    result: SwarmResult | None
    failure: str
    cpu_s: float

    @property
    def line(self) -> str:
        if self.result is None:
            return self.failure
        result = self.result
        return (
            f"seed {self.seed}: {result.nodes} nodes, {result.acknowledged} acknowledged, {result.unknown} unknown, "
            f"{result.refused} refused, "
            f"{result.crashes} crashes, {result.events} events in {result.virtual_ms / 1000:.1f} virtual s, "
            f"{self.cpu_s:.2f} s of CPU, digest {result.digest}"
        )


def current_commit() -> str:
    """Return the short id of the checkout's commit, or "" outside a checkout."""
    command, root = ["git", "rev-parse", "--short", "HEAD"], Path(__file__).parents[2]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False).stdout.strip()


def _initialize_process(level: int) -> None:
    """Warm up a process, so that its first seed is not slower, and disable logging up to `level`."""
    logging.disable(level)
    client()
    warm_up_parsers()


def run(seed: int, scenario: Callable[[int], SwarmResult] = run_seed) -> SeedOutcome:
    began = time.process_time()
    try:
        result, failure = scenario(seed), ""
    except SwarmFailure as error:
        result, failure = None, str(error)
    return SeedOutcome(seed, result, failure, time.process_time() - began)


def run_seeds(
    seeds: Iterator[int], jobs: int, scenario: Callable[[int], SwarmResult] = run_seed
) -> Iterator[SeedOutcome]:
    """Run `scenario` for each seed on `jobs` processes and yield the outcomes. At most one extra seed is queued."""
    if jobs == 1:
        _initialize_process(logging.root.manager.disable)
        for seed in seeds:
            yield run(seed, scenario)
        return
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, spawn, _initialize_process, (logging.root.manager.disable,)) as pool:
        pending: set[Future[SeedOutcome]] = set()
        try:
            for seed in seeds:
                pending.add(pool.submit(run, seed, scenario))
                if len(pending) > jobs:
                    done, pending = wait(pending, return_when=FIRST_COMPLETED)
                    yield from sorted((future.result() for future in done), key=lambda outcome: outcome.seed)
            while pending:
                done, pending = wait(pending, return_when=FIRST_COMPLETED)
                yield from sorted((future.result() for future in done), key=lambda outcome: outcome.seed)
        finally:
            pool.shutdown(cancel_futures=True)
