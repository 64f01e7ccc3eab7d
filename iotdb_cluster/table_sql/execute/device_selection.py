"""Applies the conditions of a scan on tags and attributes to the list of its table's devices."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.programs import FILTERED_DEVICES_MAX
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.execute.engine import VECTOR_ROWS, EngineConnection, EngineInput
from iotdb_cluster.table_sql.expressions.types import BOOLEAN, STRING
from iotdb_cluster.table_sql.generate.string_sizes import StringSizes
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.table_sql.plan.scans import DevicePredicate, ScanPlan, tested_labels
from iotdb_cluster.tables.arrays import from_arrow, integer_array, string_lengths, to_arrow, to_int64
from iotdb_cluster.tables.scans.interface import DeviceList

SELECTIONS_CACHE_BYTES = 8 * MIB
VERDICTS_MAX = 2 * FILTERED_DEVICES_MAX  # of one list of conditions
VALUE_BYTES = 130  # the estimated memory of a string, without its characters

type Verdicts = dict[tuple[str | None, ...], bool]
"""Whether a device passes some conditions, by its values of the `tested_labels`. It holds for any user and schema."""

# A scan that could be a program keeps verdicts, which the program needs. Any other keeps positions in its list, with
# the label arrays whose ids are in the key. The cached list of a table's devices reuses its arrays.
_selections = Cache[Hashable, Verdicts | tuple[list[pa.Array], Int64Array]](
    "table_device_filters", bytes_max=SELECTIONS_CACHE_BYTES
)


def known_verdicts(conditions: tuple[str, ...]) -> Verdicts:
    """Return the verdicts that the engine has given for the SQL of some conditions."""
    if not conditions:
        return {(): True}
    return verdicts if isinstance(verdicts := _selections.get(conditions), dict) else {}


def device_input(devices: DeviceList, labels: Mapping[str, str]) -> EngineInput:
    """Return a table with each device's position as `device`, and its labels under the keys of `labels`."""
    arrays = [integer_array(np.arange(len(devices))), *(devices.labels[label] for label in labels.values())]
    batch = pa.RecordBatch.from_arrays(arrays, names=["device", *labels])
    return EngineInput(batch.schema, lambda: iter((batch,)))


def select_devices(
    devices: DeviceList, plan: ScanPlan, connection: EngineConnection, statement: QueryText
) -> DeviceList:
    """Return the devices that a scan must read. Raises CallerError."""
    arrays = [devices.labels[label] for label in (*plan.choices, *tested_labels(plan.device_tests))]
    for label, strings in interruptible(plan.choices.items()):
        wanted = to_arrow(Column.of(DataType.TEXT, [text.encode(errors="replace") for text in strings]), STRING)
        matches = np.asarray(from_arrow(pc.is_in(devices.labels[label], value_set=wanted), BOOLEAN).values)
        devices = devices if matches.all() else devices.take(np.flatnonzero(matches))
    if not plan.device_tests or not len(devices):
        return devices
    tests = tuple(test.sql for test in plan.device_tests)
    evaluate = partial(_positions, devices, plan.device_tests, connection, statement)
    size = KIB + sum(map(len, tests))
    if all(test.is_in_program for test in plan.device_tests) and len(devices) <= FILTERED_DEVICES_MAX:
        values = list(
            zip(*(devices.labels[label].to_pylist() for label in tested_labels(plan.device_tests)), strict=True)
        )
        if not all(map((verdicts := known_verdicts(tests)).__contains__, values)):
            earlier = verdicts if len(verdicts) + len(values) <= VERDICTS_MAX else {}
            verdicts = earlier | dict(zip(values, np.isin(np.arange(len(values)), evaluate()).tolist(), strict=True))
            size += sum(VALUE_BYTES + len(value or "") for labels in verdicts for value in labels)
            _selections.put(tests, verdicts, size)
        return devices.take(np.flatnonzero(list(map(verdicts.__getitem__, values))))
    key = *tests, *(test.is_optional for test in plan.device_tests), *plan.choices.values(), *map(id, arrays)
    if not isinstance(cached := _selections.get(key), tuple):
        cached = arrays, evaluate()
        size += sum(VALUE_BYTES + len(text) for strings in plan.choices.values() for text in strings)
        _selections.put(key, cached, size + cached[1].nbytes + sum(array.get_total_buffer_size() for array in arrays))
    return devices.take(cached[1])


def _positions(
    devices: DeviceList, tests: Sequence[DevicePredicate], connection: EngineConnection, statement: QueryText
) -> Int64Array:
    """Return the positions of the devices that satisfy the tests, or the required ones if an optional one fails."""
    labels = {name: label for test in tests for name, label in test.labels.items()}
    source = device_input(devices, labels)
    batches = list(source.batches())
    inputs = {"devices": EngineInput(source.schema, batches.__iter__)}
    required = [test for test in tests if not test.is_optional]
    rows = None
    if len(required) < len(tests):
        lengths = {label: int(string_lengths(devices.labels[label]).max()) for label in labels.values()}
        built, _ = StringSizes(statement, len(labels)).per_row(lengths)
        with Reservation("the strings that it computes", min(len(devices), VECTOR_ROWS) * built):
            rows = connection.try_table(_selection_sql(tests), inputs)
    if rows is None:
        rows = connection.table(_selection_sql(required), inputs)
    batches.clear()  # the connection keeps its inputs until the statement ends
    return np.sort(to_int64(rows[0]))


def _selection_sql(tests: Sequence[DevicePredicate]) -> str:
    return f"SELECT device FROM devices WHERE {' AND '.join(test.sql for test in tests) or 'true'}"
