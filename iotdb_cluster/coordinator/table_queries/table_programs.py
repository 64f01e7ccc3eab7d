"""Runs the table queries that were planned as programs. Importing this module loads Arrow and DuckDB."""

from __future__ import annotations

from collections.abc import Hashable

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.coordinator.read.dependencies import SchemaVersion
from iotdb_cluster.coordinator.read.program_reads import ProgramReads
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.table_queries.reader import ClusterTableReader
from iotdb_cluster.query.programs import NotAProgram
from iotdb_cluster.runtime.cancellation import Abandoned
from iotdb_cluster.table_sql.execute.execution import Execution
from iotdb_cluster.table_sql.execute.programs import ProgramDevices, bind_program, select_devices
from iotdb_cluster.table_sql.plan.programs import TableProgram
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.granted_devices import GrantedDevices

DEVICES_BYTES_MAX = 4 * MIB
NAME_BYTES = 80  # the estimated memory of a path or a value of a tag, without its characters


class TablePrograms:
    """Binds the programs of one node to their devices, which it keeps while their table's schema is unchanged."""

    def __init__(self, services: ReadServices) -> None:
        self._node = services.node
        self._catalog = services.catalog
        self._devices = Cache[Hashable, tuple[str, ProgramDevices]](
            "program_devices", bytes_max=DEVICES_BYTES_MAX, grows=True
        )

    def run(self, execution: Execution, table: Table, program: TableProgram, reads: ProgramReads) -> RowBatch:
        """Return the result of an execution's program. Raises as `ProgramReads.run`."""
        reader = execution.reader
        if not isinstance(reader, ClusterTableReader) or type(reader).devices is not ClusterTableReader.devices:
            raise NotAProgram  # it selects devices by rules of its own
        visible_from, granted = reader.visible_rows(table)
        schema = reads.schema(self._catalog.table_storage(table.storage_path))
        devices = self._select(program, table, schema, granted)
        return reads.run(schema, bind_program(program, devices, visible_from, execution.program_rows))

    def _select(
        self, program: TableProgram, table: Table, schema: SchemaVersion, granted: GrantedDevices
    ) -> ProgramDevices:
        location, rows = schema.location, program.input
        version = schema.state.version(location.epoch, self._node.driver.groups[location.group].generation)
        choices = tuple([(table.by_name[name].id, values) for name, values in program.choices.items()])
        labels = tuple([(column.id, name in rows.grouping_labels) for name, column in rows.labels.items()])
        tests = program.device_tests, *[column.id for column in rows.tested]
        key = schema.database.id, choices, tests, labels, bool(program.bounds), granted
        if (cached := self._devices.get(key)) is not None and cached[0] == version:
            return cached[1]
        if (devices := select_devices(program, table, schema.tree, granted)) is None:
            raise Abandoned
        paths = 2 * [*devices.paths]  # the list also keeps their lines and index
        names = [*paths, *program.device_tests, *(value for _, values in choices for value in values)]
        size = KIB + granted.size_bytes + NAME_BYTES * len(names) + sum(map(len, names))
        self._devices.put(key, (version, devices), size + sum([label.nbytes for label in devices.labels]))
        return devices
