"""Untidy readings of a counter, and a naive model of `counter_diff`."""

import math
import random
from collections.abc import Iterable, Iterator


def plain_step(previous: float, reading: float) -> float:
    """Return the step between two readings: a loss of under 1 % is a dip, and no reset ends below 0.

    This is the rule of `strict => false`, and of the default unless the counter returns to its level at once.
    """
    if 100 * (previous - reading) < abs(previous) or reading >= previous:
        return reading - previous
    return reading if reading >= 0 else math.nan


def tolerant_steps(
    readings: Iterable[float | None], tolerance: float, rollover: float = math.inf
) -> Iterator[float | None]:
    """Yield the step of each reading by the rules of docs/counters.md, with `strict => false`."""

    def is_dip(fall: float, level: float) -> bool:
        return fall <= tolerance or (tolerance > 0 and 100 * fall < level)

    previous = None
    for reading in readings:
        if reading is None or not reading > 0:
            yield math.nan if reading is not None and reading < 0 and rollover < math.inf else None
            continue
        if max(reading, previous or 0) > rollover:
            yield math.nan
        elif previous is None:
            yield None
        elif previous < reading and is_dip(previous + rollover - reading, rollover):
            yield reading - rollover - previous
        elif is_dip(previous - reading, previous):
            yield reading - previous
        else:
            yield reading + (rollover - previous if 0.9 * rollover <= previous else 0)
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
