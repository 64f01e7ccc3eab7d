"""Checks that every node returns the rows that a tidy table must have after the changes of the operations."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import numpy as np
import pyarrow as pa

from bench.harness.comparison import difference
from bench.harness.launcher import Server
from bench.harness.measuring import WrongResult
from bench.harness.tablet_clients import TabletClient
from bench.large.data import DAY_MS, REQUEST_ROWS, START_MS, UPDATED_DEVICE, Table, device_name, generate


class ExpectedContents:
    """What numpy computes for a table: totals of `f0` for all devices, and daily sums of all fields for two."""

    def __init__(self, table: Table) -> None:
        self.table = replace(table, days=0)
        self._sums = np.zeros(table.devices)
        self._devices = np.arange(table.devices)
        self._increase = 0.0  # of the first value of the updated device
        self.add_days(table.days)

    def add_days(self, days: int) -> range:
        """Lengthen the history, and return the numbers of the new rows."""
        first_day = self.table.days
        self.table = replace(self.table, days=first_day + days)
        numbers = self.table.row_numbers(first_day)
        one_field = replace(self.table, field_count=1)
        for first in numbers[::REQUEST_ROWS]:
            rows = generate(one_field, np.arange(first, min(first + REQUEST_ROWS, numbers.stop)))
            self._sums += np.bincount(rows.devices, rows.values["f0"], self.table.devices)
        return numbers

    def update_cell(self) -> str:
        """Change one cell, and return the statement that does so."""
        self._increase += 1_000
        self._sums[UPDATED_DEVICE] += 1_000
        return f"UPDATE t SET f0 = f0 + 1000 WHERE device = '{device_name(UPDATED_DEVICE)}' AND time = {START_MS}"

    def delete_device(self) -> str:
        """Remove a device in the middle of the fleet, and return the statement that does so."""
        device = self.table.devices * 2 // 5
        self._devices = self._devices[self._devices != device]
        return f"DELETE FROM t WHERE device = '{device_name(device)}'"

    def check(self, server: Server, step: str) -> None:
        """Query each node, which reads its own replicas. Raises WrongResult."""
        checks = [self._totals(), *map(self._daily_sums, (UPDATED_DEVICE, self.table.devices * 2 // 5 + 1))]
        for member in server.processes.members:
            with closing(TabletClient(server, self.table.database, member.number)) as client:
                for sql, expected in checks:
                    if problem := difference(client.columns(client.query(sql)), expected, ordered=False):
                        raise WrongResult(f"after {step}, on node {member.number}: {problem}: {sql}")

    def _totals(self) -> tuple[str, pa.Table]:
        columns = {
            "device": list(map(device_name, self._devices.tolist())),
            "count": np.full(len(self._devices), self.table.days * self.table.ticks_per_day),
            "sum": self._sums[self._devices],
        }
        return "SELECT device, count(f0), sum(f0) FROM t GROUP BY 1", pa.table(columns)

    def _daily_sums(self, device: int) -> tuple[str, pa.Table]:
        table = self.table
        rows = generate(table, np.arange(device, len(table.row_numbers()), table.devices))
        if device == UPDATED_DEVICE:
            rows.values["f0"][0] += self._increase
        sums = {field: values.reshape(table.days, -1).sum(axis=1) for field, values in rows.values.items()}
        selected = ", ".join(f"sum({field})" for field in table.fields)
        sql = f"SELECT date_bin({DAY_MS}ms, time), {selected} FROM t WHERE device = '{device_name(device)}' GROUP BY 1"
        return sql, pa.table({"day": rows.times[:: table.ticks_per_day], **sums})
