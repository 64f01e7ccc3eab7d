"""Remembers the episodes that a paging system has open, so that they keep their names, and end with their alert."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.alerts.message_facts import AlertFacts, Episode, Opening, State

INCIDENTS_MAX = 20_000  # of one alert at one receiver


class OpenIncidents:
    """The open episodes of one alert at one receiver, as far as this leader knows them."""

    def __init__(self) -> None:
        self._episodes: dict[str, Episode] = {}

    def __bool__(self) -> bool:
        return bool(self._episodes)

    def with_openings(self, episodes: Sequence[Episode]) -> list[Episode]:
        """Return episodes with what is known of their first messages."""
        return [
            episode if (known := self._episodes.get(episode.id)) is None else episode._replace(opening=known.opening)
            for episode in episodes
        ]

    def record(self, alert: AlertFacts, episodes: Sequence[Episode], now_ms: int) -> None:
        """Record that the receiver has got these episodes by a Unix time."""
        for episode in episodes:
            known = self._episodes.pop(episode.id, None)
            if episode.state is State.OPEN and len(self._episodes) < INCIDENTS_MAX:
                opening = known.opening if known else Opening(alert.name, None if episode.was_told else now_ms)
                self._episodes[episode.id] = episode._replace(opening=opening)

    def withdrawals(self, alert: AlertFacts) -> list[Episode]:
        """Return the events that end all incidents. The alert may have gained tags since they began."""
        return [
            episode._replace(
                state=State.WITHDRAWN,
                was_told=True,
                tags=[*episode.tags, *[None] * (len(alert.tag_names) - len(episode.tags))],
            )
            for episode in self._episodes.values()
        ]
