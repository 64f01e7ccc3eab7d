"""Decides which entries a write adds to the history of one attribute. Importing this module loads Arrow."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.histories.timelines import NO_VALUE, Timeline


def is_set(values: Array) -> BoolArray:
    flags: BoolArray = np.not_equal(values, np.array(None))
    return flags


class WrittenValues(NamedTuple):
    """The values that some `rows` carry, and for each device the attribute's `last` one, or None if it stays."""

    rows: Timeline
    last: Array


class NewEntries(NamedTuple):
    """The `changes` of a write, and the `origins`: the values that applied before, for devices that lacked an entry."""

    origins: Timeline
    changes: Timeline


class StoredState(NamedTuple):
    """What some devices have before a write. `current` are their attributes, with None for null.

    `history` has each device's first entry, and all that apply from the write's first time on. No row before
    `visible_from` matters. The write takes effect at each device's time in `presents`, which follows its rows.
    """

    history: Timeline
    current: Array
    presents: Int64Array
    visible_from: int

    def origins(self, written: WrittenValues) -> Timeline:
        """Return an entry for each device whose earliest rows are judged by its attribute. A first value counts too."""
        rows, devices = written.rows, np.arange(len(self.current))
        values = np.where(is_set(self.current), self.current, written.last)
        times = np.zeros(len(devices), np.int64)
        owners, firsts = np.unique(rows.devices, return_index=True)
        values[owners] = np.where(is_set(self.current[owners]), self.current[owners], rows.values[firsts])
        times[owners] = np.minimum(0, np.maximum(rows.times[firsts], INT64_MIN + 1) - 1)
        earlier = self.history.values_at(devices, times)
        values = np.where(is_set(earlier), earlier, values)
        is_covered = self.history.latest(devices, np.maximum(times, self.visible_from)) >= 0
        return Timeline(devices, times, values)[~is_covered & is_set(values)]

    def differing_rows(self, written: WrittenValues) -> Timeline:
        """Return the rows that carry another value than applies at their time."""
        rows = written.rows[written.rows.times < self.presents[written.rows.devices]]
        return rows[(self.history | self.origins(written)).values_at(rows.devices, rows.times) != rows.values]

    def new_entries(self, written: WrittenValues, stored_rows: Timeline) -> NewEntries:
        """Return the entries for a write. `stored_rows` has the stored row after each of the `differing_rows`.

        Each written row gets the value that it carries, each stored row keeps its own, and from the present on, the
        last value applies.
        """
        origins = self.origins(written)
        old = self.history | origins
        kept = Timeline(stored_rows.devices, stored_rows.times, old.values_at(stored_rows.devices, stored_rows.times))
        carried = written.rows[written.rows.times < self.presents[written.rows.devices]]
        endings = Timeline(np.arange(len(self.current)), self.presents, written.last)[is_set(written.last)]
        wanted = kept[is_set(kept.values)] | carried | endings

        # An entry is needed if it replaces another value at its own time, or else if it differs from the one before.
        before = (old | wanted).values_at(wanted.devices, np.maximum(wanted.times, INT64_MIN + 1) - 1)
        replaced = np.where(old.has_times_of(wanted), old.values_at(wanted.devices, wanted.times), before)
        changes = wanted[wanted.values != replaced]

        has_changed = is_set(self.current) & is_set(written.last) & (self.current != written.last)
        has_changed[changes.devices] = True
        return NewEntries(origins[has_changed[origins.devices]], changes)


def presents_of(history: Timeline, rows: Timeline, last_row_times: Int64Array, now: int, horizon: int) -> Int64Array:
    """Return the time from which a change applies to each device: `now`, unless a row or an entry is a little ahead.

    `last_row_times` are those of the stored rows. Rows after the `horizon` do not count yet.
    """
    presents = np.maximum(last_row_times, now - 1) + 1
    for timeline, step in ((rows, 1), (history, 0)):
        near = timeline[timeline.times <= min(horizon + 1 - step, INT64_MAX)]
        np.maximum.at(presents, near.devices, near.times + step)
    return presents


def as_entries(values: Array) -> Array:
    """Return the values of attributes as their entries have them."""
    return np.where(is_set(values), values, NO_VALUE)
