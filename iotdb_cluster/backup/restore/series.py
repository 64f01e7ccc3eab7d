"""Divides a schema into the requests that create it under another path, and computes its checksum."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice
from operator import itemgetter
from typing import TypeAlias

import msgspec

from iotdb_cluster.coordinator.schema.set_requests import SetCreation
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import MeasurementSet, SchemaTree, SeriesDeclaration, SeriesSpec, TreeSnapshot
from iotdb_cluster.schema.measurement_sets import LabelSet
from iotdb_cluster.storage.read.checksum import CHECKSUM_MODULUS

SERIES_PER_STEP = 500  # keeps the event loop busy for some milliseconds
_encode = msgspec.json.Encoder(order="sorted").encode

SeriesBatch: TypeAlias = tuple[list[SetCreation], list[SeriesSpec]]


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
