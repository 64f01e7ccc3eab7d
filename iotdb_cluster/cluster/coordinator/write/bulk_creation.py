"""Looks up and creates the series of a block whose rows name different columns.

Such a block can have hundreds of column lists, so each device's columns are a bit mask over the block's shape and the
whole block needs one look-up. Only devices whose columns fit the schema exactly are accepted. Errors, aliases, casts
and template extensions are left to `AutoCreation.resolve`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import compress, count
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog
from iotdb_cluster.cluster.coordinator.schema.set_requests import SET_SERIES_PER_ENTRY, Creation, entries_of
from iotdb_cluster.cluster.coordinator.write.resolved_series import Resolved, StorageGroupRef
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Array, ClientType, Int64Array, Shape
from iotdb_cluster.data.set_lookups import SetSchema
from iotdb_cluster.meta.templates import Template
from iotdb_cluster.schema import Facts, Memo, is_plain_measurement, template_facts

_DIGITS = bytes.maketrans(b"01", b"\0\1")


def column_masks(named: Array, devices: Int64Array) -> dict[int, int]:
    """Return for each device number the columns that its rows name: bit i is set for column i of `Tablet.named`."""
    order = devices.argsort()
    distinct, starts = np.unique(devices[order], return_index=True)
    packed = np.packbits(named >= 0, axis=0, bitorder="little").T[order]
    masks = np.ascontiguousarray(np.bitwise_or.reduceat(packed, starts)).view(f"V{packed.shape[1]}").ravel().tolist()
    return dict(zip(distinct.tolist(), [int.from_bytes(mask, "little") for mask in masks], strict=True))


def _bits(mask: int) -> bytes:
    """Return one byte per bit, lowest first, as selectors for `compress`."""
    return f"{mask:b}".encode().translate(_DIGITS)[::-1]


class _Plan(NamedTuple):
    """What is created for a device, and the columns that it accepts afterwards."""

    template: str | None
    created: int
    accepted: int


class _Source(NamedTuple):
    """The declarations that new series get: the defaults for the shape's types, or those of a template."""

    facts: Mapping[int, tuple[str, Facts]]  # by bit position
    names: int
    exact: int  # the names that are declared with the type of the shape's column


class BulkCreation:
    """One look-up and its creations, for devices with plain paths in one database."""

    def __init__(
        self, shape: Shape, templates: Mapping[str, Template], aligned: bool, defaults: Callable[[ClientType], Facts]
    ) -> None:
        """`templates` is by device. The shape's measurements must be plain and distinct."""
        self._types = dict(zip(shape.measurements, shape.client_types, strict=True))
        self._aligned = aligned
        self._template_of = {device: template.name for device, template in templates.items()}
        self._positions: Memo[str, int] = Memo(lambda _: len(self._positions))  # of the shape's, then templates' names
        self._sources: dict[str | None, _Source] = {
            None: self._source({name: defaults(kind) for name, kind in self._types.items()})
        }
        for template in {template.name: template for template in templates.values()}.values():
            if template.aligned == aligned and all(is_plain_measurement(column.name) for column in template.columns):
                self._sources[template.name] = self._source(template_facts(template.name, aligned, template.columns))

    def _source(self, facts: Mapping[str, Facts]) -> _Source:
        by_position = {self._positions[item[0]]: item for item in facts.items()}
        return _Source(by_position, *self._masks((name, facts[name].client_type) for name in facts))

    def _masks(self, types: Iterable[tuple[str, int]]) -> tuple[int, int]:
        """Return the masks of all these names, and of those with the type of the shape's column."""
        names = exact = 0
        for name, kind in types:
            bit = 1 << self._positions[name]
            names |= bit
            if self._types.get(name) == kind:
                exact |= bit
        return names, exact

    async def run(
        self, catalog: Catalog, group: StorageGroupRef, masks: Mapping[str, int], deadline: Deadline
    ) -> dict[str, Resolved]:
        """Create the missing series. Return the accepted devices; `kept` has every column that each may write."""
        devices = list(masks)
        lookup = await catalog.look_up_sets(group, [(list(self._positions), devices)], deadline)
        existing = list(map(self._existing, lookup.sets))
        plans: Memo[tuple[int, int, str | None], _Plan | None] = Memo(
            lambda key: self._plan(existing[key[0]], *key[1:])
        )
        keys = zip(lookup.indexes[0], masks.values(), map(self._template_of.get, devices), strict=True)
        planned = {device: plan for device, plan in zip(devices, map(plans.__getitem__, keys), strict=True) if plan}
        for device in lookup.series_paths:
            planned.pop(device, None)
        for entry in entries_of(self._creations(planned), SET_SERIES_PER_ENTRY):
            before = await catalog.ensure_entry(group, entry, deadline)
            expected = [before.created and not schema.types and self._is_alike(schema) for schema in before.sets]
            for (_, members), indexes in zip(entry, before.indexes, strict=True) if not all(expected) else ():
                for device, index in zip(members, indexes, strict=True):
                    if not expected[index]:  # another request changed the device after the look-up
                        planned.pop(device, None)

        def resolved(accepted: int) -> Resolved:
            return Resolved(group, lookup.epoch, tuple(compress(count(), _bits(accepted))), None, aligned=self._aligned)

        results = Memo(resolved)
        return {device: results[plan.accepted] for device, plan in planned.items()}

    def _is_alike(self, schema: SetSchema) -> bool:
        return schema.aligned in (None, self._aligned)

    def _existing(self, schema: SetSchema) -> tuple[int, int] | None:
        return self._masks(schema.types) if self._is_alike(schema) and not schema.aliases else None

    def _plan(self, existing: tuple[int, int] | None, mask: int, template: str | None) -> _Plan | None:
        source = self._sources.get(template)
        if existing is None or source is None:
            return None
        created = (mask if template is None else source.names) & ~existing[0]
        accepted = existing[1] | (created & source.exact)
        return None if mask & ~accepted else _Plan(template, created, accepted)

    def _creations(self, planned: Mapping[str, _Plan]) -> Sequence[Creation]:
        members: dict[tuple[str | None, int], list[str]] = {}
        for device, plan in planned.items():
            if plan.created:
                members.setdefault(plan[:2], []).append(device)
        return [
            (dict(map(self._sources[template].facts.__getitem__, compress(count(), _bits(created)))), devices)
            for (template, created), devices in members.items()
        ]
