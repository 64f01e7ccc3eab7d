"""GROUP BY TAGS: aggregations over all series that have the same values of some tags."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.query.operators import Limit
from iotdb_cluster.query.plan import Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.requests import SeriesInfo, Steps
from iotdb_cluster.query.tree.compiler import Compiler, Find, Named
from iotdb_cluster.query.tree.filling import filled
from iotdb_cluster.query.tree.parts import ENDS, Layout, Part, common_columns, held_columns, rows_of_parts
from iotdb_cluster.query.tree.planner import (
    columns_of,
    descending_by_time,
    finder,
    header_of_kinds,
    match_all,
    rows_wanted,
)
from iotdb_cluster.query.tree.sorting import Sort, SortKey
from iotdb_cluster.query.tree.values import TEXT
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.tree.names import shown_node
from iotdb_cluster.sql.tree.statements import Query

MISSING = "NULL"  # how a tag is shown that a series does not have


def prepare_by_tags(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    known = yield from match_all(query)
    find_all = finder(known, query.from_, quoted=True)
    groups = dict.fromkeys(_labels(one, query.tags) for series in known.values() for one in series)
    unlimited = structs.replace(query, slimit=None, soffset=0)
    parts = []
    for labels in groups:
        find = _within(find_all, query.tags, labels)
        compiler = Compiler(find, merge=_merge, precision=context.precision)
        own = columns_of(unlimited, compiler)
        if own:
            parts.append(Part(labels, tuple(own), compiler, find))
    columns = held_columns(common_columns(query, parts))
    if not columns:
        return in_memory(header_of([], query.operation), None)
    named = [*((tag, TEXT) for tag in query.tags), *((name, kind) for (_, name), kind in columns.items())]
    places = list(range(len(named)))
    if ENDS in columns:  # is shown before the tags
        places.insert(0, places.pop(len(query.tags)))
    header = header_of_kinds(
        [named[at] for at in places], query.operation, ignore_time=query.grouping is None, places=tuple(places)
    )
    layout = Layout(len(query.tags), tuple(columns), tuple(kind.type for kind in columns.values()))
    source = rows_of_parts(query, context, parts, layout)
    if query.grouping is not None:
        source = Sort(source, [SortKey(None, descending_by_time(query))], rows_wanted(query))
    kinds = [*(TEXT for _ in query.tags), *columns.values()]
    source = filled(source, query.fill, kinds)
    return Plan(header, Limit(source, query.limit, query.offset))


def _merge(series: SeriesInfo, written: str) -> str:
    """Series are one by the name that the statement gives them; a wildcard means each measurement."""
    return shown_node(series.measurement) if "*" in split_path(written)[-1] else written


def _labels(series: SeriesInfo, tags: tuple[str, ...]) -> tuple[str, ...]:
    own = dict(series.tags)
    return tuple(own.get(tag, MISSING) for tag in tags)


def _within(find_all: Find, tags: tuple[str, ...], labels: tuple[str, ...]) -> Find:
    def find(path: str) -> list[Named]:
        return [(one, name) for one, name in find_all(path) if _labels(one, tags) == labels]

    return find
