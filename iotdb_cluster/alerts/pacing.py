"""Delays the messages about late episodes and flapping devices, so that neither floods a receiver."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from iotdb_cluster.alerts.message_facts import Episode
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS

LATE_BURST = 5  # messages with only late episodes that are sent at once; then one follows ...
LATE_GAP_MS = 600_000  # ... this often, so that an import sends no flood
FLAP_MESSAGES = 6  # a device flaps from this many messages about it ...
UNJUDGED_DELAY_MS = 60_000  # in which a new device usually gets its attributes
UNJUDGED_GAP_MS = HOUR_MS
STEADY_MS = 600_000  # ... until it has not changed for this long
SUMMARY_GAPS_MS = (120_000, 300_000, 900_000, 1_800_000, HOUR_MS)  # the last is repeated
DEVICES_MAX = 20_000  # whose messages are counted


class _Changes(NamedTuple):
    """The number of messages about a device since it was last steady, and the Unix time of its latest event."""

    messages: int
    noted_ms: int


class Pacing:
    """Decides when the waiting events of one alert go to one receiver. Times are Unix times.

    Events are only ever delayed, and any other event takes the delayed ones with it.
    """

    def __init__(self, *, summarizes: bool) -> None:
        self._summarizes = summarizes
        self._late_due_ms = -math.inf
        self._summary_due_ms = -math.inf
        self._summaries = 0
        self._devices: dict[tuple[str | None, ...], _Changes] = {}  # the most recent last

    def delay_ms(self, events: Sequence[Episode], now_ms: int) -> float:
        """Return for how long the events may still wait."""
        due_ms = self._late_due_ms if any(event.is_found_late for event in events) else math.inf
        for changes in self._counted(events).values():
            is_known = changes.messages > FLAP_MESSAGES  # to the receiver, as flapping
            due_ms = min(due_ms, self._summary_due_ms, changes.noted_ms + STEADY_MS) if is_known else -math.inf
        return min(max(0, due_ms - now_ms), SUMMARY_GAPS_MS[-1])  # the clock may have been set back

    def marked(self, events: Sequence[Episode], now_ms: int) -> list[Episode]:
        """Return the events, and mark those of devices that are still flapping."""
        flapping = {
            device
            for device, changes in self._counted(events).items()
            if changes.messages >= FLAP_MESSAGES and now_ms < changes.noted_ms + STEADY_MS
        }
        return [event._replace(flaps=True) if tuple(event.tags) in flapping else event for event in events]

    def record(self, events: Sequence[Episode], now_ms: int) -> None:
        """Record that marked events were sent."""
        if all(event.is_found_late for event in events):
            self._late_due_ms = max(self._late_due_ms, now_ms - (LATE_BURST - 1) * LATE_GAP_MS) + LATE_GAP_MS
        if not self._summarizes:
            return
        for device, changes in self._counted(events).items():
            self._devices.pop(device, None)
            self._devices[device] = changes
        recent = {device: item for device, item in self._devices.items() if now_ms < item.noted_ms + STEADY_MS}
        self._devices = dict(islice(recent.items(), max(0, len(recent) - DEVICES_MAX), None))
        if not any(event.flaps for event in events):
            self._summaries *= any(item.messages >= FLAP_MESSAGES for item in self._devices.values())
        elif now_ms >= self._summary_due_ms or not self._summaries:
            self._summary_due_ms = now_ms + SUMMARY_GAPS_MS[min(self._summaries, len(SUMMARY_GAPS_MS) - 1)]
            self._summaries += 1

    def _counted(self, events: Sequence[Episode]) -> dict[tuple[str | None, ...], _Changes]:
        """Return the changes of the events' devices as they would be after one more message."""
        counted: dict[tuple[str | None, ...], _Changes] = {}
        for event in events:
            if event.is_found_late:
                continue
            device = tuple(event.tags)
            if (changes := counted.get(device)) is None:
                earlier = self._devices.get(device, _Changes(0, event.noted_ms))
                changes = earlier._replace(messages=earlier.messages + 1)
            was_steady = event.noted_ms >= changes.noted_ms + STEADY_MS
            counted[device] = _Changes(1 if was_steady else changes.messages, event.noted_ms)
        return counted


class UnjudgedPacing:
    """Decides when a receiver hears of the devices that an alert cannot judge: when they are more than it knows of.

    `told_count` falls only after a day, so that a machine whose condition fails each night is reported once.
    """

    def __init__(self, told_count: int, now_ms: float) -> None:
        self.told_count = told_count
        self._greatest = 0  # count since `_day_end_ms` was set
        self._day_end_ms = now_ms + DAY_MS
        self._due_ms = math.inf
        self._gap_end_ms = -math.inf

    def due_ms(self, count: int, now_ms: float) -> float:
        """Note the present number of devices, and return when to send it. Times are on the monotonic clock."""
        self._greatest = max(self._greatest, count)
        if now_ms >= self._day_end_ms:
            self.told_count = min(self.told_count, self._greatest)
            self._greatest, self._day_end_ms = count, now_ms + DAY_MS
        self._due_ms = min(self._due_ms, now_ms + UNJUDGED_DELAY_MS) if count > self.told_count else math.inf
        return max(self._due_ms, self._gap_end_ms)

    def record(self, count: int, now_ms: float) -> None:
        self.told_count, self._due_ms, self._gap_end_ms = count, math.inf, now_ms + UNJUDGED_GAP_MS
