"""The states that one round of an alert leaves for the next."""

from __future__ import annotations

from enum import Enum, auto


class Order(Enum):
    """What a round evaluates first."""

    PAST_FIRST = auto()  # so that a message has the true start of an episode whose first rows were late
    PRESENT_FIRST = auto()  # the last round ran out of time for its backlog


class Pause(Enum):
    """What followed the last round. A pause is never skipped twice in a row, or late rows would double the rounds."""

    TAKEN = auto()
    SKIPPED = auto()  # an episode was waiting for the next round


class EventCheck(Enum):
    """Whether the outbox has been compared with the stored episodes since the last takeover or failure."""

    DUE = auto()  # no event may be deleted yet
    PROVISIONAL = auto()  # an earlier write could still arrive, so it is repeated when none can
    DONE = auto()
