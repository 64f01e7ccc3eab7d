"""Restores a whole backup into a new cluster of any size.

Accounts and tables come first, then the data, and TTLs last so that no point is rejected because of its age. The meta
state records that the restore is incomplete, which suspends clients' reads and writes, expiry and continuous queries.
Every step is idempotent.
"""

from __future__ import annotations

from iotdb_cluster.backup.restore.data import DataRestore, content_differs
from iotdb_cluster.backup.restore.metadata import MetadataRestore
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.nodetool import RestoreResult

DIFFERENCES_SHOWN_MAX = 10


async def restore_cluster(node: NodeContext, data: DataRestore) -> RestoreResult:
    """Restore everything, or resume an earlier attempt with the same backup. Return a summary."""
    archive, databases = data.archive, data.archive.meta.databases(hidden=True)
    node.meta.state.check_restorable(archive.fingerprint)  # before a large backup is read
    await data.prepare(databases)
    if not node.meta.state.restoring:
        await data.check_room()
    tables = list(map(data.definition_of, archive.meta.tables.all_tables()))
    metadata = MetadataRestore(node, archive.meta, tables, without_ttl=data.options.without_ttl)
    await metadata.begin(archive.fingerprint)
    for database in databases:
        await metadata.create_database(database.path, data.hashed_path(database, database.path))
    for database in databases:
        await data.restore(database, database.path, metadata.check_attempt)
    await metadata.install_definitions()
    differences = await metadata.differences()
    if differences:
        raise content_differs(differences[:DIFFERENCES_SHOWN_MAX])
    await metadata.finish()
    return metadata.add_counts(await data.summary())
