"""The part of a registry that links, sites and receivers share: records by name, and their form in a snapshot."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

import msgspec

from iotdb_cluster.common.link_records import Link, Site
from iotdb_cluster.common.receiver_records import Receiver
from iotdb_cluster.tables.errors import semantic_error


class NamedRecords[Record: (Link, Site, Receiver)]:
    """Records by name. `noun` is what messages and the SHOW statement call one of them."""

    noun: ClassVar[str]

    def __init__(self, records: Iterable[Record]) -> None:
        self._by_name: dict[str, Record] = {record.name: record for record in records}

    def __len__(self) -> int:
        return len(self._by_name)

    def all(self) -> list[Record]:
        return [record for _, record in sorted(self._by_name.items())]

    def get(self, name: str) -> Record | None:
        return self._by_name.get(name)

    def named(self, name: str) -> Record:
        """Return a record. Raises CallerError if it does not exist."""
        if name not in self._by_name:
            raise semantic_error(f"the {self.noun} '{name}' does not exist: see SHOW {self.noun.upper()}S")
        return self._by_name[name]

    def dump(self) -> list[dict[str, Any]]:
        """Return the records as JSON values, ordered by name. Those of links and receivers have secrets."""
        return list(msgspec.json.decode(msgspec.json.encode(self.all())))

    def _store(self, record: Record) -> None:
        self._by_name[record.name] = record

    def _drop(self, name: str, if_exists: bool) -> None:
        if not if_exists:
            self.named(name)
        self._by_name.pop(name, None)
