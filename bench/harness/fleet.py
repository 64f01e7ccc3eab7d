"""A generated fleet of devices, its queries, and their expected results, computed with numpy.

Every device has ten measurements, in slots 0 to 9, and sends one row per tick. A cell is stored here as a level from
1,000 to 10,000, which `numbers` maps to a value of the measurement's type.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from bench.harness.thrift import DOUBLE

TYPE_NAMES = ("BOOLEAN", "INT32", "INT64", "FLOAT", "DOUBLE", "TEXT")
PREFIXES = "bnlfst"  # by type; a measurement is named by its type and slot, as in s0 or t7
STATES = ("idle", "running", "charging", "maintenance due", "off")
SLOTS, LEVEL_MIN, LEVEL_MAX = 10, 1_000, 10_000
START_MS, TICK_MS, MINUTE_MS, HOUR_MS = 1_704_067_200_000, 10_000, 60_000, 3_600_000
KINDS = ("last", "count", "threshold", "hourly", "top10", "history", "max8")

MODELS, SITES = 20, 10
COMMON_SLOTS = 4  # these are DOUBLE in every model
JITTER_MS = 2_000
GAP_MS = 7_000  # before each tick there is no point for this long, so query bounds can vary freely in it
MISSING_SHARE, LATE_SHARE, LATE_TICKS_MAX = 0.05, 0.1, 3
TEMPLATE_MODELS = range(0, MODELS, 5)

Table = dict[str, np.ndarray]  # a query result, by column


def numbers(types: np.ndarray, levels: np.ndarray) -> np.ndarray:
    """Return the values of cells as float64. A TEXT value is its index in `STATES`."""
    levels = levels.astype(np.int64)
    by_type = [levels // 500 % 2, levels // 100, levels + 10**9, levels // 25 / 4, levels / 100, levels // 700 % 5]
    return np.choose(types, by_type).astype(np.float64)


def random_walks(rng: np.random.Generator, ticks: int, devices: int) -> np.ndarray:
    """Return levels[tick, device, slot]: as DOUBLE, walks with two decimals and sigma 1 between 10 and 100."""
    span = LEVEL_MAX - LEVEL_MIN
    levels = np.empty((ticks, devices, SLOTS), np.int16)
    position = rng.uniform(0, 2 * span, (devices, SLOTS))
    for tick in range(ticks):
        position = (position + 100 * rng.standard_normal(position.shape)) % (2 * span)
        levels[tick] = LEVEL_MIN + np.rint(np.minimum(position, 2 * span - position))
    return levels


@dataclass(frozen=True)
class Batch:
    """The rows of one insert request."""

    devices: np.ndarray
    ticks: np.ndarray
    aligned: bool


@dataclass(frozen=True)
class Delete:
    """A DELETE of `paths` for a range of ticks, and the cells that those paths match."""

    paths: str
    ticks: range
    devices: np.ndarray
    slots: slice


@dataclass(frozen=True)
class Query:
    """A query for the times begin <= t < end. `end` only appears in the statement if windows need it or `bounded`."""

    kind: str
    begin: int
    end: int
    slot: int
    devices: tuple[int, ...]
    threshold: float
    bounded: bool

    @property
    def window_ms(self) -> int:
        return {"max8": MINUTE_MS, "hourly": HOUR_MS}[self.kind]


class Fleet:
    """The rows that a fleet sends. `stored` marks the cells that the server should currently have."""

    def __init__(self, devices: int, ticks: int, seed: int, *, untidy: bool, part: int = 0) -> None:
        """Generate the rows. Parts 1, 2, ... continue part 0 with the same devices and the following ticks."""
        self.start_ms = START_MS + part * ticks * TICK_MS
        self.devices, self.ticks, self.untidy = devices, ticks, untidy
        self.rng = rng = np.random.default_rng([seed, part])
        self.levels = random_walks(rng, ticks, devices)
        self.model = np.arange(devices) % (MODELS if untidy else 1)
        self.site = np.arange(devices) // MODELS % SITES
        self.model_types = np.full((MODELS if untidy else 1, SLOTS), DOUBLE)
        self.times = np.repeat(self.start_ms + TICK_MS * np.arange(ticks)[:, None], devices, axis=1)
        self.sent = np.ones(self.levels.shape, bool)
        self.arrival = np.repeat(np.arange(ticks, dtype=np.int32)[:, None], devices, axis=1)
        if untidy:
            self._disorder(np.random.default_rng(seed))
        self.stored = np.zeros(self.levels.shape, bool)
        self.types = self.model_types[self.model]
        self.names = [[f"{PREFIXES[kind]}{slot}" for slot, kind in enumerate(row)] for row in self.model_types]
        self.paths = [self._path(device) for device in range(devices)]
        self.pattern = "root.fleet.**" if untidy else "root.fleet.*"
        self.aligned = self.model % 2 == 1
        self.deletes = self._plan_deletes() if untidy else {}
        self._counters: dict[str, Iterator[int]] = defaultdict(itertools.count)

    def _disorder(self, model_rng: np.random.Generator) -> None:
        rng, variable = self.rng, SLOTS - COMMON_SLOTS
        codes = model_rng.choice(len(TYPE_NAMES) ** variable, MODELS, replace=False)
        self.model_types[:, COMMON_SLOTS:] = np.column_stack(np.unravel_index(codes, [len(TYPE_NAMES)] * variable))
        self.times += rng.integers(0, JITTER_MS, self.times.shape)
        for tick in range(self.ticks):
            self.sent[tick] = rng.random((self.devices, SLOTS)) >= MISSING_SHARE
        self.sent[:, :, 0] |= ~self.sent.any(axis=2)
        late = rng.random(self.arrival.shape) < LATE_SHARE
        late[0] = False
        delays = late * rng.integers(1, LATE_TICKS_MAX + 1, late.shape)
        self.arrival = np.minimum(self.arrival + delays, self.ticks - 1)

    def _path(self, device: int) -> str:
        if not self.untidy:
            return f"root.fleet.d{device}"
        line = f".line{device % 7}" if self.model[device] % 3 == 0 else ""
        return f"root.fleet.m{self.model[device]}.site{self.site[device]}{line}.d{device}"

    def _plan_deletes(self) -> dict[int, list[Delete]]:
        """Return deletes by the tick after which they run: of a site, a measurement, devices, and the newest rows."""
        ticks, everything = self.ticks, slice(None)
        retired = np.array([1, 2, 5])
        site, model = np.flatnonzero(self.site == 1), np.flatnonzero(self.model == 3)
        retired_paths = ", ".join(f"{self.paths[device]}.*" for device in retired)
        plan = defaultdict(list)
        for after, delete in (
            (ticks // 3, Delete("root.fleet.*.site1.**", range(ticks // 6, ticks // 3 + 1), site, everything)),
            (ticks // 2, Delete("root.fleet.**.s1", range(1, 2), np.arange(self.devices), slice(1, 2))),
            (2 * ticks // 3, Delete(retired_paths, range(ticks), retired, everything)),
            (ticks - 1, Delete("root.fleet.m3.**", range(ticks - 1, ticks), model, everything)),
        ):
            plan[after].append(delete)
        return dict(plan)

    def undeleted_devices(self) -> np.ndarray:
        """Return the devices whose first measurement is not affected by any delete."""
        kept = np.ones(self.devices, bool)
        for delete in itertools.chain(*self.deletes.values()):
            if not delete.slots.start:
                kept[delete.devices] = False
        return np.flatnonzero(kept)

    # --- writes -------------------------------------------------------------------------------------------------------

    def batches(self, tick: int, rows: int) -> list[Batch]:
        """Return the requests of a tick, with the devices in a new order, and late rows among the others."""
        first = max(0, tick - LATE_TICKS_MAX)
        ticks, devices = np.nonzero(self.arrival[first : tick + 1] == tick)
        order = self.rng.permutation(len(devices))
        batches = []
        for aligned in (False, True):
            chosen = order[self.aligned[devices[order]] == aligned]
            parts = [chosen[start : start + rows] for start in range(0, len(chosen), rows)]
            batches += [Batch(devices[part], first + ticks[part], aligned) for part in parts]
        return batches

    def acknowledge(self, batch: Batch) -> None:
        self.stored[batch.ticks, batch.devices] = self.sent[batch.ticks, batch.devices]

    def apply(self, delete: Delete) -> None:
        self.stored[delete.ticks.start : delete.ticks.stop, delete.devices, delete.slots] = False

    # --- queries ------------------------------------------------------------------------------------------------------

    def query(self, kind: str, before_tick: int | None = None) -> Query:
        """Return a query that differs from all earlier ones. Kinds that scan skip up to a tenth of the ticks."""
        number, ticks = next(self._counters[kind]), before_tick or self.ticks
        skipped = 0 if kind in ("last", "count", "history") else int(self.rng.integers(ticks // 10 + 1)) + (ticks > 1)
        shift = 1 + number % GAP_MS
        begin, end = (self.start_ms + tick * TICK_MS - shift for tick in (skipped, ticks))
        if kind == "max8":
            end = min(end, begin + HOUR_MS)
        devices = tuple(self.rng.choice(self.devices, 8, replace=False).tolist())
        threshold = (99_505 + 10 * int(self.rng.integers(10))) / 1_000  # about 0.5 % of the rows exceed it
        slot = number % (COMMON_SLOTS if self.untidy else SLOTS)
        return Query(kind, begin, end, slot, devices, threshold, before_tick is not None)

    def expected(self, query: Query) -> Table:
        """Return the rows of a query in any order, except for empty windows. For top10, return every device."""
        first, stop = (-((self.start_ms - bound) // TICK_MS) for bound in (query.begin, query.end))
        times, levels, stored = self.times[first:stop], self.levels[first:stop], self.stored[first:stop]
        if query.kind == "count":
            return {"value": np.array([np.count_nonzero(stored)])}
        if query.kind == "last":
            device, slot = np.nonzero(stored.any(axis=0))
            tick = len(stored) - 1 - stored[::-1].argmax(axis=0)[device, slot]
            values = numbers(self.types[device, slot], levels[tick, device, slot])
            return {"device": device, "slot": slot, "time": times[tick, device], "value": values}
        if query.kind == "history":
            device = query.devices[0]
            tick, slot = np.nonzero(stored[:, device])
            values = numbers(self.types[device, slot], levels[tick, device, slot])
            return {"time": times[tick, device], "slot": slot, "value": values}
        devices = np.array(query.devices) if query.kind == "max8" else np.arange(self.devices)
        tick, column = np.nonzero(stored[:, devices, query.slot])
        device = devices[column]
        when, values = times[tick, device], levels[tick, device, query.slot] / 100
        if query.kind == "threshold":
            rows = {"device": device, "tick": first + tick, "time": when, "value": values}
            return {name: cells[values > query.threshold] for name, cells in rows.items()}
        window = np.zeros_like(when) if query.kind == "top10" else (when - query.begin) // query.window_ms
        if query.kind == "max8":
            windows = np.unique(window)
            return {"window": windows, "value": np.array([values[window == number].max() for number in windows])}
        groups = window * self.devices + device
        counts, sums = np.bincount(groups), np.bincount(groups, values)
        (filled,) = np.nonzero(counts)
        return {
            "device": filled % self.devices,
            "window": filled // self.devices,
            "value": sums[filled] / counts[filled],
        }

    def difference(self, query: Query, result: Table) -> str:
        """Describe how a result is wrong, or return "". Only the columns that the server returned are compared."""
        expected = self.expected(query)
        if query.kind == "top10":  # devices with equal means may come in any order
            best = np.sort(expected["value"])[::-1][:10]
            if len(best) != len(result["value"]) or not np.allclose(best, result["value"], rtol=0, atol=1e-7):
                return f"the highest means are {best.tolist()}, not {result['value'].tolist()}"
            listed = np.isin(expected["device"], result["device"])
            expected = {name: cells[listed] for name, cells in expected.items()}
        return table_difference(expected, result)


def table_difference(expected: Table, result: Table) -> str:
    """Describe the first difference between two sets of rows, or return ""."""
    names = [name for name in expected if name in result]
    wanted, actual = (np.column_stack([table[name] for name in names]).astype(float) for table in (expected, result))
    if len(wanted) != len(actual):
        return f"{len(actual)} rows instead of {len(wanted)}"
    wanted, actual = (rows[np.lexsort(rows.T[::-1])] for rows in (wanted, actual))
    (wrong,) = np.nonzero(~np.isclose(wanted, actual, rtol=0, atol=1e-7).all(axis=1))
    if not len(wrong):
        return ""
    return f"{len(wrong)} rows of {names} differ, first {actual[wrong[0]].tolist()} for {wanted[wrong[0]].tolist()}"
