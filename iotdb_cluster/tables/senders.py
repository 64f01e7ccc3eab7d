"""Describes which rows an account may write to a table, so that they can be checked before the table is changed."""

from __future__ import annotations

from collections.abc import Hashable, Mapping

import msgspec

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.auth.tag_conditions import TagCondition
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.grant_coverage import missing_tags
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices
from iotdb_cluster.tables.layout import device_of_tags

PLANNED_BYTES_MAX = 16 * MIB
_planned = Cache[Hashable, GrantedDevices]("planned_devices", bytes_max=PLANNED_BYTES_MAX)


class Sender(msgspec.Struct, frozen=True):
    """The restrictions of an account that writes to one table.

    `limited_account` is its name if it may write only the devices that meet one of the `conditions`, and otherwise
    empty. `latest_ms` is the latest time that it may write, if there is such a limit.
    """

    limited_account: str = ""
    conditions: tuple[TagCondition, ...] = ()
    latest_ms: int | None = None

    def tested_tags(self, columns: Mapping[str, TableColumn]) -> dict[str, TableColumn]:
        """Return the tags that the conditions test, and that a table with these columns has or could get."""
        names = sorted({test.tag for condition in self.conditions for test in condition})
        tags = (columns.get(name) or TableColumn(name, ClientType.STRING, Category.TAG) for name in names)
        return {tag.name: tag for tag in sorted(tags, key=lambda tag: tag.id) if tag.category is Category.TAG}

    def devices_in(self, planned: Table) -> GrantedDevices:
        """Return the devices that the account could write once the table has this definition."""
        if not self.limited_account:
            return ALL_DEVICES
        conditions = tuple(each for each in self.conditions if not missing_tags(planned, each))
        key = self.limited_account, conditions, *(tag.name for tag in planned.tags)
        if (granted := _planned.get(key)) is None:
            granted = GrantedDevices.of(planned, conditions, self.limited_account)
            _planned.put(key, granted, KIB * len(key) + granted.size_bytes)
        return granted

    def require_device(
        self, scope: ObjectName, columns: Mapping[str, TableColumn], tags: Mapping[str, bytes | None]
    ) -> None:
        """Raise CallerError unless the account could write a row with these tags once the table has all of them."""
        if self.limited_account:
            tested = Table(*scope, tuple(self.tested_tags(columns).values()))
            device = device_of_tags(tested.storage_path, [tags.get(tag.name) for tag in tested.tags])
            if not (granted := self.devices_in(tested)).has(device):
                raise granted.rejection(tested, [device])


ANY_SENDER = Sender()
