"""The rows of an installation: each device of each table has one in every time partition."""

from __future__ import annotations

import base64
import random
from collections.abc import Iterable
from dataclasses import dataclass

DATABASE = "plant"
COLUMNS = "site TAG, meter TAG, kw DOUBLE, raw STRING"
SITES = 10
OWN_FILE_RANDOM_BYTES = 69_000  # a shard with more than 64 KiB does not share its file


def table_name(table: int) -> str:
    return f"readings{table}"


def meter_name(device: int) -> str:
    return f"m{device}"


def line(table: int, meter: str, fields: str, time_ms: int, site: int = 0) -> str:
    """Return one row as line protocol."""
    return f"{table_name(table)},site=s{site},meter={meter} {fields} {time_ms}\n"


@dataclass(frozen=True)
class History:
    """The finished time partitions of an installation, which end before `end_partition`.

    With `has_own_files`, a random text makes each shard large enough for a file of its own.
    """

    nodes: int
    tables: int
    devices: int
    partition_count: int
    has_own_files: bool
    interval_s: int
    seed: int
    end_partition: int

    @property
    def partitions(self) -> range:
        return range(self.end_partition - self.partition_count, self.end_partition)

    def start_ms(self, partition: int) -> int:
        return partition * self.interval_s * 1_000

    def kw(self, table: int, partition: int, device: int) -> int:
        """Return the value of a row. It is a whole number, so that sums are exact."""
        return (7_919 * self.seed + 31 * table + 17 * partition + 13 * device) % 1_000

    def lines(self, table: int, partitions: Iterable[int]) -> str:
        """Return the rows of a table in these partitions as line protocol."""
        lines = []
        for partition in partitions:
            texts = random.Random(f"{self.seed} {table} {partition}")
            for device in range(self.devices):
                fields = f"kw={self.kw(table, partition, device)}"
                if self.has_own_files:
                    text = base64.b64encode(texts.randbytes(OWN_FILE_RANDOM_BYTES // self.devices + 1)).decode()
                    fields += f',raw="{text}"'
                lines.append(line(table, meter_name(device), fields, self.start_ms(partition), device % SITES))
        return "".join(lines)

    def values(self, table: int) -> list[int]:
        """Return the values of all rows of a table."""
        return [self.kw(table, partition, device) for partition in self.partitions for device in range(self.devices)]

    def latest_values(self, table: int) -> dict[str, float]:
        """Return the newest value of each meter of a table."""
        return {meter_name(device): self.kw(table, self.partitions[-1], device) for device in range(self.devices)}
