"""Derives the records of the incidents that a paging system has open, and the events that end them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import structs

from iotdb_cluster.alerts.message_facts import AlertFacts, Episode, State, latest_states
from iotdb_cluster.common.receiver_records import Opening

FAILURE = "failure"  # the key of the incident that an alert cannot run; the others have the ids of episodes

type Incidents = Mapping[str, Opening]


def with_openings(incidents: Incidents, episodes: Sequence[Episode]) -> list[Episode]:
    return [episode._replace(opening=incidents.get(episode.id)) for episode in episodes]


def new_openings(incidents: Incidents, alert: AlertFacts, episodes: Iterable[Episode]) -> dict[str, Opening]:
    """Return the incidents that a message about these episodes would add."""
    return {
        episode.id: Opening(alert.name, tuple(alert.tag_names), tuple(episode.tags), episode.start_ms)
        for episode in episodes
        if episode.state is State.OPEN and episode.id not in incidents
    }


def changes_after(incidents: Incidents, sent: Sequence[Episode], now_ms: int) -> tuple[dict[str, Opening], list[str]]:
    """Return the incidents that a message has confirmed at a Unix time, and the keys of those that it has ended."""
    confirmed, ended = {}, []
    for episode in latest_states(sent):
        if (opening := incidents.get(episode.id)) is None:
            continue
        if episode.state is not State.OPEN:
            ended.append(episode.id)
        elif opening.sent_ms is None:
            confirmed[episode.id] = structs.replace(opening, sent_ms=0 if episode.was_told else now_ms)
    return confirmed, ended


def withdrawal(key: str, opening: Opening, reason: str) -> Episode:
    """Return the event that ends an incident."""
    return Episode(key, State.WITHDRAWN, opening.tags, opening.start_ms, None, None, False, True, reason=reason)
