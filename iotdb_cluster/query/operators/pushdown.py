"""Builds the requests that push a condition and aggregated expressions down to the data groups."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

import msgspec

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.query.devices.series_reads import device_key, split_states
from iotdb_cluster.query.devices.sets import measurement_of
from iotdb_cluster.query.expressions.serialization import expression_to_json
from iotdb_cluster.query.expressions.values import CompiledValue, ExpressionSource
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.requests import Aggregate, AggregateOutput, DevicePart, Needs, SeriesInfo, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.statistics.states import Partials


class AggregationInput(NamedTuple):
    """An argument of one or more aggregations, with all the statistics that they need of it."""

    value: CompiledValue
    needs: Needs


def input_key(value: CompiledValue) -> Hashable:
    """Return a key that is equal for aggregation arguments that produce the same points."""
    if value.source is None:
        return value.series
    return value.source.node, *value.source.series.values()


def inputs_of(calls: Iterable[AggregateCall]) -> dict[Hashable, AggregationInput]:
    """Return the distinct arguments of pushable calls by their `input_key`."""
    inputs: dict[Hashable, AggregationInput] = {}
    for call in calls:
        needs = call.function.needs
        for value in call.arguments:
            earlier = inputs.get(key := input_key(value))
            inputs[key] = AggregationInput(value, needs if earlier is None else earlier.needs | needs)
    return inputs


def is_pushable(call: AggregateCall) -> bool:
    """Return whether data groups can compute a call, provided that each argument reads only one device."""
    return call.is_partial and all(value.series is not None or value.source is not None for value in call.arguments)


def series_in(values: Iterable[CompiledValue]) -> list[SeriesInfo]:
    return [leaf for value in values for leaf in value.leaves if isinstance(leaf, SeriesInfo)]


def reads_single_devices(calls: Sequence[AggregateCall], shared: Sequence[SeriesInfo]) -> bool:
    """Return whether the series of each argument, together with the `shared` ones, belong to one device."""
    devices = set(map(device_key, shared))
    return all(
        len(devices.union(map(device_key, series_in([value])))) == 1 for call in calls for value in call.arguments
    )


def part_template(
    series: Sequence[SeriesInfo], where: ExpressionSource | None, inputs: Sequence[AggregationInput]
) -> DevicePart:
    """Return a `DevicePart` without devices that scans one device's series, with output index i for `inputs[i]`."""
    positions = {item: position for position, item in enumerate(dict.fromkeys(series))}
    paths = {
        path: tuple(positions[item] for item in matches if item in positions)
        for path, matches in (() if where is None else where.series.items())
    }
    computed: list[object] = []
    outputs = []
    for output_index, (value, needs) in enumerate(inputs):
        if value.series is not None:
            outputs.append(AggregateOutput(positions[value.series], needs, output_index))
        elif value.source is not None:
            # A wildcard matches a different series in each argument, so paths get names that no statement can contain.
            bound = {path: positions[item] for path, (item,) in value.source.series.items()}
            paths |= {f".{position}": (position,) for position in bound.values()}
            outputs.append(AggregateOutput(len(positions) + len(computed), needs, output_index))
            computed.append(expression_to_json(value.source.node, {path: f".{bound[path]}" for path in bound}))
    return DevicePart(
        series[0].database_id,
        series[0].visible_from,
        [],
        tuple(map(measurement_of, positions)),
        None if where is None else expression_to_json(where.node),
        paths,
        outputs=tuple(outputs),
        computed=tuple(computed),
    )


class PushedAggregation:
    """A request that has data groups aggregate expressions or filtered rows. Each argument must read one device.

    `shared` are series that are scanned with every argument, such as those of the condition.
    """

    def __init__(
        self, calls: Sequence[AggregateCall], where: ExpressionSource | None, shared: Sequence[SeriesInfo]
    ) -> None:
        by_device: dict[str, list[AggregationInput]] = {}
        for item in inputs_of(calls).values():
            by_device.setdefault(series_in([item.value])[0].device, []).append(item)
        by_template: dict[bytes, tuple[DevicePart, dict[str, int]]] = {}
        self.inputs: list[AggregationInput] = []  # by output index
        for device, inputs in interruptible(by_device.items()):
            template = part_template([*series_in(item.value for item in inputs), *shared], where, inputs)
            by_template.setdefault(msgspec.json.encode(template), (template, {}))[1][device] = len(self.inputs)
            self.inputs += inputs
        self._parts = tuple(
            msgspec.structs.replace(template, devices=list(first_indexes), groups=list(first_indexes.values()))
            for template, first_indexes in by_template.values()
        )
        self._with_times = any(call.function.needs_times for call in calls)

    def read(self, starts: Int64Array, ends: Int64Array) -> Steps[list[Partials]]:
        """Request the aggregation states of each input over the given windows."""
        response = yield Aggregate(self._parts, self._with_times, starts, ends)
        types, needs = [item.value.kind.type for item in self.inputs], [item.needs for item in self.inputs]
        return split_states(response, types, needs, len(starts))
