"""Writes rows under a record on a simulated cluster, batch by batch, as a bulk load does."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.schema.resolved_series import WriteOptions
from iotdb_cluster.coordinator.tables.writer import AutoCreate
from iotdb_cluster.data.splitting import batch_of
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.tables.rows import TableRows
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


class Load:
    """One undoable load into a table of the database `plant`, or into a database of the tree."""

    def __init__(self, trial: Trial, target: str, node: int = 1) -> None:
        self._trial = trial
        self._node = trial.nodes[node]
        self._session = SqlSession(trial, node).session
        self._table = trial.state().tables.get("plant", target)
        state = trial.state()
        database = state.database_of(target) if self._table is None else state.table_storage(self._table.storage_path)
        self._database_id = database.id
        self._statement = UndoableStatement(self._node.context, self._session, f"load {target}")

    @property
    def number(self) -> int:
        return self._statement.number

    def _record(self, times: Sequence[int]) -> int:
        deadline = self._node.context.write_deadline()
        return self._trial.run(self._statement.before_load(self._database_id, None, min(times), max(times), deadline))

    def write(self, names: Sequence[str], rows: Sequence[Sequence[Any]], remainders: Sequence[int] = ()) -> None:
        """Write rows to the table; each begins with its time."""
        columns = [self._table.by_name[name] for name in names]
        times, *cells = zip(*rows, strict=True)
        batch = TableRows(
            ObjectName("plant", self._table.name),
            client_shape(tuple(names), tuple(column.type for column in columns)),
            tuple(column.category for column in columns),
            np.array(times, np.int64),
            [Column.of(column.type.stored_type, own) for column, own in zip(columns, cells, strict=True)],
            np.array(remainders, np.int64) if remainders else None,
        )
        writer = self._node.coordinator.link_services.writer.undoable(self._record(times))
        deadline = self._node.context.write_deadline()
        for failure in self._trial.run(writer.write(self._session, batch, AutoCreate.NOTHING, deadline)):
            raise failure.error

    def write_points(self, device: str, names: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        """Write DOUBLE values to a device of the tree; each row begins with its time."""
        times, *cells = zip(*rows, strict=True)
        shape = client_shape(tuple(names), (ClientType.DOUBLE,) * len(names))
        columns = [Column.of(shape.types[0], own) for own in cells]
        batch = batch_of([Tablet(device, shape, np.array(times, np.int64), columns)])
        options = WriteOptions(CURRENT_DIALECT, undo=self._record(times))
        deadline = self._node.context.write_deadline()
        for failure in self._trial.run(self._node.coordinator.writer.insert(batch, 0, deadline, options)):
            raise failure.error
