"""The growing pauses between the attempts of an operation that keeps failing."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

_DOUBLINGS_MAX = 32  # reaches any limit, and keeps a long outage from overflowing a float


class Backoff(NamedTuple):
    """A limit for pauses that starts at `first_ms` and doubles with each failure, up to `longest_ms`.

    A pause is drawn from the upper half of its limit, so that callers that fail together do not retry together.
    """

    first_ms: float
    longest_ms: float

    def pause_ms(self, failures: int, random: Random) -> float:
        """Return the pause after this many failures in a row, which is 0 after none."""
        if not failures:
            return 0.0
        limit_ms = min(self.first_ms * 2.0 ** min(failures - 1, _DOUBLINGS_MAX), self.longest_ms)
        return limit_ms * random.uniform(0.5, 1)
