"""Words the episodes of an alert for people."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from urllib.parse import urlencode

from iotdb_cluster.alerts.message_facts import TEXT_CHARS_MAX, AlertFacts, Episode, State, harmless
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.common.wording import rounded_duration

LISTED_MAX = 5  # episodes or problems in a text
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SHOWN_MS = (-62_000 * 10**9, 253_000 * 10**9)  # the times that a date can show


def moment(time_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=min(max(time_ms, _SHOWN_MS[0]), _SHOWN_MS[1]))


def page_url(console: str, name: str) -> str:
    return f"{console}/console/#{name}"


def state_text(episode: Episode) -> str:
    return "late" if episode.is_found_late else episode.state


def value_text(value: float | str | None) -> str:
    return f"{value:.7g}" if isinstance(value, float) else harmless(str(value))


def by_urgency(episodes: Sequence[Episode]) -> list[Episode]:
    """Sort episodes so that bad news comes first, and the newest before the others."""
    return sorted(episodes, key=lambda item: (item.state is not State.OPEN, item.flaps, item.was_told, -item.start_ms))


@dataclass(frozen=True, slots=True)
class EpisodeTexts:
    """The texts about the episodes of an alert at the Unix time `now_ms`. `console` is the address of the web port."""

    alert: AlertFacts
    console: str
    now_ms: int

    def title(self, episodes: Sequence[Episode]) -> str:
        name, counts = self.alert.shown_name, Counter(map(state_text, episodes))
        if all(episode.flaps and episode.tags == episodes[0].tags for episode in episodes):
            return f"FLAPPING {name}: {self._place(episodes[0].tags)}"
        if len(episodes) == 1:
            return f"{next(iter(counts)).upper()} {name}: {self._place(episodes[0].tags)}"
        summary = ", ".join(
            f"{count:,} {'reported late' if state == 'late' else state}" for state, count in counts.items()
        )
        by_tag = zip(*(episode.tags for episode in episodes), strict=True)
        shared = [values[0] if len(set(values)) == 1 else None for values in by_tag]
        return f"{name}: {summary}" + (f" at {self._place(shared)}" if any(shared) else "")

    def texts(self, episodes: Sequence[Episode]) -> list[str]:
        """Return ever shorter texts about sorted episodes. Each names the first devices, and counts the others."""
        entries = self._entries(episodes)
        sentences = [sentence for _, sentence in entries[:LISTED_MAX]]
        links = [self.chart_url(episode) for episode, _ in entries[:LISTED_MAX]]
        overview = page_url(self.console, "alerts")
        comment = [harmless(self.alert.comment, TEXT_CHARS_MAX)] if self.alert.comment else []
        condition = [f"Condition: {harmless(self.alert.condition, TEXT_CHARS_MAX)}"] if self.alert.condition else []

        def listing(count: int, *further_lines: str) -> str:
            rest = [f"And {len(entries) - count:,} more."] if len(entries) > count else []
            return "\n".join([*sentences[:count], *rest, *further_lines])

        paragraphs = [f"{sentence}\n{link}" for sentence, link in zip(sentences, links, strict=True)]
        if len(entries) > LISTED_MAX:
            paragraphs.append(f"And {len(entries) - LISTED_MAX:,} more: {overview}")
        link = links[0] if len(entries) == 1 else overview
        return [
            "\n\n".join([*paragraphs, "\n".join([*comment, *condition])]),
            listing(LISTED_MAX, link, *comment, *condition),
            listing(LISTED_MAX, link, *comment),
            listing(LISTED_MAX, link),
            *(listing(count) for count in range(len(sentences), 0, -1)),
        ]

    def _entries(self, episodes: Sequence[Episode]) -> list[tuple[Episode, str]]:
        """Return the episodes to list, of which only the first few have a sentence. A flapping device has one."""
        counts = Counter(tuple(episode.tags) for episode in episodes if episode.flaps)
        entries: list[tuple[Episode, str]] = []
        for episode in episodes:
            sentence = self.sentence(episode) if len(entries) < LISTED_MAX else ""
            if not episode.flaps:
                entries.append((episode, sentence))
            elif count := counts.pop(tuple(episode.tags), 0):
                earlier = f", with {count:,} episodes in this summary" if count > 1 else ""
                entries.append((episode, f"{sentence} It is flapping{earlier}. Further changes are summarized."))
        return entries

    def sentence(self, episode: Episode) -> str:
        alert, place, start = self.alert, self._place(episode.tags), self._local(episode.start_ms)
        if episode.state is State.WITHDRAWN:
            change = "its readings have arrived" if alert.is_silence else "the readings or the limit have changed"
            reason = episode.reason or f"{change}, the alert was replaced or the device was removed"
            return f"{place}: the episode since {start} is withdrawn, because {reason}."
        worst = "" if episode.worst is None else f", worst value {value_text(episode.worst)}"
        state = "silent" if alert.is_silence else "open" if episode.end_ms is None else "lasted"
        if episode.end_ms is None:
            duration = rounded_duration(max(0, self.now_ms - episode.start_ms))
            return f"{place}: {state} since {start} ({duration}){worst}."
        end, duration = self._local(episode.end_ms), rounded_duration(episode.end_ms - episode.start_ms)
        lateness = " It is over, and was found in readings that arrived late." * episode.is_late
        cause = f" It has ended because {episode.reason}." if episode.reason else ""
        return f"{place}: {state} from {start} to {end} ({duration}){worst}.{cause}{lateness}"

    def chart_url(self, episode: Episode) -> str:
        if self.alert.chart is None:
            return page_url(self.console, "alerts")
        end_ms = self.now_ms if episode.end_ms is None else episode.end_ms
        margin_ms = max(HOUR_MS // 2, (end_ms - episode.start_ms) // 2)
        tests = zip(self.alert.source_tag_names, episode.tags, strict=False)
        parameters = [
            *self.alert.chart.items(),
            *(("where", json.dumps(test, separators=(",", ":"), ensure_ascii=False)) for test in tests),
            ("from", episode.start_ms - margin_ms),
            ("to", min(end_ms + margin_ms, max(end_ms, self.now_ms) + HOUR_MS)),
        ]
        return page_url(self.console, f"explore?{urlencode(parameters)}")

    def _local(self, time_ms: int) -> str:
        local = moment(time_ms).astimezone(self.alert.zone)
        return f"{local:%Y-%m-%d %H:%M} {harmless(local.tzname() or '')}".rstrip()

    def _place(self, tags: Sequence[str | None]) -> str:
        pairs = zip(self.alert.tag_names, tags, strict=True)
        return ", ".join(f"{harmless(name)} {harmless(value)}" for name, value in pairs if value) or "the table"
