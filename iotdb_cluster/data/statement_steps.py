"""The steps of a table statement, and the record in which its schema slot stores them. This is a stored format."""

from __future__ import annotations

import base64
import zlib
from typing import Any

import msgspec

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.data.entries import DeleteIntent


class AttributeChanges(msgspec.Struct, frozen=True, omit_defaults=True):
    """The (old, new) values of attributes, by device and key. None means that the attribute is not set."""

    measurement: str
    devices: dict[str, dict[str, tuple[str | None, str | None]]]
    undo: int = 0  # since level 11
    is_watched: bool = False  # this and the next since level 12; see `undo_attributes.py`
    reverts: int = 0  # the record whose undo this is


type StatementStep = AttributeChanges | DeleteIntent


class OpenStatement(msgspec.Struct, array_like=True):
    """A statement in the queue of its table.

    `request` is the (node, start, sequence) of the request that began it, and `renewals` counts the later entries of
    its coordinator. `steps` are encoded and have not run yet. `intent` is the delete that the latest step began.
    """

    number: int
    request: tuple[int, int, int]
    renewals: int = 0
    is_committed: bool = False
    steps: list[str] = []
    intent: int = 0


def encode_step(step: StatementStep) -> str:
    """Encode and compress a statement step, because each checkpoint contains the steps that have not run yet."""
    value = step.to_json() if isinstance(step, DeleteIntent) else step
    return base64.b64encode(zlib.compress(msgspec.json.encode(value), 1)).decode()


def decode_step(encoded: str) -> StatementStep:
    """Decode a statement step that `encode_step` produced. Raises CorruptData."""
    try:
        value: Any = msgspec.json.decode(zlib.decompress(base64.b64decode(encoded)))
    except (ValueError, zlib.error, msgspec.DecodeError) as error:
        raise CorruptData(f"a step of a table statement cannot be read: {error}") from None
    return DeleteIntent.from_json(value) if isinstance(value, list) else convert_json(value, AttributeChanges)
