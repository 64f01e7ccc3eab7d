"""Sparse, wide, text and short-lived tables. Each is generated in chunks, in the order in which its rows arrive."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

HOUR = 3_600_000
DAY = 24 * HOUR
START = 1_735_776_000_000  # 2025-01-02, a Thursday, on which a time partition begins
PERIOD = 28 * DAY
CHUNK_CELLS = 6_000_000
SIGNALS_DEFAULT = 600
SIGNALS_PER_MESSAGE = 30
TRUCKS = 40
HOURS_OF_BACKFILL = 5 * 365 * 24


@dataclass(frozen=True)
class Span:
    """The consecutive row `numbers` of one chunk, in a data set of `total` rows."""

    numbers: np.ndarray
    total: int
    signals: int
    rng: np.random.Generator

    def draw(self, choices: int) -> np.ndarray:
        """Return a random integer below `choices` for each row."""
        return self.rng.integers(choices, size=len(self.numbers))

    def evenly_spread(self) -> np.ndarray:
        """Return times that divide the period equally among all rows."""
        return START + self.numbers * (PERIOD // self.total)


def _text(*parts: str | np.ndarray | pa.Array) -> pa.Array:
    """Concatenate constants and columns into a column of strings."""
    return pc.binary_join_element_wise(*(p if isinstance(p, str) else pa.array(p).cast(pa.string()) for p in parts), "")


def _tag(*parts: str | np.ndarray | pa.Array) -> pa.Array:
    return _text(*parts).dictionary_encode()


def _one_of(words: str, choices: np.ndarray) -> pa.Array:
    return pa.array(words.split(",")).take(choices)


def _historian(span: Span) -> dict:
    """A row for each change of one of 50,000 tags. A few tags change constantly, and most of them rarely."""
    tags = (50_000 * span.rng.random(len(span.numbers)) ** 3).astype(np.int64)
    kinds = _one_of("Flow,Temp,Level,Speed,State", tags // 2_000 % 5)
    return {
        "time": span.evenly_spread() + span.draw(100),
        "tag": _tag("Area", tags % 8, "/Unit", tags // 8 % 250, "/", kinds, tags // 10_000),
        "value": (tags % 90 + 10 * np.sin(span.numbers / 20_000 + tags) + span.draw(100) / 100).round(2),
        "quality": np.where(span.draw(500) == 0, 0, 192),
    }


def _signals(span: Span, rows_with: Callable[[int], np.ndarray]) -> dict:
    """Trucks that report 20 times per second. `rows_with` returns the indexes of the rows that have a signal."""
    columns = {"time": START + span.numbers // TRUCKS * 50, "truck": _tag("t", span.numbers % TRUCKS)}
    for signal in range(span.signals):
        rows = rows_with(signal)
        level = signal % 70 + 5 * np.sin(span.numbers[rows] / 50_000 + signal)
        values = np.full(len(span.numbers), np.nan)
        values[rows] = (level + span.rng.integers(10, size=len(rows)) / 10).round(1)
        columns[f"s{signal}"] = pa.array(values, from_pandas=True)
    return columns


def _wide(span: Span) -> dict:
    """A vehicle bus: each row has the 30 signals of one message, and the messages take turns."""
    messages = span.numbers // TRUCKS % -(-span.signals // SIGNALS_PER_MESSAGE)
    return _signals(span, lambda signal: np.flatnonzero(messages == signal // SIGNALS_PER_MESSAGE))


def _exceptions(span: Span) -> dict:
    """Report by exception: each row has the signals that changed, about 30, so no two rows have the same ones."""
    certain = span.draw(span.signals)  # a row without any value could not be written
    share = SIGNALS_PER_MESSAGE / span.signals
    return _signals(span, lambda signal: np.flatnonzero((span.rng.random(len(certain)) < share) | (certain == signal)))


def _waveform(span: Span) -> dict:
    """Six vibration sensors with three axes at 1 kHz, which send a second at a time."""
    milliseconds = span.numbers % 1_000
    axes = {
        axis: (np.sin(milliseconds * harmonic / 3.1) + span.draw(2_000) / 1e4).round(4)
        for harmonic, axis in enumerate("xyz", 1)
    }
    times = START + span.numbers // 6_000 * 1_000 + milliseconds
    return {"time": times, "sensor": _tag("v", span.numbers // 1_000 % 6), **axes}


def _events(span: Span) -> dict:
    """Test results of 2,000 stations: text, and a serial number that occurs in four rows."""
    quantities = _one_of("Torque,Pressure,Gap,Current,Leak rate", span.draw(5))
    outcomes = _one_of(" measured as , timed out after ", (span.draw(2_000) == 0).astype(np.int8))
    return {
        "time": span.evenly_spread(),
        "station": _tag("st", span.draw(2_000)),
        "serial": _text("SN", 1_000_000 + span.numbers // 4 * 7_919 % (span.total // 4)),
        "level": _one_of("info,info,info,warning", span.draw(4)),
        "message": _text(quantities, " of step ", span.draw(40), outcomes, span.draw(5_000)),
        "code": span.draw(900),
    }


def _trips(span: Span) -> dict:
    """2,000 vehicles whose trip is a tag, so that each device has only 25 rows."""
    numbers = span.numbers
    vehicles = numbers % 2_000
    return {
        "time": START + numbers // 2_000 * (PERIOD // max(1, span.total // 2_000)) + vehicles,
        "vehicle": _tag("v", vehicles),
        "trip": _tag("T", vehicles, "-", numbers // 50_000),
        "lat": (48 + vehicles / 1_000 + np.sin(numbers / 90_000) / 10).round(5),
        "lon": (11 + numbers % 97 / 50 + np.cos(numbers / 70_000) / 10).round(5),
        "speed": span.draw(1_300) / 10,
    }


def _backfill(span: Span) -> dict:
    """Five years of hourly readings, loaded one meter after another."""
    meters, hours = np.divmod(span.numbers, HOURS_OF_BACKFILL)
    return {
        "time": START + (hours - HOURS_OF_BACKFILL) * HOUR,
        "meter": _tag("m", meters),
        "kw": span.draw(900) / 100,
        "kwh": (hours * 0.4 + span.draw(30) / 100).round(2),
    }


GENERATORS = {  # with the default number of rows
    "historian": (_historian, 8_000_000),
    "wide": (_wide, 500_000),
    "exceptions": (_exceptions, 220_000),
    "waveform": (_waveform, 8_000_000),
    "events": (_events, 3_000_000),
    "trips": (_trips, 5_000_000),
    "backfill": (_backfill, 120 * HOURS_OF_BACKFILL),
}


@dataclass(frozen=True)
class DataSet:
    """The table of one shape, with `scale` times its default number of rows."""

    name: str
    scale: float = 1
    signals: int = SIGNALS_DEFAULT
    seed: int = 1

    @property
    def row_count(self) -> int:
        return int(GENERATORS[self.name][1] * self.scale)

    def chunks(self) -> Iterator[pa.Table]:
        return self._chunks(0, self.row_count)

    def _chunks(self, begin: int, end: int) -> Iterator[pa.Table]:
        generate = GENERATORS[self.name][0]
        rng = np.random.default_rng(self.seed + begin)
        columns = len(generate(Span(np.arange(1), self.row_count, self.signals, rng)))
        step = max(CHUNK_CELLS // columns, 10_000)
        for first in range(begin, end, step):
            yield pa.table(generate(Span(np.arange(first, min(first + step, end)), self.row_count, self.signals, rng)))
