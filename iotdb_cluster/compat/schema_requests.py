"""Translates between typed schema reads and the previous release's requests, which have a name and shared fields.

The results have the same encoding in both releases.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import msgspec

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.query.metadata import schema_reads as reads
from iotdb_cluster.schema import NO_FILTER, ROOT, Series, SeriesFilter
from iotdb_cluster.tables.schema_reads import ChangedAttributes, TableDevices

# The reads whose fields have the same names in both forms.
_READS: dict[str, type[reads.SchemaRead[Any]]] = {
    "is tag": reads.HasTag,
    "selected series table": reads.ListSeries,
    "selected devices": reads.ListDevices,
    "selected nodes": reads.ListNodes,
    "selected patterns": reads.CoveringPatterns,
    "selected count": reads.SeriesCount,
    "selected count by level": reads.SeriesCountByLevel,
    "selected devices' count": reads.DeviceCount,
    "selected nodes' count": reads.NodeCount,
    "devices": reads.PrefixDevices,
    "children": reads.PrefixChildren,
    "aliased series": reads.PrefixAliases,
    "nodes": reads.PrefixNodes,
    "count": reads.PrefixCount,
    "count by level": reads.PrefixCountByLevel,
}
_NAMES = {read: name for name, read in _READS.items()}


class NamedSchemaRequest(msgspec.Struct, frozen=True, rename={"name": "question", "databases": "storage_groups"}):
    """The previous release's form of `ReadSchema`. The meaning of the optional fields depends on `name`."""

    group: int
    consistency: str
    name: str
    databases: list[tuple[int, str, int, int]]
    patterns: Sequence[str] = ()
    pattern: str = ROOT
    limit: int | None = None
    level: int = 0
    key: str = ""
    choice: SeriesFilter = NO_FILTER


class _FlatSeries(reads.FindSeries, frozen=True):
    """A read of the series of one pattern, whose result is encoded without the outer list."""

    def encode(self, result: list[list[Series]]) -> bytes:
        return msgspec.json.encode([series.to_json() for series in result[0]])


def named_request(
    group: int, consistency: str, databases: list[tuple[int, str, int, int]], read: reads.SchemaRead[Any]
) -> NamedSchemaRequest:
    """Return the request for a node of the previous release, which lists the devices of a table in one page."""
    fields = msgspec.structs.asdict(read)
    match read:
        case reads.FindSeries():
            name = "selected series" if fields.pop("exact") else "series"
        case reads.FindSets():
            patterns = [pattern for globs in read.groups for pattern in (*globs, "")]
            name, fields = "selected sets", {"patterns": patterns, "choice": read.choice}
        case TableDevices():
            name, fields = "table devices", {"patterns": read.paths, "key": read.cached}
        case ChangedAttributes():
            name, fields = "table attributes", {"key": msgspec.json.encode(read.values).decode()}
        case _:
            name = _NAMES[type(read)]
    return NamedSchemaRequest(group, consistency, name, databases, **fields)


def typed_read(request: NamedSchemaRequest, decimals: int) -> reads.SchemaRead[Any]:
    """Convert a request of the previous release to a typed read. `decimals` is this node's float precision."""
    patterns = tuple(request.patterns)
    match request.name:
        case "series" | "selected series":
            return reads.FindSeries(patterns, request.limit, request.choice, exact=request.name != "series")
        case "everything":
            return _FlatSeries((ROOT,), exact=False)
        case "selected sets":
            ends = [index for index, pattern in enumerate(patterns) if not pattern]
            groups = tuple(patterns[before + 1 : end] for before, end in pairwise([-1, *ends]))
            return reads.FindSets(groups, request.choice, decimals)
        case "table devices":
            return TableDevices(patterns, request.key)
        case "table attributes":
            return ChangedAttributes(msgspec.json.decode(request.key))
    read = _READS.get(request.name)
    if read is None:
        raise CallerError(Status.UNSUPPORTED_OPERATION, f"the schema request {request.name!r} is not supported")
    return read(*(getattr(request, field) for field in read.__struct_fields__))
