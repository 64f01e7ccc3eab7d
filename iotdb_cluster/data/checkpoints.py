"""The files of a group's checkpoint: one with the state, and one per database whose schema is in this group.

    state-<index>.ckpt                  the newest one is valid; written under a temporary name, synced, then renamed
    schema-<database id>-<index>.ckpt   written when the schema has changed since the last checkpoint
    import-<move>-<index>.ckpt          the same for state imported for a slot move

Each is: magic `DATAGRP` (7 bytes), u8 version (1), u32 CRC32C of the content, u64 its length, then the content; all
big-endian. The state is a `packing` message whose head names the schema and import files. Since 0.6.0 it also has,
under `flushed`, the position that the files of each shard reach. These differ between replicas.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NotRequired, TypedDict

import msgspec

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import ChecksumEnvelope, pack_sliced, split, unpack
from iotdb_cluster.data.state import DataGroupState, MoveImport
from iotdb_cluster.runtime.world import FileSystem, read_file, replace_file
from iotdb_cluster.schema import SchemaTree, TreeSnapshot
from iotdb_cluster.storage import AnyFlushJob, ExpectedShard, ShardId

FLUSHED = "flushed"
_ENVELOPE = ChecksumEnvelope("a checkpoint", b"DATAGRP", 1, length=True)


class _Outline(TypedDict):
    """The fields of a state that name its position and its other files."""

    position: tuple[int, int]
    schemas: list[tuple[int, int]]
    imports: NotRequired[list[list[Any]]]


@dataclass(frozen=True, slots=True)
class SchemaBlob:
    """The schema of a database as of log index `index`; `tree` is None if the file exists already."""

    database_id: int
    index: int
    tree: TreeSnapshot | None

    @property
    def name(self) -> str:
        return f"schema-{self.database_id}-{self.index:020d}.ckpt"


@dataclass(frozen=True, slots=True)
class ImportBlob:
    """The state imported for a move, as of log index `index`; `parts` is None if the file exists already."""

    move: int
    index: int
    parts: MoveImport | None

    @property
    def name(self) -> str:
        return f"import-{self.move}-{self.index:020d}.ckpt"


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A frozen state at log position (index, term), with its schemas and imports.

    `jobs` are the flushes that have to run before it is published.
    """

    index: int
    term: int
    state: dict[str, Any]
    schemas: tuple[SchemaBlob, ...]
    imports: tuple[ImportBlob, ...]
    jobs: list[AnyFlushJob]


def _read(files: FileSystem, path: str) -> bytes:
    return bytes(_ENVELOPE.open(read_file(files, path), path)[1])


def load_schema(data: bytes) -> SchemaTree:
    """Parse the content of a checkpoint's schema file. Raises CorruptData."""
    return SchemaTree.load(bytes(_ENVELOPE.open(data)[1]))


def write_checkpoint(files: FileSystem, directory: str, checkpoint: Checkpoint) -> None:
    """Make the checkpoint durable and the newest one, then remove the files of older ones. Raises OSError."""
    for blob in checkpoint.schemas:
        if blob.tree is not None:
            data = _ENVELOPE.seal(blob.tree.dump())
            replace_file(files, f"{directory}/{blob.name}", data, sync_name=False)
    for import_blob in checkpoint.imports:
        if import_blob.parts is not None:
            data = _ENVELOPE.seal(import_blob.parts.dump())
            replace_file(files, f"{directory}/{import_blob.name}", data, sync_name=False)
    head = {**checkpoint.state, "schemas": [[blob.database_id, blob.index] for blob in checkpoint.schemas]}
    files.sync_directory(directory)
    name = f"state-{checkpoint.index:020d}.ckpt"
    replace_file(files, f"{directory}/{name}", _ENVELOPE.seal(pack_sliced(head)))
    keep = {
        name,
        *(blob.name for blob in checkpoint.schemas),
        *(import_blob.name for import_blob in checkpoint.imports),
    }
    for other in files.list(directory):
        if other.startswith(("state-", "schema-", "import-")) and other not in keep:
            files.remove(f"{directory}/{other}")


