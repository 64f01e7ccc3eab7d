"""The messages of alerts, as text for people and as JSON for webhooks and Alertmanager."""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from enum import StrEnum
from typing import Any, NamedTuple
from urllib.parse import urlencode

import msgspec

from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.common.wording import count_of, rounded_duration
from iotdb_cluster.runtime.messengers import Message, ReceiverKind

LISTED_MAX = 5  # episodes or problems in a text
QUOTED_CHARS_MAX = 60  # of a tag or a value in a text
TEXT_CHARS_MAX = 400  # of a comment, a condition, an error or an alert's name
OPEN_LIFETIME_MS = DAY_MS  # after which Alertmanager resolves an alert that was not sent again
# Alertmanager notifies nobody of an alert that is resolved within its group_wait or group_interval.
BRIEF_LIFETIME_MS = 15 * 60_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SHOWN_MS = (-62_000 * 10**9, 253_000 * 10**9)  # the times that a date can show
# Chat services take these for mentions, links or formatting even in plain text, so they become their fullwidth forms.
_HARMLESS = {ord(character): ord(character) + 0xFEE0 for character in "<>@[]`*~|&\\"}
_LINK_START = re.compile(r":(?=//)|(?<=www)\.", re.IGNORECASE)


class State(StrEnum):
    OPEN = "open"
    ENDED = "ended"
    WITHDRAWN = "withdrawn"


class Episode(NamedTuple):
    """An episode in a message. It `is_late` if it was found long after its end. It `was_told` as open before."""

    id: str
    state: State
    tags: Sequence[str | None]
    start_ms: int
    end_ms: int | None
    worst: float | str | None
    is_late: bool
    was_told: bool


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

    @property
    def full_name(self) -> str:
        return f"{self.database}.{self.name}"

    @property
    def shown_name(self) -> str:
        return _harmless(self.full_name, TEXT_CHARS_MAX)


def digest(*parts: object) -> str:
    """Return a short identifier of some values."""
    return hashlib.sha256(msgspec.json.encode(parts)).hexdigest()[:20]


def _harmless(text: str, chars_max: int = QUOTED_CHARS_MAX) -> str:
    """Return a text that a user or device has chosen as one short line, which no service takes for markup.

    Every such text that people read passes through here. The fields and labels for programs keep it as it is, in JSON.
    """
    shown = "".join(character if character.isprintable() else " " for character in text[:chars_max])
    shown = _LINK_START.sub(lambda match: chr(ord(match[0]) + 0xFEE0), shown.translate(_HARMLESS))
    return shown + "..." * (len(text) > chars_max)


def _moment(time_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=min(max(time_ms, _SHOWN_MS[0]), _SHOWN_MS[1]))


