"""The declaration of a series without its path, in a hashable form that series can share."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from sys import intern
from typing import NamedTuple

from iotdb_cluster.common.value_types import ClientType, Compressor, DataType, Encoding
from iotdb_cluster.schema.series import HIDDEN_ALIGNED, HIDDEN_TEMPLATE, HIDDEN_TYPE, Series, SeriesSpec

INTERNED_MAX = 4_096  # recently used declarations and labels that are interned, so equal ones share an object

type Pairs = tuple[tuple[str, str], ...]
type Labels = tuple[Pairs, Pairs]  # the tags and the attributes of a series


_CLIENT_TYPES: dict[object, ClientType] = {key: kind for kind in ClientType for key in (kind.name, kind.value)}


class SeriesDeclaration(NamedTuple):
    """The declaration of a series without its path. Tags, attributes and properties are sorted pairs."""

    type: DataType
    encoding: Encoding
    compressor: Compressor
    alias: str | None = None
    tags: Pairs = ()
    attributes: Pairs = ()
    properties: Pairs = ()

    @property
    def is_plain(self) -> bool:
        """Whether only type, encoding and compressor are declared."""
        return self.alias is None and not (self.tags or self.attributes or self.properties)

    @property
    def aligned(self) -> bool:
        return bool(self.properties) and HIDDEN_ALIGNED in dict(self.properties)

    @property
    def template(self) -> str | None:
        return dict(self.properties).get(HIDDEN_TEMPLATE)

    @property
    def client_type(self) -> ClientType:
        """The type as the client declared it."""
        declared = dict(self.properties).get(HIDDEN_TYPE) if self.properties else None
        return _CLIENT_TYPES.get(declared) or _CLIENT_TYPES[self.type]

    def with_labels(self, labels: Labels | None) -> SeriesDeclaration:
        """Return this declaration with the given tags and attributes."""
        if labels is None:
            return self
        return SeriesDeclaration(self.type, self.encoding, self.compressor, self.alias, *labels, self.properties)

    def to_series(self, path: str, by_alias: bool = False) -> Series:
        kind, encoding, compressor, alias, tags, attributes, properties = self
        return Series(path, kind, encoding, compressor, alias, dict(tags), dict(attributes), dict(properties), by_alias)


class DeclaredSeries(NamedTuple):
    """Some devices with the same measurements. `labels` has the tags and attributes, by device and measurement."""

    measurements: dict[str, SeriesDeclaration]
    devices: list[str]
    labels: dict[str, dict[str, Labels]]


def pairs_of(items: Mapping[str, str]) -> Pairs:
    return tuple(sorted(items.items())) if items else ()


@lru_cache(maxsize=INTERNED_MAX)
def interned_declaration(
    kind: DataType, encoding: Encoding, compressor: Compressor, alias: str | None, properties: Pairs
) -> SeriesDeclaration:
    """Return the interned declaration with these fields, and without tags or attributes."""
    return SeriesDeclaration(kind, encoding, compressor, alias, properties=properties)


@lru_cache(maxsize=INTERNED_MAX)
def interned_labels(tags: Pairs, attributes: Pairs) -> Labels:
    return tuple([(intern(key), value) for key, value in tags]), tuple(
        [(intern(key), value) for key, value in attributes]
    )


def declaration_of(spec: SeriesSpec) -> SeriesDeclaration:
    """Return the declaration of a series without its tags and attributes."""
    return interned_declaration(spec.type, spec.encoding, spec.compressor, spec.alias, pairs_of(spec.properties))


def labels_of(tags: Mapping[str, str], attributes: Mapping[str, str]) -> Labels | None:
    return interned_labels(pairs_of(tags), pairs_of(attributes)) if tags or attributes else None
