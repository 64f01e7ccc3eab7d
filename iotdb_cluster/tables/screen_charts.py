"""Checks the charts of a screen, and finds what they read. `explore/selection.js` of the console defines their form."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import parse_qs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.screens import ScreenScope
from iotdb_cluster.schema import ROOT, split_path
from iotdb_cluster.sql.request_names import parse_path
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA
from iotdb_cluster.tables.errors import semantic_error

CHARTS_PER_SCREEN_MAX = 12
SCREEN_CHARS_MAX = 8_000  # of all its charts together
_EXAMPLES = "'database=plant&table=meters&field=power&last=1d' or 's=root.plant.*.power&last=1d'"


def scope_of(charts: Sequence[str]) -> ScreenScope:
    """Return what the charts of a screen read. Raises CallerError if one is malformed, or they are too large."""
    if len(charts) > CHARTS_PER_SCREEN_MAX:
        raise semantic_error(f"a screen has at most {CHARTS_PER_SCREEN_MAX} charts: remove one, or use another screen")
    if sum(map(len, charts)) > SCREEN_CHARS_MAX:
        raise semantic_error(
            f"the charts of a screen have at most {SCREEN_CHARS_MAX} characters: select fewer series or tag values"
        )
    tables: set[tuple[str, str]] = set()
    patterns: list[tuple[str, ...]] = []
    for chart in charts:
        parameters = parse_qs(chart, keep_blank_values=True)
        match parameters.get("database"), parameters.get("table"), parameters.get("s"):
            case [database], [table], None if table and database.lower() not in ("", INFORMATION_SCHEMA):
                tables.add((database.lower(), table.lower()))
            case None, None, [*paths]:
                patterns += [_pattern_nodes(path, chart) for path in paths]
            case _:
                raise _malformed(chart)
    return ScreenScope(frozenset(tables), tuple(patterns))


def _pattern_nodes(path: str, chart: str) -> tuple[str, ...]:
    if not path.startswith(f"{ROOT}."):
        raise _malformed(chart)
    return split_path(parse_path(path))


def _malformed(chart: str) -> CallerError:
    return semantic_error(
        f"the chart {abbreviate(chart)!r} names neither one table nor series of the tree: "
        f"copy what follows #explore? in the console's address, such as {_EXAMPLES}"
    )
