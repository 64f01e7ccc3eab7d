"""Makes files and table listings pack their device names, however few they are."""

from weakref import WeakValueDictionary

from iotdb_cluster.storage.rows.device_names import PackedDeviceNames
from iotdb_cluster.storage.rows.packed_names import PackedNames


def pack_all_names(monkeypatch):
    module = "iotdb_cluster.storage.chunk.file_names"
    monkeypatch.setattr(f"{module}.DeviceNames", lambda names: PackedDeviceNames(PackedNames.of(names)))
    monkeypatch.setattr(f"{module}._lists", WeakValueDictionary())
    monkeypatch.setattr("iotdb_cluster.storage.rows.packed_names.BLOCK_NAMES", 3)
    monkeypatch.setattr("iotdb_cluster.storage.rows.device_names.BLOCK_NAMES", 3)
    monkeypatch.setattr("iotdb_cluster.tables.scans.devices.UNPACKED_DEVICES_MAX", 5)
