"""What messages say about an alert and its episodes."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import tzinfo
from enum import StrEnum
from typing import NamedTuple

import msgspec

from iotdb_cluster.common.receiver_records import Opening

QUOTED_CHARS_MAX = 60  # of a tag or a value in a text
TEXT_CHARS_MAX = 400  # of a comment, a condition, an error or an alert's name
# Chat services take these for mentions, links or formatting even in plain text, so they become their fullwidth forms.
_HARMLESS = {ord(character): ord(character) + 0xFEE0 for character in "<>@[]`*~|&\\"}
_LINK_START = re.compile(r":(?=//)|(?<=www)\.", re.IGNORECASE)


class State(StrEnum):
    OPEN = "open"
    ENDED = "ended"
    WITHDRAWN = "withdrawn"


class Episode(NamedTuple):
    """An episode in a message. It `is_late` if it was found long after its end. It `was_told` as open before.

    Its event has a `number` and a Unix time `noted_ms`. Its device `flaps` if it keeps starting new episodes.
    A `reason` says why it has ended or is withdrawn, if its readings are not the cause.
    """

    id: str
    state: State
    tags: Sequence[str | None]
    start_ms: int
    end_ms: int | None
    worst: float | str | None
    is_late: bool
    was_told: bool
    number: int = 0
    noted_ms: int = 0
    flaps: bool = False
    opening: Opening | None = None
    reason: str = ""

    @property
    def is_found_late(self) -> bool:
        return self.is_late and not self.was_told


@dataclass(frozen=True, slots=True)
class AlertFacts:
    """What messages say about an alert. `chart` has the parameters of its source in the console, if that exists."""

    database: str
    name: str
    condition: str
    comment: str | None
    is_silence: bool
    zone: tzinfo
    tag_names: Sequence[str]
    source_tag_names: Sequence[str]
    chart: Mapping[str, str] | None
    id: int = 0

    @property
    def full_name(self) -> str:
        return f"{self.database}.{self.name}"

    @property
    def shown_name(self) -> str:
        return harmless(self.full_name, TEXT_CHARS_MAX)

    def with_all_tags(self, episode: Episode) -> Episode:
        """Return an episode with nulls for the tags that the alert has gained since it was read."""
        return episode._replace(tags=[*episode.tags, *[None] * (len(self.tag_names) - len(episode.tags))])


class FormerAlert(NamedTuple):
    """An alert that notified a receiver from the Unix time `since_ms`, and no longer does."""

    facts: AlertFacts
    is_dropped: bool
    since_ms: int

    @property
    def fate(self) -> str:
        return "was dropped" if self.is_dropped else "no longer notifies this receiver"


def digest(*parts: object) -> str:
    """Return a short identifier of some values."""
    return hashlib.sha256(msgspec.json.encode(parts)).hexdigest()[:20]


def harmless(text: str, chars_max: int = QUOTED_CHARS_MAX) -> str:
    """Return a text that a user or device has chosen as one short line, which no service takes for markup.

    Every such text that people read passes through here. The fields and labels for programs keep it as it is, in JSON.
    """
    shown = "".join(character if character.isprintable() else " " for character in text[:chars_max])
    shown = _LINK_START.sub(lambda match: chr(ord(match[0]) + 0xFEE0), shown.translate(_HARMLESS))
    return shown + "..." * (len(text) > chars_max)


def latest_states(events: Iterable[Episode]) -> list[Episode]:
    """Return the last event of each episode. One that opens among these events has not been told yet."""
    latest: dict[str, Episode] = {}
    for event in events:
        latest[event.id] = event._replace(was_told=latest[event.id].was_told) if event.id in latest else event
    return list(latest.values())
