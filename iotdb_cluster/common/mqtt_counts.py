"""The counts in which each acknowledged MQTT message, and each of its lines and values, ends exactly once."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

import msgspec

type UnstoredLines = dict[int, int | None]  # by line number, how many values are not stored; None for all


class Fate(IntEnum):
    """What has become of a message, line or value."""

    STORED = 0
    EMPTY = 1  # it has no reading
    REJECTED = 2  # it is neither stored nor kept, and is not sent again
    KEPT = 3
    SKIPPED = 4  # a rule leaves it out, or it is a comment or a copy


class ValueCounts(NamedTuple):
    """The values of a line: those that should be stored, the nulls, and those that a rule leaves out."""

    wanted: int
    empty: int = 0
    skipped: int = 0


class Tally(msgspec.Struct, gc=False):
    """The lines and values of one message after its write. A record of JSON counts as a line.

    Whether the unstored ones are kept or rejected is decided later, for the whole message.
    """

    stored_lines: int = 0
    empty_lines: int = 0
    skipped_lines: int = 0
    unstored_lines: int = 0
    stored_values: int = 0
    empty_values: int = 0
    skipped_values: int = 0
    unstored_values: int = 0

    def add_line(self, values: ValueCounts, stored: int) -> None:
        """Count a line of whose wanted values this many are stored."""
        wanted, empty, skipped = values
        self.stored_values += stored
        self.empty_values += empty
        self.skipped_values += skipped
        self.unstored_values += wanted - stored
        if stored < wanted:
            self.unstored_lines += 1
        elif stored:
            self.stored_lines += 1
        elif skipped:
            self.skipped_lines += 1
        else:
            self.empty_lines += 1

    @property
    def fate_without_error(self) -> Fate:
        """The fate of the message if its write has succeeded."""
        if self.stored_lines:
            return Fate.STORED
        return Fate.SKIPPED if self.skipped_lines else Fate.EMPTY


def unreadable_payload() -> Tally:
    """Return the tally of a payload that cannot be divided: it counts as one line with one value."""
    return Tally(unstored_lines=1, unstored_values=1)


def skipped_payload() -> Tally:
    """Return the tally of a payload that is not read: it counts as one line with one value."""
    return Tally(skipped_lines=1, skipped_values=1)


class FateCounts:
    """The numbers of messages, lines and values, each indexed by `Fate`."""

    def __init__(self) -> None:
        self.messages = [0] * len(Fate)
        self.lines = [0] * len(Fate)
        self.values = [0] * len(Fate)

    def samples(self) -> list[tuple[tuple[str, ...], float]]:
        """Return each count with its unit and the name of its fate."""
        units = {"message": self.messages, "line": self.lines, "value": self.values}
        return [((unit, fate.name.lower()), counts[fate]) for unit, counts in units.items() for fate in Fate]

    def add_unread(self, fate: Fate, messages: int) -> None:
        """Count messages that are not read, each as one line with one value."""
        for counts in self.messages, self.lines, self.values:
            counts[fate] += messages

    def add(self, fate: Fate, tally: Tally) -> None:
        """Count a message with its lines and values."""
        self.messages[fate] += 1
        lines = self.lines
        values = self.values
        lines[Fate.STORED] += tally.stored_lines
        lines[Fate.EMPTY] += tally.empty_lines
        lines[Fate.SKIPPED] += tally.skipped_lines
        values[Fate.STORED] += tally.stored_values
        values[Fate.EMPTY] += tally.empty_values
        values[Fate.SKIPPED] += tally.skipped_values
        if tally.unstored_lines:
            unstored = Fate.KEPT if fate is Fate.KEPT else Fate.REJECTED
            lines[unstored] += tally.unstored_lines
            values[unstored] += tally.unstored_values
