"""Divides a schema into the requests that create it under another path, and computes its checksum."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice
from operator import itemgetter

import msgspec

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import PATH_CHARS_MAX, PATH_NODES_MAX
from iotdb_cluster.coordinator.schema.set_requests import SetCreation
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import MeasurementSet, SchemaTree, SeriesDeclaration, SeriesSpec, TreeSnapshot
from iotdb_cluster.schema.measurement_sets import LabelSet
from iotdb_cluster.schema.paths import split_path
from iotdb_cluster.storage.read.checksum import CHECKSUM_MODULUS

SERIES_PER_STEP = 500  # keeps the event loop busy for some milliseconds
_encode = msgspec.json.Encoder(order="sorted").encode

type SeriesBatch = tuple[list[SetCreation], list[SeriesSpec]]


class PathTooLong(CallerError):
    """The new path of a database would make one of its series longer than a path may be."""


def check_new_path(schema: SchemaTree, path: str) -> None:
    """Raise PathTooLong unless all series of a schema stay within the limits of a path when they move to `path`."""
    added_chars = len(path) - len(schema.database)
    added_nodes = len(split_path(path)) - len(split_path(schema.database))
    if added_chars <= 0 and added_nodes <= 0:
        return
    chars = nodes = 0
    for page in interruptible(schema.pages_below(schema.database)):
        longest = {measurements: max(map(len, measurements.items), default=0) for measurements in set(page.sets)}
        for device, measurements, _ in zip(*page, strict=True):
            chars = max(chars, len(device) + 1 + longest[measurements] + added_chars)
            nodes = max(nodes, len(split_path(device)) + 1 + added_nodes)
    for size, limit, unit in ((chars, PATH_CHARS_MAX, "characters"), (nodes, PATH_NODES_MAX, "nodes")):
        if size > limit:
            text = f"a restored series would have {size} {unit}, but the limit is {limit}: give --as a shorter path"
            raise PathTooLong(Status.ILLEGAL_PARAMETER, text)


def _pages(schema: SchemaTree | TreeSnapshot, path: str) -> Iterator[Iterator[SetCreation]]:
    """Yield, for each page of a schema, the devices that have equal series, moved to the database at `path`."""
    for page in schema.pages_below(schema.database):
        members: dict[tuple[MeasurementSet, LabelSet], list[str]] = {}
        for device, measurements, labels in zip(*page, strict=True):
            members.setdefault((measurements, labels), []).append(path + device[len(schema.database) :])
        yield (
            (
                {name: item.with_labels(labels.items.get(name)) for name, item in sorted(measurements.items.items())},
                devices,
            )
            for (measurements, labels), devices in members.items()
        )


def series_batches(schema: SchemaTree, path: str) -> Iterator[SeriesBatch]:
    """Yield all series in batches: by measurement set, or one by one if they have an alias, tags or attributes."""
    for page in _pages(schema, path):
        sets: dict[tuple[tuple[str, SeriesDeclaration], ...], list[str]] = {}
        single: list[SetCreation] = []
        for declarations, devices in page:
            labeled = {
                name: item
                for name, item in declarations.items()
                if item.alias is not None or item.tags or item.attributes
            }
            single.append((labeled, devices))
            sets.setdefault(tuple(pair for pair in declarations.items() if pair[0] not in labeled), []).extend(devices)
        # Aliases come first, because one cannot be created once a device has the same path.
        by_device = sorted(
            ((device, labeled) for labeled, devices in single if labeled for device in devices), key=itemgetter(0)
        )
        specs = (_spec(f"{device}.{name}", item) for device, labeled in by_device for name, item in labeled.items())
        while batch := list(islice(specs, SERIES_PER_STEP)):
            yield [], batch
        yield [(dict(pairs), devices) for pairs, devices in sets.items()], []


def _spec(path: str, declaration: SeriesDeclaration) -> SeriesSpec:
    kind, encoding, compressor, alias, tags, attributes, properties = declaration
    return SeriesSpec(path, kind, encoding, compressor, alias, dict(tags), dict(attributes), dict(properties))


def schema_checksum(schema: SchemaTree | TreeSnapshot, path: str) -> int:
    """Return the sum of a hash of each series' JSON form, as if the database were at `path`.

    Nodes compare these values with each other, so the function must not change.
    """
    total = 0
    for page in _pages(schema, path):
        for declarations, devices in page:
            starts = [_encode([device]).removesuffix(b'"]') for device in devices]
            for name, declaration in interruptible(declarations.items()):
                end = _encode(_spec(f".{name}", declaration).to_json()).removeprefix(b'["')
                total += sum([int.from_bytes(hashlib.blake2b(start + end, digest_size=8).digest()) for start in starts])
    return total % CHECKSUM_MODULUS


def count_series(schema: SchemaTree, fields: Collection[str] | None) -> int:
    """Count the series of a database. Of a table, only those of its `fields` count, because the others are internal."""
    if fields is None:
        return len(schema)
    users = Counter(measurements for page in schema.pages_below(schema.database) for measurements in page.sets)
    return sum(len(measurements.items.keys() & fields) * count for measurements, count in users.items())
