"""A naive model of the episodes of alerts, which looks at one reading at a time.

It is written from docs/alerts.md and docs/alert-reference.md. `RULES` has the sentences that it follows, and a test
fails if the manual no longer has one of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

RULES = (
    "An *episode* begins with the first reading that meets `WHEN`, provided that the condition then holds for the "
    "duration after `FOR`.",
    "It ends with a reading that no longer meets it or, with `UNTIL`, with one that also meets `UNTIL`.",
    "A value lasts until the next one.",
    "A row that lacks a field takes that field's previous value",
    "NaN counts as a missing value, unless a condition applies `isnan` or `isfinite` to the field",
    "A reading for which the condition fails, as with a division by zero, is ignored",
    "Its readings count once they are at most five minutes ahead",
    "**A silence** begins with a device's last reading. The time in which the cluster itself was down does not count.",
    "Retiring ends a device's open episode, and the alert ignores it from then on.",
    "The resumption counts as a reading with the device's latest values",
    "A mute covers the episodes that lie within its times, whenever their rows arrive.",
    "**Each reading keeps the limit of its time.**",
    "A device's first value also applies to its earlier readings.",
    "A row that carries a value has that value, from its own time until the device's next stored row",
    "From the present on, the attribute's value applies",
    "`SILENT` tests the present values",
    "`worst` is the value that was furthest beyond its limit",
)
AHEAD_MS = 300_000
Row = Mapping[str, Any]  # the fields and attributes of one device at one time, with None for null


class ModelEpisode(NamedTuple):
    start: int
    end: int | None
    worst: Any


@dataclass
class ModelAttribute:
    """One attribute of one device. It has `entries` only after a change, and only while it `is_recorded`."""

    value: str | None = None
    entries: dict[int, str | None] = field(default_factory=dict)
    is_recorded: bool = False

    def at(self, time: int) -> str | None:
        earlier = [start for start in self.entries if start <= time]
        return self.entries[max(earlier)] if earlier else self.value

    def write(self, now_ms: int, stored: Collection[int], carried: Mapping[int, str], last: str | None) -> None:
        """Apply an UPDATE or a write, before which the device has rows at the `stored` times."""
        if self.is_recorded and (self.value is not None or self.entries or len(set(carried.values())) > 1):
            near = [time + 1 for time in (*stored, *carried) if time <= now_ms + AHEAD_MS]
            present = max([now_ms, *near, *self.entries])
            self.entries = self.entries or {0: carried[min(carried)] if self.value is None else self.value}
            kept = {time: self.at(time) for time in stored}
            wanted = kept | dict(carried) if self.value is None else dict(carried) | kept
            for time, value in sorted((wanted | {present: last}).items()):
                if time <= present and self.at(time) != value:
                    self.entries[time] = value
            if list(self.entries) == [0]:
                self.entries = {}
        self.value = last


def _is_nan(value: object) -> bool:
    return isinstance(value, float) and math.isnan(value)


def _holds(test: Callable[[Row], bool], row: Row) -> bool:
    """Evaluate a condition, in which a comparison with null raises and counts as false."""
    try:
        return bool(test(row))
    except TypeError:
        return False


@dataclass(frozen=True)
class ModelAlert:
    """The clauses of an alert from WHEN on, and their meaning. Without a `value`, it is an alert on silence.

    `margin` says how bad a row is, and `value` is what is reported of the worst one. The conditions apply `isnan`
    to the fields in `nan_tested`, and raise an error for a row that `fails`.
    """

    text: str
    fields: Sequence[str]
    delay_ms: int
    when: Callable[[Row], bool] = lambda _: True
    until: Callable[[Row], bool] = lambda _: True
    value: Callable[[Row], Any] | None = None
    margin: Callable[[Row], float] = lambda _: 0
    nan_tested: Collection[str] = ()
    fails: Callable[[Row], bool] = lambda _: False

    def episodes(
        self,
        rows: Mapping[int, Row],
        attributes: Row,
        now_ms: int,
        retirements: Iterable[tuple[int, float]] = (),
        outages: Iterable[tuple[int, int]] = (),
        dated: Callable[[int], Row] = lambda _: {},
    ) -> list[ModelEpisode]:
        """Return the episodes of one device. A retirement lasts from its first time until before its second.

        `attributes` are the present ones, and `dated` returns those of a time.
        """
        retirements = list(retirements)
        readings: list[tuple[int, Row | None]] = [(start, None) for start, _ in retirements]
        resumptions = {end for _, end in retirements}
        latest, is_known = dict.fromkeys(self.fields), False
        for time in sorted(time for time in {*rows, *resumptions} if time <= now_ms + AHEAD_MS):
            is_reading = time in rows and self.is_reading(rows[time])
            latest |= self._values(rows.get(time, {}))
            is_known |= is_reading
            is_retired = any(start <= time < end for start, end in retirements)
            if (is_reading or (time in resumptions and is_known)) and not is_retired:
                readings.append((time, {**attributes, **(dated(time) if self.value else {}), **latest}))
        readings.sort(key=lambda reading: reading[0])
        return (
            self._silences(readings, now_ms, list(outages)) if self.value is None else self._breaches(readings, now_ms)
        )

    def _values(self, row: Row) -> dict[str, Any]:
        values = {field: row[field] for field in self.fields if row.get(field) is not None}
        return {field: value for field, value in values.items() if field in self.nan_tested or not _is_nan(value)}

    def is_reading(self, row: Row) -> bool:
        return bool(self._values(row)) or not self.fields

    def _silences(
        self, readings: list[tuple[int, Row | None]], now_ms: int, outages: list[tuple[int, int]]
    ) -> list[ModelEpisode]:
        episodes = []
        for (start, row), (end, _) in pairwise([*readings, (None, None)]):
            stop = now_ms if end is None else min(end, now_ms)
            lost_ms = sum(max(0, min(stop, last + 1) - max(start, first)) for first, last in outages)
            if row is not None and _holds(self.when, row) and stop - start - lost_ms > self.delay_ms:
                episodes.append(ModelEpisode(start, end, None))
        return episodes

    def _breaches(self, readings: list[tuple[int, Row | None]], now_ms: int) -> list[ModelEpisode]:
        episodes = []
        span: list[tuple[int, Row]] = []
        for time, row in readings:
            if row is not None and self.fails(row):
                continue
            is_breach = row is not None and _holds(self.when, row)
            is_episode = bool(span) and time - span[0][0] >= self.delay_ms
            if is_breach or (is_episode and row is not None and not _holds(self.until, row)):
                span.append((time, row))
                continue
            if is_episode:
                episodes.append(ModelEpisode(span[0][0], time, self._worst(span)))
            span = []
        if span and max(now_ms, span[-1][0]) - span[0][0] >= self.delay_ms:
            episodes.append(ModelEpisode(span[0][0], None, self._worst(span)))
        return episodes

    def _worst(self, span: list[tuple[int, Row]]) -> Any:
        def margin(row: Row) -> float:
            return self.margin(row) if _holds(lambda row: not math.isnan(self.margin(row)), row) else -math.inf

        assert self.value is not None
        return self.value(max((row for _, row in span), key=margin))
