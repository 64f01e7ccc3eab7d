"""Untidy readings of a counter, and a naive model of the tolerant `counter_diff`."""

import math
import random
from collections.abc import Iterable, Iterator


def tolerant_steps(
    readings: Iterable[float | None], tolerance: float, rollover: float = math.inf
) -> Iterator[float | None]:
    """Yield the step of each reading by the rules of docs/counters.md."""
    previous = None
    for reading in readings:
        if reading is None or not reading > 0:
            yield None
            continue
        if previous is None:
            yield None
        elif previous < reading <= rollover and previous + rollover - reading <= tolerance:
            yield reading - rollover - previous
        elif reading >= previous - tolerance:
            yield reading - previous
        else:
            yield reading + (rollover - previous if 0.9 * rollover <= previous <= rollover else 0)
        previous = reading


def untidy_meter(rng: random.Random, count: int, rollover: int = 1_000) -> tuple[list[float | None], float]:
    """Return at least `count` readings with runs of dips of up to 2, zeros and nulls, and the true consumption."""
    register = rng.randrange(1, rollover)
    readings: list[float | None] = [register]
    consumed = 0
    while len(readings) < count or not register:
        fault = rng.choice(("dip", "zero", "null", "reset", "", ""))
        for _ in range(rng.randrange(1, 5) if register else 0):
            if fault == "dip":
                readings.append((register - rng.randrange(3)) % rollover)
            elif fault:
                readings.append(None if fault == "null" else 0)
        if fault == "reset" and 100 < register < 0.8 * rollover and rng.random() < 0.2:
            register = 0
        growth = rng.randrange(40)
        consumed += growth
        register = (register + growth) % rollover
        readings.append(register)
    return readings, consumed
