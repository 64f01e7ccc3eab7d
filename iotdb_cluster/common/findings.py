"""The problems and advice that the subsystems of a node report to its operator."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

NO_INTACT_COPY = "no replica has an intact copy"  # ends the description of such a shard in `nodetool groups`

PROBLEM_MS = 3_600_000  # a rejected write is reported as a problem for this long, ...
REPORTED_MS = 24 * PROBLEM_MS  # ... and as advice for this long


class Finding(NamedTuple):
    """A problem or a piece of advice.

    `wrong` marks a problem that causes harm now or soon. `what` describes the finding and `do` the remedy.
    """

    wrong: bool
    what: str
    do: str

    @classmethod
    def problem(cls, what: str, do: str) -> Finding:
        return cls(True, what, do)

    @classmethod
    def advice(cls, what: str, do: str) -> Finding:
        return cls(False, what, do)

    @property
    def sentence(self) -> str:
        """The finding as a warning for the log, `nodetool status` and the released list of a node's warnings."""
        return f"{self.what}: {self.do}"

    @classmethod
    def from_sentence(cls, sentence: str) -> Finding:
        """Return the problem that another node has sent as a warning."""
        what, _, do = sentence.partition(": ")
        return cls.problem(what, do)

    def at(self, node: str) -> LocatedFinding:
        return LocatedFinding(self.wrong, node, self.what, self.do)


class OutlierFinding(NamedTuple):
    """A finding about the node whose copy of `shard` differs from a majority's. Several nodes may report it."""

    node: int
    shard: tuple[int, int]
    finding: Finding


class LocatedFinding(msgspec.Struct, frozen=True):
    """A finding as `iotdb doctor` and the console show it. `node` is an address, or empty for the whole cluster."""

    wrong: bool
    node: str
    what: str
    do: str
