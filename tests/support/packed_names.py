"""Makes files and table listings divide their device names into blocks, however few they are."""


def pack_all_names(monkeypatch):
    monkeypatch.setattr("iotdb_cluster.storage.rows.packed_names.BLOCK_NAMES", 3)
    monkeypatch.setattr("iotdb_cluster.storage.chunk.file_names.NAMES_PER_BLOCK", 3)
    monkeypatch.setattr("iotdb_cluster.tables.scans.devices.UNPACKED_DEVICES_MAX", 5)
    monkeypatch.setattr("iotdb_cluster.schema.device_index.UNPACKED_PAGES_MAX", 1)
