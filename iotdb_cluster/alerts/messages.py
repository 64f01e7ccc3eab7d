"""The messages of alerts, as text for people and as JSON for webhooks and Alertmanager."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any

import msgspec

from iotdb_cluster.alerts.episode_texts import (
    LISTED_MAX,
    EpisodeTexts,
    by_urgency,
    moment,
    page_url,
    state_text,
    value_text,
)
from iotdb_cluster.alerts.message_facts import (
    TEXT_CHARS_MAX,
    AlertFacts,
    Episode,
    FormerAlert,
    State,
    digest,
    harmless,
    latest_states,
)
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.common.receiver_records import Opening
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.common.wording import count_of, rounded_duration
from iotdb_cluster.runtime.messengers import Incident, Message, ReceiverKind

# Webhooks of chat services refuse more than 28 kB. A proxy before Alertmanager usually accepts 1 MB.
BODY_BYTES_MAX = {ReceiverKind.WEBHOOK: 25_000, ReceiverKind.ALERTMANAGER: 250_000}
OPEN_LIFETIME_MS = HOUR_MS  # after which Alertmanager resolves an alert that was not sent again
# Alertmanager notifies nobody of an alert that is resolved within its group_wait or group_interval. It also lets no
# message bring an end forward, except to the present. A young episode therefore has a fixed, early end.
YOUNG_MS = 15 * 60_000
BRIEF_LIFETIME_MS = 20 * 60_000
NO_FURTHER_MESSAGES = "No further messages follow, not even the ends of open episodes."


def _iso(time_ms: int) -> str:
    return moment(time_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _opening(alert: AlertFacts, episode: Episode) -> Opening:
    """Return the names by which a paging system knows an episode."""
    return episode.opening or Opening(alert.name, tuple(alert.tag_names), tuple(episode.tags), episode.start_ms)


def _listings(sentences: Sequence[str], end: str) -> list[str]:
    """Return ever shorter texts that have the first sentences, and count the others."""
    return [
        "\n\n".join([*sentences[:count], *[f"And {len(sentences) - count} more."] * (len(sentences) > count), end])
        for count in range(LISTED_MAX, 0, -1)
    ]


@dataclass(frozen=True, slots=True)
class Composer:
    """Composes the messages for one receiver at the Unix time `now_ms`. `console` is the address of the web port."""

    kind: ReceiverKind
    cluster: str
    console: str
    now_ms: int

    def _message(
        self,
        title: str,
        text: str,
        is_bad_news: bool,
        fields: Mapping[str, Any],
        alerts: Sequence[Mapping[str, Any]],
        incident: Incident,
    ) -> Message:
        """Return a message with the `fields` for a webhook, the `alerts` for Alertmanager, or the `incident`."""
        body = b""
        if self.kind is ReceiverKind.WEBHOOK:
            body = msgspec.json.encode({**fields, "cluster": self.cluster, "title": title, "text": f"{title}\n{text}"})
        elif self.kind is ReceiverKind.ALERTMANAGER:
            body = msgspec.json.encode(alerts)
        elif self.kind is ReceiverKind.PAGERDUTY:
            return Message(title, text, is_bad_news, incident=incident)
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

    def _incident(self, *subject: object, is_open: bool) -> Incident:
        return Incident(digest(self.cluster, *subject), is_open, not is_open)

    def _page(self, name: str) -> str:
        return page_url(self.console, name)

    # --- episodes -----------------------------------------------------------------------------------------------------

    def first_episodes(self, alert: AlertFacts, events: Sequence[Episode]) -> tuple[int, Message]:
        """Return how many of the first events fit into one message, and that message."""
        count = len(events)
        if self.kind is ReceiverKind.PAGERDUTY:  # late episodes share an incident, so that an import pages only once
            count = max(1, len(list(takewhile(lambda event: event.is_found_late, events))))
        while True:
            message = self.episodes(alert, latest_states(events[:count]))
            size_max = BODY_BYTES_MAX.get(self.kind, 0)
            if len(message.body) <= size_max or count == 1:
                return count, message
            count = max(1, count * size_max // len(message.body))

    def episodes(self, alert: AlertFacts, episodes: Sequence[Episode]) -> Message:
        """Return one message about some episodes of an alert. Its text lists the first few, bad news first."""
        ordered = by_urgency([alert.with_all_tags(episode) for episode in episodes])
        texts = EpisodeTexts(alert, self.console, self.now_ms)
        fields: dict[str, Any] = {}
        alerts = []
        if self.kind is ReceiverKind.WEBHOOK:
            fields = {
                "id": digest(sorted((episode.id, episode.state) for episode in ordered)),
                "type": "episodes",
                "alert": alert.full_name,
                "condition": alert.condition,
                "episodes": [_episode_fields(texts, episode) for episode in ordered],
            }
        elif self.kind is ReceiverKind.ALERTMANAGER:
            alerts = [self._episode_alert(texts, episode) for episode in ordered]
        is_bad_news = any(episode.state is State.OPEN or not episode.was_told for episode in ordered)
        text, *shorter_texts = texts.texts(ordered)
        incident = self._episode_incident(episodes[0])
        message = self._message(texts.title(ordered), text, is_bad_news, fields, alerts, incident)
        return replace(message, shorter_texts=tuple(shorter_texts))

    def _episode_incident(self, episode: Episode) -> Incident:
        is_open = episode.state is State.OPEN
        return Incident(digest(self.cluster, episode.id), is_open or not episode.was_told, not is_open)

    def _episode_alert(self, texts: EpisodeTexts, episode: Episode) -> dict[str, Any]:
        alert, first = texts.alert, _opening(texts.alert, episode)
        labels = {"alertname": first.alert_name, "database": alert.database, "episode": episode.id}
        for tag, value in zip(first.tag_names, first.tags, strict=False):
            label = re.sub(r"\W|^(?=\d)", "_", tag, flags=re.ASCII)
            while label in labels or label == "cluster" or label.startswith("__"):
                label = f"tag_{label}"
            if value:
                labels[label] = value
        entry = self._alert(labels, texts.sentence(episode), self._lifetime_ms(episode), texts.chart_url(episode))
        entry["annotations"] |= {"description": harmless(alert.condition, TEXT_CHARS_MAX), "state": state_text(episode)}
        return entry | {"startsAt": _iso(min(max(episode.start_ms, 0), self.now_ms - 1))}

    def _lifetime_ms(self, episode: Episode) -> int:
        sent_ms = None if episode.opening is None else episode.opening.sent_ms
        if sent_ms is None and not episode.was_told:
            sent_ms = self.now_ms
        if sent_ms is not None and 0 <= self.now_ms - sent_ms < YOUNG_MS:
            return sent_ms + BRIEF_LIFETIME_MS - self.now_ms
        return OPEN_LIFETIME_MS if episode.state is State.OPEN else 0

    def refusal(self, alert: AlertFacts, episode: Episode) -> Message:
        """Return the message that replaces one about an episode which the receiver refuses. It has no tag or value."""
        url = self._page("alerts")
        title = f"An episode of the alert {alert.shown_name} is {episode.state}"
        text = "The receiver has refused the message with its details."
        fields = {"id": digest(episode.id, episode.state, "refused"), "type": "refused", "alert": alert.full_name}
        fields |= {"episode": episode.id, "state": episode.state}
        name = _opening(alert, episode).alert_name
        labels = {"alertname": "EpisodeRefused", "database": alert.database, "alert": name, "episode": episode.id}
        entry = self._alert(labels, f"{title}. {text}", self._lifetime_ms(episode), url)
        return self._message(title, f"{text}\n{url}", True, fields, [entry], self._episode_incident(episode))

    # --- other messages -----------------------------------------------------------------------------------------------

    def failure(self, alert: AlertFacts, error: str | None, since_ms: int, opening: Opening | None = None) -> Message:
        """Return the message that an alert cannot run since a Unix time, or without an error that it runs again."""
        news, text = "runs again", "It now evaluates the readings that it has missed."
        if error is not None:
            news = "cannot run"
            text = f"Its devices are not being watched. The error is: {harmless(error, TEXT_CHARS_MAX)}."
        return self._status(alert, news, text, error, since_ms, alert.name if opening is None else opening.alert_name)

    def obsolete_failure(self, alert: FormerAlert, opening: Opening) -> Message:
        """Return the message that ends the incident of a former alert that could not run."""
        return self._status(alert.facts, alert.fate, NO_FURTHER_MESSAGES, None, opening.start_ms, opening.alert_name)

    def _status(
        self, alert: AlertFacts, news: str, text: str, error: str | None, since_ms: int, first_name: str
    ) -> Message:
        url, title = self._page("alerts"), f"The alert {alert.shown_name} {news}"
        identifier = digest(self.cluster, title, error, since_ms)
        fields = {"id": identifier, "type": "failure", "alert": alert.full_name, "error": error}
        labels = {"alertname": "AlertCannotRun", "database": alert.database, "alert": first_name}
        entry = self._alert(labels, f"{title}. {text}", 0 if error is None else OPEN_LIFETIME_MS, url)
        incident = self._incident("failure", alert.id, is_open=error is not None)
        return self._message(title, f"{text}\n{url}", error is not None, fields, [entry], incident)

    def removal(self, alerts: Sequence[FormerAlert]) -> Message:
        """Return the message that some alerts were dropped, or have lost this receiver."""
        url = self._page("alerts")
        news = [f"The alert {alert.facts.shown_name} {alert.fate}" for alert in alerts]
        identifier = digest(self.cluster, [(alert.facts.id, alert.since_ms) for alert in alerts])
        listed = [{"alert": alert.facts.full_name, "dropped": alert.is_dropped} for alert in alerts]
        entries = [
            self._alert(
                {"alertname": "AlertRemoved", "database": alert.facts.database, "alert": alert.facts.name},
                f"{sentence}. {NO_FURTHER_MESSAGES}",
                BRIEF_LIFETIME_MS,
                url,
            )
            for alert, sentence in zip(alerts, news, strict=True)
        ]
        title = news[0] if len(news) == 1 else f"{len(news)} alerts no longer notify this receiver"
        sentences = [f"{sentence}." for sentence in news] if len(news) > 1 else []
        text, *shorter_texts = _listings(sentences, f"{NO_FURTHER_MESSAGES}\n{url}")
        fields = {"id": identifier, "type": "removed", "alerts": listed}
        message = self._message(title, text, True, fields, entries, Incident(identifier, opens=True, closes=True))
        return replace(message, shorter_texts=tuple(shorter_texts))

    def unjudged(self, alert: AlertFacts, count: int, reason: str) -> Message:
        """Return the message that an alert cannot judge some devices. No later one says that it can."""
        url = self._page("alerts")
        title = f"The alert {alert.shown_name} cannot judge {count_of(count, 'devices')}"
        text = f"They are not being watched: {harmless(reason, TEXT_CHARS_MAX)}."
        identifier = digest(self.cluster, title, reason, self.now_ms // DAY_MS)
        fields = {"id": identifier, "type": "unjudged", "alert": alert.full_name, "devices": count, "reason": reason}
        labels = {"alertname": "DevicesNotJudged", "database": alert.database, "alert": alert.name}
        entry = self._alert(labels, f"{title}. {text}", BRIEF_LIFETIME_MS, url)
        incident = Incident(identifier, opens=True, closes=True)
        return self._message(title, f"{text}\n{url}", True, fields, [entry], incident)

    def problems(self, problems: Mapping[str, LocatedFinding], previous_ms: int) -> Message:
        """Return the message with all current problems of the cluster. The one before it was sent at `previous_ms`."""
        url = self._page("cluster")
        sentences = {
            key: harmless(f"{f'Node {item.node}: ' if item.node else ''}{item.what}: {item.do}", TEXT_CHARS_MAX)
            for key, item in problems.items()
        }
        title = (
            f"The cluster {self.cluster} has {count_of(len(problems), 'problems') if problems else 'no problems now'}"
        )
        listed = [{"id": key, "node": item.node, "what": item.what, "do": item.do} for key, item in problems.items()]
        fields = {"id": digest(self.cluster, sorted(problems), previous_ms), "type": "problems", "problems": listed}
        alerts = [
            self._alert({"alertname": "ClusterProblem", "problem": key}, sentence, YOUNG_MS, url)
            for key, sentence in sentences.items()
        ]
        text, *shorter_texts = _listings(list(sentences.values()), url)
        incident = self._incident("problems", is_open=bool(problems))
        message = self._message(title, text, bool(problems), fields, alerts, incident)
        return replace(message, shorter_texts=tuple(shorter_texts))

    def heartbeat(self, interval_ms: int) -> Message:
        title = f"The cluster {self.cluster} is running"
        text = f"The next heartbeat follows in {rounded_duration(interval_ms)}."
        entry = self._alert({"alertname": "Watchdog"}, title, 2 * interval_ms, self._page("cluster"))
        fields = {"id": digest(self.cluster, "heartbeat", self.now_ms), "type": "heartbeat"}
        return self._message(title, text, False, fields, [entry], self._incident("heartbeat", is_open=False))

    def test(self, receiver: str) -> Message:
        url = self._page("alerts")
        title = f"A test message from the cluster {self.cluster}"
        identifier = digest(self.cluster, "test", self.now_ms)
        entry = self._alert({"alertname": "TestMessage", "test": identifier}, title, YOUNG_MS, url)
        advice = "If this link does not, set the receiver's option console."
        text = f"The receiver {harmless(receiver)} works. {advice}\n{url}"
        incident = self._incident(identifier, is_open=True)
        return self._message(title, text, False, {"id": identifier, "type": "test"}, [entry], incident)


def _episode_fields(texts: EpisodeTexts, episode: Episode) -> dict[str, Any]:
    is_number = not isinstance(episode.worst, float) or math.isfinite(episode.worst)
    return {
        "id": episode.id,
        "state": episode.state,
        "late": episode.is_late,
        "flapping": episode.flaps,
        "tags": dict(zip(texts.alert.tag_names, episode.tags, strict=True)),
        "start": _iso(episode.start_ms),
        "end": None if episode.end_ms is None else _iso(episode.end_ms),
        "worst": episode.worst if is_number else value_text(episode.worst),
        "url": texts.chart_url(episode),
    }
