"""Draws the alerts on the table, and computes their episodes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from operator import attrgetter, itemgetter
from random import Random
from typing import Any, NamedTuple

from tests.installation.model import DOORS, FIELDS, TEMPS, Row
from tests.support.alert_model import ModelAlert

RECEIVER = "night_shift"
ON_VALUES = "warm"
ON_SILENCE = "quiet"
# Each is shorter than the empty time in which a TTL ends, so a span that the cutoff divides is an episode.
VALUE_DELAYS_S = (0, 0, 2, 60, 300)
SILENCE_DELAYS_S = (10, 40, 300, 1_800)
Reading = Mapping[str, Any]  # the fields, tags or attributes of a row


class Episode(NamedTuple):
    """One that starts before the TTL's cutoff has no `worst` here, because that may come from an expired row."""

    unit: str
    start: int
    end: int | None
    worst: float | str | None


class Retirement(NamedTuple):
    """Its times come from the server's clock, which can be finer than a millisecond."""

    unit: str
    start: Fraction
    end: Fraction


class Clock(NamedTuple):
    """The time of an evaluation, and the outages of the cluster until then."""

    now_ms: int
    outages: Sequence[tuple[int, int]] = ()


def draw_value_form(rng: Random, column: str) -> ModelAlert:
    """Return an alert on one field. With two, an episode could depend on the value of an expired row."""
    delay_s = rng.choice(VALUE_DELAYS_S)
    limit = rng.choice((500, 800))

    def form(when: str, until: str = "", /, **meaning: Any) -> ModelAlert:
        text = when + f" FOR {delay_s}s" * bool(delay_s) + f" UNTIL {until}" * bool(until)
        return ModelAlert(text, [column], delay_s * 1000, value=itemgetter(column), **meaning)

    if column == "door":
        return rng.choice(
            (
                form("{door} = 'open'", when=lambda row: row["door"] == "open"),
                form(
                    "{door} = 'open'",
                    "{door} = 'shut'",
                    when=lambda row: row["door"] == "open",
                    until=lambda row: row["door"] == "shut",
                ),
                form(
                    "CAST(CASE {door} WHEN 'open' THEN '1' WHEN 'shut' THEN '0' ELSE {door} END AS INT32) = 1",
                    when=lambda row: row["door"] == "open",
                    fails=lambda row: row["door"] not in ("open", "shut"),
                ),
            )
        )
    warmth = itemgetter("temp")
    return rng.choice(
        (
            form(f"{{temp}} > {limit}", when=lambda row: row["temp"] > limit, margin=warmth),
            form(
                f"{{temp}} >= {limit}",
                "{temp} < 300",
                when=lambda row: row["temp"] >= limit,
                until=lambda row: row["temp"] < 300,
                margin=warmth,
            ),
            form(
                "{temp} < 300 AND {site} <> 'south'",
                when=lambda row: row["temp"] < 300 and row["site"] != "south",
                margin=lambda row: -row["temp"],
            ),
            form(
                f"{{temp}} > {limit} AND model IS NULL",
                when=lambda row: row["temp"] > limit and row["model"] is None,
                margin=warmth,
            ),
            form(
                f"{{temp}} * CAST(CASE WHEN {{temp}} % 4 = 0 THEN 'n/a' ELSE '1' END AS INT32) > {limit}",
                when=lambda row: row["temp"] > limit,
                margin=warmth,
                fails=lambda row: row["temp"] % 4 == 0,
            ),
        )
    )


def draw_silence_form(rng: Random) -> ModelAlert:
    delay_s = rng.choice(SILENCE_DELAYS_S)
    fields = rng.sample(FIELDS, rng.randint(0, 1))
    silent = f"SILENT({''.join(f'{{{name}}}' for name in fields)})"
    if rng.random() < 0.3:
        text = f"{silent} AND model IS NULL FOR {delay_s}s"
        return ModelAlert(text, fields, delay_s * 1000, when=lambda row: row["model"] is None)
    return ModelAlert(f"{silent} FOR {delay_s}s", fields, delay_s * 1000)


