"""Restores a whole backup into a new cluster of any size.

Accounts and tables come first, then the data, and TTLs last so that no point is rejected because of its age. The meta
state records that the restore is incomplete, which suspends expiry and continuous queries. Every step is idempotent.
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from itertools import groupby
from typing import Any

from iotdb_cluster.cluster.backup.restore.data import DataRestore, content_differs, read_schema
from iotdb_cluster.cluster.backup.restore.metadata import MetadataRestore
from iotdb_cluster.cluster.backup.restore.scratch import open_shards
from iotdb_cluster.cluster.backup.workers import blocking
from iotdb_cluster.cluster.maintenance import ContentDigests
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.content import ContentHashes, merged_digests
from iotdb_cluster.tables.display import DisplayNames

DIFFERENCES_SHOWN_MAX = 10


async def restore_cluster(node: NodeContext, data: DataRestore, contents: ContentDigests) -> dict[str, Any]:
    """Restore everything, or resume an earlier attempt with the same backup. Return a summary."""
    archive, databases = data.archive, data.archive.meta.databases(hidden=True)
    node.meta.state.check_restorable(archive.fingerprint)  # before a large backup is read
    await data.prepare(databases)
    metadata = MetadataRestore(node, archive.meta)
    await metadata.begin(archive.fingerprint)
    for database in databases:
        await metadata.create_database(database.path)
    for database in databases:
        await data.restore(database, database.path, metadata.check_attempt)
    await metadata.install_definitions()
    differences = await metadata.differences()
    if not data.compares:
        expected, actual = await _content_digests(node, data), await contents.digests()
        names = DisplayNames(archive.meta.tables.all_tables())
        differences += [names.of(path) for path, digest in expected.items() if actual.get(path) != digest]
    if differences:
        raise content_differs(differences[:DIFFERENCES_SHOWN_MAX])
    await metadata.finish()
    return await data.summary() | metadata.counts()


async def _content_digests(node: NodeContext, data: DataRestore) -> dict[str, str]:
    """Return the backup's digests as in `nodetool content`. They are slow, but the previous release has no others."""
    archive, world, hashes = data.archive, node.world, ContentHashes()
    databases = archive.meta.databases(hidden=True)
    for database in databases:
        await blocking(world, hashes.add_schema, database.id, await blocking(world, read_schema, archive, database))
    shards = archive.index.only(database.id for database in databases).shards
    shards.sort(key=lambda shard: (shard.id.database_id, key_partition(shard.id.shard_key), shard.id.shard_key))
    for key, members in groupby(shards, lambda shard: (shard.id.database_id, data.partition_of(shard))):
        async with AsyncExitStack() as opened:
            readers = [(await opened.enter_async_context(open_shards(node, archive, [shard])))[0] for shard in members]
            await blocking(world, hashes.add_partition, key, readers, data.left_out)
    return merged_digests([hashes], {database.id: database.path for database in databases})
