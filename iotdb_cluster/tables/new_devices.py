"""Counts the devices that each account adds through a node, to limit them and to report a flood."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from heapq import nlargest

from iotdb_cluster.common.findings import PROBLEM_MS, Finding
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.tables.catalog import Table

COUNTS_MAX = 20_000  # beyond this, the count that has been idle longest is forgotten
FLOOD_DEVICES_MIN = 10_000
LIMITED_FLOOD_DEVICES_MIN = 1_000  # for an account with grants by tag, which is a device or a customer
FINDINGS_MAX = 5
_REMEDY = (
    "if a tag changes with each reading, send it as a field and remove these devices; "
    "account_max_new_devices_per_day sets the limit: see docs/account-limits.md"
)


@dataclass(slots=True)
class DeviceCount:
    """The devices that one account has added to one table or tree database, in the day since `began_ms`."""

    account: str
    database_path: str
    began_ms: float
    devices: int = 0
    refused_ms: float | None = None


class NewDevices:
    """The counts of all accounts. `pending` has the devices that are counted, and still being created."""

    def __init__(self) -> None:
        self._counts = OrderedDict[tuple[str, int], DeviceCount]()
        self.pending: set[str] = set()

    def count(self, account: str, database_id: int, database_path: str, now_ms: float) -> DeviceCount:
        """Return the current count of an account, which the caller updates."""
        count = self._counts.pop((account, database_id), None)
        if count is None or now_ms - count.began_ms >= DAY_MS:
            count = DeviceCount(account, database_path, now_ms)
        self._counts[account, database_id] = count
        if len(self._counts) > COUNTS_MAX:
            self._counts.popitem(last=False)
        return count

    def findings(
        self, now_ms: float, tables: Iterable[Table], has_tag_grants: Callable[[str], bool]
    ) -> Iterator[Finding]:
        """Yield the accounts that have reached their limit, or have added very many devices to an existing table."""
        names = {table.storage_path: table.full_name for table in tables}

        def is_reported(count: DeviceCount) -> bool:
            if count.refused_ms is not None:
                return count.database_path in names or not is_table_path(count.database_path)
            if count.devices < LIMITED_FLOOD_DEVICES_MIN or count.database_path not in names:
                return False
            return count.devices >= FLOOD_DEVICES_MIN or has_tag_grants(count.account)

        # The last devices of a count are reported for a day too.
        recent = (count for count in filter(is_reported, self._counts.values()) if now_ms - count.began_ms < 2 * DAY_MS)
        for count in nlargest(FINDINGS_MAX, recent, lambda count: (count.refused_ms is not None, count.devices)):
            name = names.get(count.database_path, count.database_path)
            text = f"user {count.account} added {count_of(count.devices, 'devices')} to {name} within a day"
            if count.refused_ms is None:
                yield Finding.advice(text, _REMEDY)
            else:
                yield Finding(now_ms - count.refused_ms < PROBLEM_MS, f"{text}, and more were rejected", _REMEDY)
