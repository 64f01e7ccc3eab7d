"""The rows and queries of the dashboard benchmark."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from bench.history.encoding import line_bodies, tag_column

TABLE = "meters"
FIELDS = ("volts", "amps", "kw")
SITES = 20
GATEWAYS = 10
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
HISTORY_STEP_MS = 900_000
LIVE_START_MS = 1_766_000_700_000

_LATEST = {
    "table": "SELECT meter, last({field}) FROM {site} GROUP BY meter",
    "questdb": "SELECT meter, last({field}) FROM {site} GROUP BY meter",
    "duckdb": "SELECT meter, arg_max({field}, time) FROM {site} GROUP BY meter",
    "postgres": "SELECT DISTINCT ON (meter) meter, {field} FROM {site} ORDER BY meter, time DESC",
}
_HOUR = {
    "table": "date_bin(1h, time)",
    "questdb": "timestamp_floor('h', timestamp)",
    "duckdb": f"time - time % {HOUR_MS}",
    "postgres": "floor(extract(epoch FROM time) / 3600) * 3600",
}


class QueryType(NamedTuple):
    """A query's SQL template, for all dialects or for each, and the length of its time range."""

    template: str | dict[str, str]
    range_ms: int = 0
    ordered: bool = False


PANELS = {
    "current": QueryType("SELECT {field} FROM {meter} ORDER BY {time} DESC LIMIT 1", DAY_MS),
    "meter_raw": QueryType("SELECT {time}, {field} FROM {meter} ORDER BY 1", 6 * HOUR_MS, ordered=True),
    "meter_week": QueryType("SELECT {hour}, avg({field}) FROM {meter} GROUP BY 1 ORDER BY 1", 7 * DAY_MS, ordered=True),
    "site_day": QueryType("SELECT {hour}, max({field}) FROM {site} GROUP BY 1 ORDER BY 1", DAY_MS, ordered=True),
    "site_now": QueryType(_LATEST, HOUR_MS),
    "alarms": QueryType("SELECT {time}, meter, volts FROM {alarms} ORDER BY 1 DESC", DAY_MS),
}
_IN_FORMULA = {  # the value of each panel, and an expression around it that no server rounds differently
    "current": ("{field}", "{round}({field}, 3)"),
    "meter_raw": ("{field}", "{field} * 1000"),
    "meter_week": ("avg({field})", "avg({field}) / 4"),
    "site_day": ("max({field})", "{round}(max({field}), 3)"),
    "alarms": ("volts FROM", "volts - 230 FROM"),
}
FORMULA_PANELS = {
    **{
        f"{name}_formula": PANELS[name]._replace(template=str(PANELS[name].template).replace(*change))
        for name, change in _IN_FORMULA.items()
    },
    "site_now_formula": PANELS["site_now"]._replace(
        template={dialect: sql.replace(" FROM", " * 1000 FROM") for dialect, sql in _LATEST.items()}
    ),
}
REPORTS = {
    "spread": QueryType("SELECT site, stddev_samp(volts * amps) FROM {history} GROUP BY site"),
    "largest_step": QueryType(
        "SELECT meter, max(kw - previous) FROM (SELECT meter, kw, lag(kw) OVER (PARTITION BY meter ORDER BY {time}) "
        "AS previous FROM {history}) AS steps GROUP BY meter"
    ),
}
QUERIES = PANELS | FORMULA_PANELS | REPORTS


class Query(NamedTuple):
    """The type and parameters of one query. It reads no row after `until_ms`."""

    name: str
    until_ms: int
    meter: int
    field: str
    kw_min: float

    def sql(self, dialect: str) -> str:
        template, range_ms, _ = QUERIES[self.name]
        time = "timestamp" if dialect == "questdb" else "time"
        first, last = (
            f"'{np.datetime64(ms, 'ms')}Z'" if dialect in ("questdb", "postgres") else ms
            for ms in (self.until_ms - range_ms, self.until_ms)
        )
        in_range = f"{time} BETWEEN {first} AND {last}"
        return (template if isinstance(template, str) else template[dialect]).format(
            time=time,
            field=self.field,
            round="round_half_even" if dialect == "questdb" else "round",  # its round(16.83, 3) is 16.831
            hour=f"{_HOUR[dialect]} AS h",
            meter=f"{TABLE} WHERE meter = 'm{self.meter}' AND {in_range}",
            site=f"{TABLE} WHERE site = 's{self.meter % SITES}' AND {in_range}",
            alarms=f"{TABLE} WHERE volts > 236 AND {in_range}",
            history=f"{TABLE} WHERE kw > {self.kw_min} AND {time} <= {last}",
        )


@dataclass(frozen=True)
class Readings:
    """The rows of some meters: one every 15 minutes before `LIVE_START_MS`, and one per second from then on."""

    meters: int
    seed: int

    def history(self, days: int) -> Iterator[pa.Table]:
        """Yield the rows of each of the last days."""
        for start_ms in range(LIVE_START_MS - days * DAY_MS, LIVE_START_MS, DAY_MS):
            yield self._rows(np.arange(start_ms, start_ms + DAY_MS, HISTORY_STEP_MS))

    def live_second(self, second: int) -> pa.Table:
        return self._rows(np.array([LIVE_START_MS + 1_000 * second]))

    def gateway_bodies(self, second: int) -> list[bytes]:
        """Return each gateway's line protocol for one second."""
        lines = b"".join(line_bodies(TABLE, self.live_second(second))).splitlines(keepends=True)
        return [
            b"".join(lines[self.meters * gateway // GATEWAYS : self.meters * (gateway + 1) // GATEWAYS])
            for gateway in range(GATEWAYS)
        ]

    def _rows(self, times: np.ndarray) -> pa.Table:
        random = np.random.default_rng([self.seed, times[0]])
        tick, meter = np.divmod(np.arange(len(times) * self.meters), self.meters)
        volts = random.normal(230, 1.5, len(meter)).round(1)
        amps = np.abs(random.normal(5 + meter % 17)).round(2)
        return pa.table(
            {
                "time": times[tick],
                "site": tag_column([f"s{number}" for number in range(SITES)], meter % SITES),
                "meter": tag_column([f"m{number}" for number in range(self.meters)], meter),
                "volts": volts,
                "amps": amps,
                "kw": (volts * amps / 1_000).round(3),
            }
        )
