"""Stores pieces of pinned files in a repository, on behalf of the node that coordinates a backup."""

from __future__ import annotations

import asyncio

from crc32c import crc32c

from iotdb_cluster.backup.capture import read_piece
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.locks import check_lock
from iotdb_cluster.backup.repository.stores import RetryPolicy
from iotdb_cluster.backup.workers import TRANSFERS_MAX, blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import BACKUP_STORE, StoredObject, StoreObject
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, CorruptData, Status

OPEN_REPOSITORIES_MAX = 2


class Uploader:
    """Serves `BACKUP_STORE`. Each node uses its own S3 credentials, so they never cross the network."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._transfers = asyncio.Semaphore(TRANSFERS_MAX)
        self._opening = asyncio.Lock()
        self._repositories = Cache[str, Repository]("backup_repositories", entries_max=OPEN_REPOSITORIES_MAX)
        node.calls.serve(BACKUP_STORE, self._store)

    async def _store(self, request: StoreObject, _: Deadline) -> StoredObject:
        try:
            async with self._transfers:
                repository = await self._open(request)
                data = await read_piece(self._node, request.source, request.piece)
                return await blocking(self._node.world, _put, repository, request, data)
        except (OSError, CorruptData) as error:  # a failing repository must not stop the node
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"node {self._node.id}: {error}") from None

    async def _open(self, request: StoreObject) -> Repository:
        """Open the repository once per backup. The lock proves that this node reaches the coordinator's store."""
        async with self._opening:
            if (repository := self._repositories.get(request.lock)) is None:
                world = self._node.world
                try:
                    repository = await blocking(world, Repository, world, request.location, RetryPolicy())
                    await blocking(world, check_lock, repository, request.lock)
                except CallerError as error:
                    text = f"node {self._node.id}: {error.message} (all nodes must use the same S3 endpoint)"
                    raise CallerError(error.code, text) from None
                self._repositories.put(request.lock, repository)
            return repository


def _put(repository: Repository, request: StoreObject, data: bytes) -> StoredObject:
    name, added_bytes = repository.put_object(data, request.generation, request.candidates)
    return StoredObject(name, crc32c(data, request.crc32c), added_bytes)