def newest_index(files: FileSystem, directory: str) -> int:
    """Return the log index of the newest checkpoint, or 0 if there is none."""
    names = [name for name in files.list(directory) if name.startswith("state-") and name.endswith(".ckpt")]
    return max((int(name[6:-5]) for name in names), default=0)


def newest_files(files: FileSystem, directory: str) -> tuple[int, int, list[tuple[str, bytes]]]:
    """Read the newest checkpoint as (index, term, [(file name, bytes)]). Raises CorruptData."""
    name = f"state-{newest_index(files, directory):020d}.ckpt"
    try:
        state = _outline(_read(files, f"{directory}/{name}"))
        index, term = state["position"]
        referenced = _referenced_files(state)
        contents = [
            (file_name, _ENVELOPE.seal(_read(files, f"{directory}/{file_name}")))
            for file_name in (name, *referenced[0], *referenced[1])
        ]
    except (ValueError, KeyError, TypeError, RecursionError, FileNotFoundError) as error:
        raise CorruptData(f"{directory}/{name}: not a checkpoint: {error!r}") from None
    return int(index), int(term), contents


def verify_checkpoint(files: FileSystem, directory: str, index: int) -> int:
    """Read the files of the checkpoint at `index` from the disk, and return their size. Raises CorruptData, OSError."""

    def read(name: str) -> memoryview:
        path = f"{directory}/{name}"
        files.drop_cache(path)
        return _ENVELOPE.open(read_file(files, path), path)[1]

    name = f"state-{index:020d}.ckpt"
    content = read(name)
    state = _outline(content)
    if state["position"][0] != index:
        raise CorruptData(f"{directory}/{name}: is outdated: it ends at entry {state['position'][0]}")
    return len(content) + sum(len(read(other)) for names in _referenced_files(state) for other in names)


def _outline(content: bytes | memoryview) -> _Outline:
    """Decode a state without its shards, which would keep other threads waiting. Raises CorruptData or ValueError."""
    return msgspec.json.decode(split(content)[0], type=_Outline)


def _referenced_files(state: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return the names of the schema files and of the import files that a checkpoint's state refers to."""
    schemas = [SchemaBlob(database_id, index, None).name for database_id, index in state["schemas"]]
    imports = [ImportBlob(move, changed, None).name for move, changed, *_ in state.get("imports", ())]
    return schemas, imports


def load_newest(files: FileSystem, directory: str) -> tuple[dict[str, Any], list[bytes], list[bytes]] | None:
    """Load the newest checkpoint as (state, schemas, imports), or return None if there is none.

    Schemas and imports are in the state's order. Raises CorruptData with the file name if the checkpoint is unreadable.
    An older one would not help, because the log no longer reaches back to it.
    """
    names = [name for name in files.list(directory) if name.startswith("state-") and name.endswith(".ckpt")]
    if not names:
        return None
    path = f"{directory}/{max(names)}"
    raw = _read(files, path)
    try:
        state, _ = unpack(raw)
        schemas, imports = (
            [_read(files, f"{directory}/{name}") for name in names] for names in _referenced_files(state)
        )
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptData(f"{path}: not a state: {error}") from None
    except FileNotFoundError as error:
        raise CorruptData(f"{path}: a file that it names is missing: {error}") from None
    return state, schemas, imports


def expected_shards(head: dict[str, Any], state: DataGroupState) -> dict[ShardId, ExpectedShard]:
    """Return what the files of each shard must hold, according to a checkpoint's head and the state loaded from it."""
    shards = sorted(state.shards.items())
    positions = head.get(FLUSHED) or [(0, 0)] * len(shards)
    return {
        ShardId(*key): ExpectedShard(shard.generation, (epoch, index))
        for (key, shard), (epoch, index) in zip(shards, positions, strict=True)
    }
