"""The devices of a table as its schema slot lists them: the response to `ListTableDevices`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.query.device_sets import DEVICE_BYTES

ATTRIBUTE_BYTES = 100  # of one value, besides its characters


@dataclass(frozen=True, slots=True, eq=False)
class TableListing:
    """Device i has the attributes `attributes[attribute_numbers[i]]`.

    Queries share a listing until the schema has another `version`. They keep what they derive from it in `decoded`.
    """

    database_id: int
    version: str
    devices: list[str]
    attribute_numbers: Int64Array
    attributes: list[dict[str, str]]
    decoded: dict[Any, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, database_id: int, response: Sequence[Any]) -> TableListing:
        version, pages, numbers, attributes = response
        devices = [device for page in pages for device in page.split("\n")]
        numbered = np.array(numbers, np.int64) if numbers else np.zeros(len(devices), np.int64)
        return cls(database_id, version, devices, numbered, list(map(dict, attributes)))

    def estimated_bytes(self) -> int:
        """Return its size once all tags and attributes are decoded."""
        values = [value for attributes in self.attributes for value in attributes.values()]
        paths = DEVICE_BYTES * len(self.devices) + 2 * sum(map(len, self.devices))
        return paths + ATTRIBUTE_BYTES * len(values) + 2 * sum(map(len, values))