def is_reading(form: ModelAlert, row: Reading) -> bool:
    """Return whether a row counts. One for which the condition fails is ignored."""
    return form.is_reading(row) and not form.fails(row)


def clears(form: ModelAlert, reading: Reading) -> bool:
    """Return whether a reading ends an episode."""
    return form.value is None or (not form.when(reading) and form.until(reading))


@dataclass
class AlertModel:
    form: ModelAlert
    owner: str
    episodes: list[Episode] = field(default_factory=list)  # as of the last check
    earlier_episodes: list[Episode] = field(default_factory=list)  # as of the one before
    defined_ms: int = 0  # when it was created or replaced, if that was since the last check
    muted_units: set[str] = field(default_factory=set)  # since the last check

    def expected(
        self,
        rows: Iterable[Row],
        labels: Mapping[str, Reading],
        dated: Mapping[str, Callable[[int], Reading]],
        cutoff: int,
        retirements: Sequence[Retirement],
        clock: Clock,
    ) -> set[Episode]:
        """Return the episodes, given the live rows and each unit's tags and attributes: now, and `dated` by time.

        Those that start before the `cutoff` stay as they were, but one that reaches it ends as the live rows say.
        """
        frozen = [episode._replace(worst=None) for episode in self.episodes if episode.start < cutoff]
        episodes = {episode for episode in frozen if episode.end is not None and episode.end < cutoff}
        continued = {episode.unit: episode for episode in frozen if episode not in episodes}
        readings: dict[str, dict[int, Reading]] = {unit: {} for unit in labels}
        for row in rows:
            readings[row.unit][row.time] = row._asdict()
        for unit, own in readings.items():
            retired = [(each.start, each.end) for each in retirements if each.unit == unit]
            if episode := continued.get(unit):
                end = self._end_of_continued(own, labels[unit], dated[unit], retired)
                episodes.add(episode._replace(end=end))
                own = {} if end is None else self._rows_from(own, end)
            found = self.form.episodes(own, labels[unit], clock.now_ms, retired, clock.outages, dated[unit])
            episodes.update(Episode(unit, *each) for each in found)
        return episodes

    def _rows_from(self, rows: Mapping[int, Reading], time: int) -> dict[int, Reading]:
        """Return the rows from a time on. If a retirement begins then, it hides the value that its end will need."""
        later = {own: row for own, row in rows.items() if own >= time}
        if readings := [own for own, row in rows.items() if own <= time and self.form.is_reading(row)]:
            later[time] = rows[max(readings)]
        return later

    def unjudged_units(self, rows: Iterable[Row], labels: Mapping[str, Reading], retired: Collection[str]) -> set[str]:
        """Return the devices whose last reading fails, or that have none. An alert on values needs a row."""
        form = self.form
        latest: dict[str, Reading | None] = {}
        for row in sorted(rows, key=attrgetter("time")):
            latest[row.unit] = row._asdict() if form.is_reading(row._asdict()) else latest.get(row.unit)

        if form.value is None:
            return {unit for unit in labels if not latest.get(unit) and form.when(labels[unit])} - set(retired)

        def is_watched(unit: str) -> bool:
            (column,) = form.fields
            return any(form.when({**labels[unit], column: value}) for value in (TEMPS if column == "temp" else DOORS))

        unjudged = {unit for unit, reading in latest.items() if (form.fails(reading) if reading else is_watched(unit))}
        return unjudged - set(retired)

    def _end_of_continued(
        self,
        rows: Mapping[int, Reading],
        labels: Reading,
        dated: Callable[[int], Reading],
        retired: Sequence[tuple[int, int]],
    ) -> int | None:
        ends = [
            time
            for time, row in rows.items()
            if is_reading(self.form, row) and clears(self.form, {**row, **labels, **dated(time)})
        ]
        return min([*ends, *(start for start, _ in retired)], default=None)
