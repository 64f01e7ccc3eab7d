"""Seeded logs for replicated state machines, and the recorded digests of what they produce.

All releases must derive the same outcomes and states from a log, so a recorded line changes only with its generator, or
with an unreleased cluster level. Give a new command logs of its own. A digest shows that behavior has changed, not that
it was right: that is the task of the invariants that each log checks.

`python -m TEST_MODULE record` writes the digests. `python -m TEST_MODULE NAME` prints one log, to compare two commits.
"""

import hashlib
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from iotdb_cluster.common.time_ranges import Intervals, unite

Choices = list[tuple[float, Callable[[], Any]]]  # weights, and functions that draw an entry


class Draws(Random):
    """A source of values from domains so small that they often collide."""

    def one(self, *values: Any) -> Any:
        return self.choice(values)

    def flag(self, probability: float = 0.5) -> bool:
        return self.random() < probability

    def mostly(self, usual: Any, *others: Any) -> Any:
        return usual if self.flag(0.9) else self.choice(others)

    def near(self, number: int) -> int:
        return self.mostly(number, max(0, number - 1), number + 1)

    def known(self, values: Iterable[Any], unknown: Any) -> Any:
        """Return one of the values, or now and then `unknown`."""
        values = list(values)
        return self.choice(values) if values and self.flag(0.95) else unknown

    def some(self, values: Iterable[Any], probability: float = 0.5) -> tuple[Any, ...]:
        return tuple([value for value in values if self.flag(probability)])

    def ranges(self) -> Intervals:
        return unite([((low, low + self.one(0, 3, 9)),) for low in self.some(range(0, 40, 8), 0.3)])

    def entries(self, phases: str, count: int) -> Iterator[Any]:
        """Yield `count` entries per phase. In "a,b+c", the second phase mixes the choices of the methods b and c."""
        for phase in phases.split(","):
            weights, draws = zip(*(item for name in phase.split("+") for item in getattr(self, name)()), strict=True)
            yield from (draw() for draw in self.choices(draws, weights, k=count))


@contextmanager
def replaced(values: Mapping[str, Mapping[str, Any]]) -> Iterator[None]:
    """Replace limits, which are given by module and name."""
    with pytest.MonkeyPatch.context() as patch:
        for module, by_name in values.items():
            for name, value in by_name.items():
                patch.setattr(f"iotdb_cluster.{module}.{name}", value)
        yield


class Recording:
    """The digests of a test module's logs. `run` applies the log of a name, and returns a line for each entry."""

    def __init__(self, test_file: str, names: list[str], run: Callable[[str], list[bytes]]) -> None:
        self.path = Path(test_file).with_name(Path(test_file).stem.removeprefix("test_") + ".txt")
        self.names = names
        self.run = run

    def line(self, name: str) -> str:
        return f"{name} {hashlib.sha256(b''.join(self.run(name))).hexdigest()[:12]}"

    def check(self, name: str) -> None:
        assert self.line(name) in self.path.read_text("utf-8").splitlines(), __doc__

    def main(self) -> None:
        if sys.argv[1] == "record":
            self.path.write_text("".join(f"{self.line(name)}\n" for name in self.names), "utf-8")
        else:
            sys.stdout.buffer.write(b"\n".join(self.run(sys.argv[1])))
