"""Writes the full copies that `backup DIR` wrote before release 0.10.0, for tests of their reader."""

import msgspec
from crc32c import crc32c

from iotdb_cluster.backup.archive import with_checksum
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.reader import SnapshotArchive
from iotdb_cluster.backup.repository.stores import RetryPolicy
from tests.support.simulated_backups import Files, run_job
from tests.support.simulated_cluster import Trial


def snapshot_archive(trial: Trial, directory: str) -> SnapshotArchive:
    """Open the only snapshot in a directory of node 1."""
    repository = Repository(trial.nodes[1].context.world, directory, RetryPolicy())
    (snapshot,), _ = repository.snapshots()
    return SnapshotArchive(repository, snapshot)


def full_copy_of(trial: Trial) -> Files:
    """Return the files of a full copy in /backup, for a cluster with one data group."""
    assert not run_job(trial, "backup", directory="/converted")["failure"]
    archive = snapshot_archive(trial, "/converted")
    index, meta = archive.index, archive.meta.dump(for_backup=True)
    group = {"state": b"a restore reads no other file of the checkpoint than the schemas"}
    group |= {f"schema-{number}-1.ckpt": b"".join(archive.read(file)) for number, file in index.schemas.items()}
    for shard in index.shards:
        group[f"{shard.directory}/manifest"] = shard.manifest
        group |= {path: b"".join(archive.read(file)) for path, file in shard.files.items()}
    listed = [(path, len(data), crc32c(data)) for path, data in group.items()]
    description = msgspec.json.encode(
        {
            "version": 1,
            "meta": {"bytes": len(meta), "crc32c": crc32c(meta)},
            "groups": [{"group": 1, "shard_maps": index.shard_maps, "files": listed}],
        }
    )
    files = {
        "backup.json": description,
        "backup.json.spare": with_checksum(description),
        "meta": meta,
        "meta.spare": meta,
        **{f"group-1/{path}": data for path, data in group.items()},
    }
    return {f"/backup/{path}": data for path, data in files.items()}
