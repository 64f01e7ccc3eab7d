"""Makes files and table listings pack their device names, however few they are."""

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.storage.chunk import file_names
from iotdb_cluster.storage.rows.device_names import PackedDeviceNames
from iotdb_cluster.storage.rows.packed_names import PackedNames


def pack_all_names(monkeypatch):
    clear_caches()  # a file shares the names of a cached one that has the same devices
    monkeypatch.setattr(file_names, "DeviceNames", lambda names: PackedDeviceNames(PackedNames.of(names)))
    monkeypatch.setattr("iotdb_cluster.storage.rows.packed_names.BLOCK_NAMES", 3)
    monkeypatch.setattr("iotdb_cluster.storage.rows.device_names.BLOCK_NAMES", 3)
    monkeypatch.setattr("iotdb_cluster.tables.scans.devices.UNPACKED_DEVICES_MAX", 5)
    monkeypatch.setattr("iotdb_cluster.schema.device_index.UNPACKED_PAGES_MAX", 1)