def _iso(time_ms: int) -> str:
    return _moment(time_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")


@dataclass(frozen=True, slots=True)
class Composer:
    """Composes the messages for one receiver at the Unix time `now_ms`. `console` is the address of the web port."""

    kind: ReceiverKind
    cluster: str
    console: str
    now_ms: int

    def _message(
        self, title: str, text: str, is_bad_news: bool, fields: Mapping[str, Any], alerts: Sequence[Mapping[str, Any]]
    ) -> Message:
        """Return a message with the `fields` for a webhook, or with the `alerts` for Alertmanager."""
        body = b""
        if self.kind is ReceiverKind.WEBHOOK:
            body = msgspec.json.encode({**fields, "cluster": self.cluster, "title": title, "text": f"{title}\n{text}"})
        elif self.kind is ReceiverKind.ALERTMANAGER:
            body = msgspec.json.encode(alerts)
        return Message(title, text, is_bad_news, body)

    def _alert(self, labels: Mapping[str, str], summary: str, lifetime_ms: int, url: str) -> dict[str, Any]:
        """Return an alert for Alertmanager. Without a lifetime, it is resolved."""
        return {
            "labels": {**labels, "cluster": self.cluster},
            "annotations": {"summary": summary},
            "startsAt": _iso(self.now_ms - 1),
            "endsAt": _iso(self.now_ms + lifetime_ms),
            "generatorURL": url,
        }

    def _page(self, name: str) -> str:
        return f"{self.console}/console/#{name}"

    # --- episodes -----------------------------------------------------------------------------------------------------

    def episodes(self, alert: AlertFacts, episodes: Sequence[Episode]) -> Message:
        """Return one message about some episodes of an alert. Its text lists the first few, bad news first."""
        ordered = sorted(episodes, key=lambda episode: (episode.state is not State.OPEN, episode.was_told))
        lines = [_harmless(alert.comment, TEXT_CHARS_MAX)] if alert.comment else []
        lines.append(f"Condition: {_harmless(alert.condition, TEXT_CHARS_MAX)}")
        for episode in ordered[:LISTED_MAX]:
            lines += "", self._sentence(alert, episode), self._chart_url(alert, episode)
        if len(ordered) > LISTED_MAX:
            lines += "", f"And {len(ordered) - LISTED_MAX:,} more: {self._page('alerts')}"
        fields: dict[str, Any] = {}
        alerts = []
        if self.kind is ReceiverKind.WEBHOOK:
            fields = {
                "id": digest(sorted((episode.id, episode.state) for episode in ordered)),
                "type": "episodes",
                "alert": alert.full_name,
                "condition": alert.condition,
                "episodes": [self._episode_fields(alert, episode) for episode in ordered],
            }
        elif self.kind is ReceiverKind.ALERTMANAGER:
            alerts = [self._episode_alert(alert, episode) for episode in ordered]
        is_bad_news = any(episode.state is State.OPEN or not episode.was_told for episode in ordered)
        return self._message(self._title(alert, ordered), "\n".join(lines), is_bad_news, fields, alerts)

    def _title(self, alert: AlertFacts, episodes: Sequence[Episode]) -> str:
        counts = Counter(map(_state_text, episodes))
        if len(episodes) == 1:
            return f"{next(iter(counts)).upper()} {alert.shown_name}: {_place(alert, episodes[0].tags)}"
        summary = ", ".join(
            f"{count:,} {'reported late' if state == 'late' else state}" for state, count in counts.items()
        )
        by_tag = zip(*(episode.tags for episode in episodes), strict=True)
        shared = [values[0] if len(set(values)) == 1 else None for values in by_tag]
        return f"{alert.shown_name}: {summary}" + (f" at {_place(alert, shared)}" if any(shared) else "")

    def _sentence(self, alert: AlertFacts, episode: Episode) -> str:
        place, start = _place(alert, episode.tags), self._local(episode.start_ms, alert.zone)
        if episode.state is State.WITHDRAWN:
            reason = "its readings have arrived" if alert.is_silence else "the readings or the limit have changed"
            return f"{place}: the episode since {start} is withdrawn, because {reason} or the device was removed."
        worst = "" if episode.worst is None else f", worst value {_value_text(episode.worst)}"
        state = "silent" if alert.is_silence else "open" if episode.end_ms is None else "lasted"
        if episode.end_ms is None:
            duration = rounded_duration(max(0, self.now_ms - episode.start_ms))
            return f"{place}: {state} since {start} ({duration}){worst}."
        end, duration = self._local(episode.end_ms, alert.zone), rounded_duration(episode.end_ms - episode.start_ms)
        lateness = " It is over, and was found in readings that arrived late." * episode.is_late
        return f"{place}: {state} from {start} to {end} ({duration}){worst}.{lateness}"

    def _local(self, time_ms: int, zone: tzinfo) -> str:
        moment = _moment(time_ms).astimezone(zone)
        return f"{moment:%Y-%m-%d %H:%M} {_harmless(moment.tzname() or '')}".rstrip()

    def _chart_url(self, alert: AlertFacts, episode: Episode) -> str:
        if alert.chart is None:
            return self._page("alerts")
        end_ms = self.now_ms if episode.end_ms is None else episode.end_ms
        margin_ms = max(HOUR_MS // 2, (end_ms - episode.start_ms) // 2)
        tests = zip(alert.source_tag_names, episode.tags, strict=False)
        parameters = [
            *alert.chart.items(),
            *(("where", json.dumps(test, separators=(",", ":"), ensure_ascii=False)) for test in tests),
            ("from", episode.start_ms - margin_ms),
            ("to", min(end_ms + margin_ms, max(end_ms, self.now_ms) + HOUR_MS)),
        ]
        return self._page(f"explore?{urlencode(parameters)}")

    def _episode_fields(self, alert: AlertFacts, episode: Episode) -> dict[str, Any]:
        is_number = not isinstance(episode.worst, float) or math.isfinite(episode.worst)
        return {
            "id": episode.id,
            "state": episode.state,
            "late": episode.is_late,
            "tags": dict(zip(alert.tag_names, episode.tags, strict=True)),
            "start": _iso(episode.start_ms),
            "end": None if episode.end_ms is None else _iso(episode.end_ms),
            "worst": episode.worst if is_number else _value_text(episode.worst),
            "url": self._chart_url(alert, episode),
        }

    def _episode_alert(self, alert: AlertFacts, episode: Episode) -> dict[str, Any]:
        labels = {"alertname": alert.name, "database": alert.database, "episode": episode.id}
        for name, value in zip(alert.tag_names, episode.tags, strict=True):
            label = re.sub(r"\W|^(?=\d)", "_", name, flags=re.ASCII)
            while label in labels or label == "cluster" or label.startswith("__"):
                label = f"tag_{label}"
            if value:
                labels[label] = value
        lifetime_ms = OPEN_LIFETIME_MS if episode.state is State.OPEN else 0 if episode.was_told else BRIEF_LIFETIME_MS
        entry = self._alert(labels, self._sentence(alert, episode), lifetime_ms, self._chart_url(alert, episode))
        entry["annotations"] |= {
            "description": _harmless(alert.condition, TEXT_CHARS_MAX),
            "state": _state_text(episode),
        }
        return entry | {"startsAt": _iso(min(max(episode.start_ms, 0), self.now_ms - 1))}

    # --- other messages -----------------------------------------------------------------------------------------------

    def failure(self, alert: AlertFacts, error: str | None) -> Message:
        """Return the message that an alert cannot run, or without an error that it runs again."""
        url = self._page("alerts")
        title = f"The alert {alert.shown_name} {'runs again' if error is None else 'cannot run'}"
        text = "It now evaluates the readings that it has missed."
        if error is not None:
            text = f"Its devices are not being watched. The error is: {_harmless(error, TEXT_CHARS_MAX)}."
        fields = {"id": digest(self.cluster, title, error), "type": "failure", "alert": alert.full_name, "error": error}
        labels = {"alertname": "AlertCannotRun", "database": alert.database, "alert": alert.name}
        entry = self._alert(labels, f"{title}. {text}", 0 if error is None else OPEN_LIFETIME_MS, url)
        return self._message(title, f"{text}\n{url}", error is not None, fields, [entry])

    def problems(self, problems: Mapping[str, LocatedFinding]) -> Message:
        """Return the message with all current problems of the cluster, by their identifiers."""
        url = self._page("cluster")
        sentences = {
            key: _harmless(f"{f'Node {item.node}: ' if item.node else ''}{item.what}: {item.do}", TEXT_CHARS_MAX)
            for key, item in problems.items()
        }
        lines = list(sentences.values())[:LISTED_MAX]
        if len(problems) > LISTED_MAX:
            lines.append(f"And {len(problems) - LISTED_MAX} more.")
        title = (
            f"The cluster {self.cluster} has {count_of(len(problems), 'problems') if problems else 'no problems now'}"
        )
        listed = [{"id": key, "node": item.node, "what": item.what, "do": item.do} for key, item in problems.items()]
        fields = {"id": digest(self.cluster, sorted(problems)), "type": "problems", "problems": listed}
        alerts = [
            self._alert({"alertname": "ClusterProblem", "problem": key}, sentence, BRIEF_LIFETIME_MS, url)
            for key, sentence in sentences.items()
        ]
        return self._message(title, "\n\n".join([*lines, url]), bool(problems), fields, alerts)

    def heartbeat(self, interval_ms: int) -> Message:
        title = f"The cluster {self.cluster} is running"
        text = f"The next heartbeat follows in {rounded_duration(interval_ms)}."
        entry = self._alert({"alertname": "Watchdog"}, title, 2 * interval_ms, self._page("cluster"))
        fields = {"id": digest(self.cluster, "heartbeat", self.now_ms), "type": "heartbeat"}
        return self._message(title, text, False, fields, [entry])

    def test(self, receiver: str) -> Message:
        url = self._page("alerts")
        title = f"A test message from the cluster {self.cluster}"
        identifier = digest(self.cluster, "test", self.now_ms)
        entry = self._alert({"alertname": "TestMessage", "test": identifier}, title, BRIEF_LIFETIME_MS, url)
        advice = "If this link does not, set the receiver's option console."
        text = f"The receiver {_harmless(receiver)} works. {advice}\n{url}"
        return self._message(title, text, False, {"id": identifier, "type": "test"}, [entry])


def _state_text(episode: Episode) -> str:
    return "late" if episode.is_late and not episode.was_told else episode.state


def _place(alert: AlertFacts, tags: Sequence[str | None]) -> str:
    pairs = zip(alert.tag_names, tags, strict=True)
    return ", ".join(f"{_harmless(name)} {_harmless(value)}" for name, value in pairs if value) or "the table"


def _value_text(value: float | str | None) -> str:
    return f"{value:.7g}" if isinstance(value, float) else _harmless(str(value))
