"""Parses a chart's URL parameters. `explore/selection.js` and `explore/ranges.js` of the console write them."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import parse_qs

import msgspec

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.screens import CHARTS_PER_SCREEN_MAX
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.schema import ROOT
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA
from iotdb_cluster.tables.errors import semantic_error

SCREEN_CHARS_MAX = 8_000  # of all its charts together
RECENT_RANGES_MS = {
    **{f"{count}m": count * 60_000 for count in (5, 15, 30)},
    **{f"{count}h": count * HOUR_MS for count in (1, 2, 6, 12)},
    **{f"{count}d": count * DAY_MS for count in (1, 7, 30, 90)},
    "1y": 365 * DAY_MS,
}
FUTURE_MS = 5 * 60_000  # later readings count as dated in the future
NODE = re.compile(r"`(?>``|[^`])++`|[\w*\u2e80-\u9fff]++")
_PATTERN = re.compile(rf"{ROOT}(?>\.(?>{NODE.pattern}))++")
_MODES = ("devices", "mean", "top", "increase", "silent")
_FILTER_ADVICE = 'write a filter as where=["site","north"], or copy the chart from the address of Explore'
_OPTIONS = ("mode", "page", "by", "period", "drawing", "count", "ranking", "silence", "until")
_PARAMETERS = frozenset(("database", "table", "field", "where", "s", "last", "from", "to", "all", "zone", *_OPTIONS))
_EXAMPLES = "'database=plant&table=meters&field=power&last=1d' or 's=root.plant.*.power&last=1d'"


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart of a `table`, or else of the tree. An invalid option has its default, as it does in the console."""

    table: ObjectName | None
    _parameters: Mapping[str, Sequence[str]]

    def _option(self, name: str) -> str | None:
        return self._parameters[name][0] if name in self._parameters else None

    @property
    def field_names(self) -> Sequence[str]:
        return self._parameters.get("field", ())

    @property
    def mode(self) -> str | None:
        """How devices are combined, or None if that depends on their number."""
        return mode if (mode := self._option("mode")) in _MODES else None

    @property
    def by(self) -> str | None:
        """The label whose values each get a line, if the mode uses one."""
        return self._option("by") if self.mode in (None, "mean", "increase") else None

    @property
    def period(self) -> str:
        return period if (period := self._option("period")) in ("hour", "month") else "day"

    @property
    def counts_from_latest(self) -> bool:
        """Whether a silence ends at the newest row, instead of now."""
        return self._option("until") == "latest"

    def patterns(self) -> list[str]:
        """Return the paths and patterns of the tree. Raises CallerError if one is malformed."""
        return [checked_pattern(path) for path in self._parameters.get("s", ())]

    def filters(self) -> dict[str, list[str | None]]:
        """Return the selected values by label. Raises CallerError if a filter is malformed."""
        values: dict[str, list[str | None]] = {}
        for text in self._parameters.get("where", ()):
            try:
                column, value = msgspec.json.decode(text, type=tuple[str, str | None])
            except msgspec.MsgspecError:
                advice = 'write it as where=["site","north"]'
                raise semantic_error(f"the chart's filter {abbreviate(text)!r} is malformed: {advice}") from None
            values.setdefault(column, []).append(value)
        return values

    def check_options(self) -> None:
        """Raise CallerError for a mistake after which a screen's link would read more than its author meant."""
        if unknown := sorted(self._parameters.keys() - _PARAMETERS):
            raise semantic_error(f"a chart has no parameter {abbreviate(unknown[0])!r}: {_FILTER_ADVICE}")
        for name, choices in (("last", list(RECENT_RANGES_MS)), ("mode", _MODES)):
            if (value := self._option(name)) is not None and value not in choices:
                raise semantic_error(f"a chart cannot have {name}={abbreviate(value)}: use one of {', '.join(choices)}")
        if self._option("all") not in (None, "", "1", "true"):
            raise semantic_error("a chart's parameter 'all' takes no value: omit it, unless all times are meant")
        start, end = self._option("from"), self._option("to")
        if (start, end) != (None, None) and not (start and end and _number(start) < _number(end)):
            raise semantic_error("a chart's 'from' and 'to' must be two ascending times, in milliseconds since 1970")

    def range_ms(self, now_ms: float) -> tuple[float, float]:
        """Return the start and the end of the range that a screen shows at this time. Both may be infinite."""
        if "all" in self._parameters:
            return -math.inf, math.inf
        start, end = _number(self._option("from")), _number(self._option("to"))
        if start < end:
            return start, end
        return now_ms - RECENT_RANGES_MS.get(self._option("last") or "", DAY_MS), now_ms + FUTURE_MS


def _number(text: str | None) -> float:
    try:
        return float(text or 0)
    except ValueError:
        return math.nan


def checked_pattern(text: str) -> str:
    """Return a path or pattern of the tree. Raises CallerError unless it can be put into a statement as it is."""
    if not _PATTERN.fullmatch(text):
        advice = f"begin it with {ROOT}, and put nodes with special characters in backquotes"
        raise semantic_error(f"{abbreviate(text)} is not a legal path: {advice}")
    return text


def parse_chart(text: str) -> Chart:
    """Parse a chart. Raises CallerError unless it names one table, or series of the tree."""
    parameters = parse_qs(text, keep_blank_values=True)
    match parameters.get("database"), parameters.get("table"), parameters.get("s"):
        case [database], [table], None if table and database.lower() not in ("", INFORMATION_SCHEMA):
            return Chart(ObjectName(database.lower(), table), parameters)
        case None, None, [*paths] if all(path.startswith(f"{ROOT}.") for path in paths):
            return Chart(None, parameters)
    raise semantic_error(
        f"the chart {abbreviate(text)!r} names neither one table nor series of the tree: "
        f"copy what follows #explore? in the console's address, such as {_EXAMPLES}"
    )


def check_screen_charts(texts: Sequence[str]) -> None:
    """Raise CallerError if a chart of a screen is malformed, or they are too large."""
    if len(texts) > CHARTS_PER_SCREEN_MAX:
        raise semantic_error(f"a screen has at most {CHARTS_PER_SCREEN_MAX} charts: remove one, or use another screen")
    if sum(map(len, texts)) > SCREEN_CHARS_MAX:
        raise semantic_error(
            f"the charts of a screen have at most {SCREEN_CHARS_MAX} characters: select fewer series or tag values"
        )
    for chart in map(parse_chart, texts):
        chart.check_options()
        chart.patterns()
        chart.filters()
