"""What the receiver has been told, and what the alerts may have seen since it was last compared with them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from tests.installation.alerts import Episode, Retirement
from tests.installation.evidence import Evidence
from tests.installation.model import States, merged
from tests.installation.times import parse_time
from tests.installation.webhooks import Webhook
from tests.support.alert_model import ModelAlert


class Notice(NamedTuple):
    """An episode in a message."""

    id: str
    state: str
    is_late: bool
    episode: Episode


@dataclass
class Told:
    """The messages about one alert."""

    notices: list[Notice] = field(default_factory=list)
    checked: int = 0  # the number of notices that are known to be supported
    forgotten: int = 0  # the number of notices from a cluster that was lost or rolled back since
    late_messages: int = 0  # with only late episodes
    flapping_units: set[str] = field(default_factory=set)  # that were ever called so
    error: str | None = None

    def latest(self) -> dict[str, Notice]:
        """Return the last notice of each episode that the present cluster has sent."""
        return {notice.id: notice for notice in self.notices[self.forgotten :]}

    def open_units(self) -> list[str]:
        return sorted(notice.episode.unit for notice in self.latest().values() if notice.state == "open")

    def formerly_open_units(self) -> set[str]:
        """Return the units with an episode that a restored cluster may take for told."""
        latest = self.latest()
        earlier = (notice for notice in self.notices[: self.forgotten] if notice.id not in latest)
        return {notice.episode.unit for notice in earlier}


@dataclass
class Period:
    """All that was possible between two checks."""

    states: States = field(default_factory=dict)
    forms: defaultdict[str, list[ModelAlert]] = field(default_factory=lambda: defaultdict(list))  # by alert
    clock_step_ms: int = 0
    has_restore: bool = False


class Inbox:
    def __init__(self, webhook: Webhook) -> None:
        self.webhook = webhook
        self.told: defaultdict[str, Told] = defaultdict(Told)  # by the full name of the alert
        self.periods = [Period()]
        self.retirements: defaultdict[str, set[Retirement]] = defaultdict(set)  # all that each alert has had
        self.message_count = 0

    def receive(self) -> None:
        for body in self.webhook.bodies(self.message_count):
            self.message_count += 1
            if body["type"] == "failure":
                self.told[body["alert"]].error = body["error"]
            elif body["type"] == "episodes":
                notices = list(map(_notice, body["episodes"]))
                told = self.told[body["alert"]]
                told.notices += notices
                told.flapping_units.update(each["tags"]["unit"] for each in body["episodes"] if each.get("flapping"))
                told.late_messages += all(notice.is_late for notice in notices)

    def record_loss(self) -> None:
        """Record that the edge has gone back to an earlier state, and so does not know what it has sent since."""
        self.receive()
        self.periods[-1].has_restore = True
        for told in self.told.values():
            told.forgotten, told.error = len(told.notices), None

    def evidence(self, name: str, periods: Sequence[Period]) -> Evidence:
        states = periods[0].states
        for period in periods[1:]:
            states = merged(states, period.states)
        forms = {form.text: form for period in periods for form in period.forms[name]}
        return Evidence(list(forms.values()), states, sorted(self.retirements[name]))

    def recent(self, count: int) -> Sequence[Period]:
        """Return the last periods, or all if a restore in these may have brought back the work of any."""
        periods = self.periods[-count:]
        return self.periods if any(period.has_restore for period in periods) else periods


def overlaps(episode: Episode, low: float, end: float) -> bool:
    return episode.start < end and (inf if episode.end is None else max(episode.end, episode.start + 1)) > low


def _notice(fields: dict[str, Any]) -> Notice:
    end = fields["end"] and parse_time(fields["end"])
    episode = Episode(fields["tags"]["unit"], parse_time(fields["start"]), end, fields["worst"])
    return Notice(fields["id"], fields["state"], fields["late"], episode)
