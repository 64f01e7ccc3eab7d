"""The log entries and the stored record of a correction: an UPDATE of fields, or a DELETE of selected rows.

They exist since cluster level 7, and are a stored format. See docs/design/corrections.md.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Sequence
from typing import Any, ClassVar, Final, NamedTuple

import msgspec
import zstandard
from msgspec import UNSET, UnsetType

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.data.blocks import decode_blocks, encode_blocks
from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, EntryScope, Time

_CHANGE = struct.Struct(">IQQB")  # the last field has the following flags
_DELETES = 1
_HAS_UNDO = 2  # since level 11; the id of the statement's record follows
_IS_WATCHED = 4  # this and the next since level 12
_DELETES_LAST = 8
_UNDO = struct.Struct(">Q")
_ZSTD_LEVEL: Final = 1


class CorrectionSource(msgspec.Struct, frozen=True):
    """What is needed to show an unfinished correction, and to finish it with the same meaning.

    `key` is equal for statements that differ only in spelling. `text` may be abbreviated, and lacks the table's name.
    """

    key: str
    text: str
    deletes: bool
    zone: str
    now_ms: int


class Correction(msgspec.Struct):
    """A correction in its table's schema slot, while it runs and for as long as it is unfinished.

    Once the committed `steps` are written, it is applied to exactly the rows before `remaining_from`, or to all if that
    is None. `staged` steps are not committed yet, and `written` counts the finished ones.

    A backup copies its groups at different moments, so `remaining_from` is not exact if the record `is_restored`.
    """

    number: int
    slot_epoch: int
    source: CorrectionSource
    remaining_from: int | None = INT64_MIN
    staged: list[str] = []
    steps: list[str] = []
    written: int = 0
    is_restored: bool = False
    undo: int | UnsetType = UNSET  # since level 11

    @property
    def is_partial(self) -> bool:
        return self.remaining_from not in (None, INT64_MIN)

    def next_change(self) -> RowChange:
        return RowChange(self.slot_epoch, self.number, self.written, self.source.deletes, self.undo or 0)


class PartialCorrection(msgspec.Struct, frozen=True):
    """A correction that has changed only some of its rows. `remaining_from` is None if it is not known which."""

    database_id: int
    source: CorrectionSource
    remaining_from: Time | None
    is_running: bool = False
    is_restored: bool = False


class RowChange(NamedTuple):
    """Identifies a step of a correction. If it `deletes`, its rows are removed; otherwise its nulls remove values."""

    slot_epoch: int
    number: int
    step: int
    deletes: bool
    undo: int = 0
    is_watched: bool = False  # its cells get a watch; see `undo_watches.py`
    deletes_last: bool = False  # the rows of its last block are removed

    @property
    def is_reversion(self) -> bool:
        return self.position == REVERSION.position

    @property
    def position(self) -> tuple[int, int, int]:
        """The step's place among all steps of its table. The epoch increases if a loss of data resets the numbers."""
        return self.slot_epoch, self.number, self.step


# Since level 11: a change that belongs to no correction. Only its request id keeps it from being applied twice.
REVERSION: Final = RowChange(0, 0, 0, False)


class CorrectionStart(msgspec.Struct, frozen=True):
    """The result of BEGIN_CORRECTION. The correction may read the table once the delete `intents` have ended."""

    source: CorrectionSource
    remaining_from: int
    intents: tuple[int, ...]


class BeginCorrection(EntryBody[CorrectionStart], frozen=True):
    """An entry that makes the first statement of a queue a correction, or continues an unfinished one with its key."""

    kind: ClassVar = EntryKind.BEGIN_CORRECTION
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    number: Count
    source: CorrectionSource


class StageRows(EntryBody[None], frozen=True):
    """An entry that appends steps to a correction. With `commit`, they cover all rows before `remaining_from`."""

    kind: ClassVar = EntryKind.STAGE_ROWS
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    number: Count
    steps: tuple[str, ...] = ()
    commit: bool = False
    remaining_from: Time | None = None
    undo: Count | UnsetType = UNSET  # since level 11


class StepWritten(EntryBody[None], frozen=True):
    """An entry that removes a step from a correction after all its shards have applied it."""

    kind: ClassVar = EntryKind.STEP_WRITTEN
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    number: Count
    step: Count
    shard_keys: tuple[int, ...] | UnsetType = UNSET  # if the step can be undone; since level 11


class ForgetCorrections(EntryBody[None], frozen=True):
    """An entry that removes the records of a table's unfinished corrections, except that of a running one."""

    kind: ClassVar = EntryKind.FORGET_CORRECTIONS
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True


class RestoreCorrection(EntryBody[None], frozen=True):
    """An entry that records a correction of which a restored table has only a part."""

    kind: ClassVar = EntryKind.RESTORE_CORRECTION
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    source: CorrectionSource
    remaining_from: Time | None


def encode_row_step(blocks: Sequence[Block]) -> str:
    """Encode the rows of a step. Since level 12, a second block can have the values that its query has seen."""
    parts: list[Any] = []
    encode_blocks(blocks, parts)
    return base64.b64encode(zstandard.compress(b"".join(parts), _ZSTD_LEVEL)).decode()


def decode_row_step(encoded: str) -> list[Block]:
    """Return the blocks of a step that `encode_row_step` produced. Raises CorruptData."""
    try:
        return decode_blocks(zstandard.decompress(base64.b64decode(encoded)), 0, strict=False)
    except (ValueError, zstandard.ZstdError) as error:
        raise CorruptData(f"a step of a correction cannot be read: {error}") from None


def encode_change(change: RowChange, blocks: list[Block], parts: list[Any]) -> None:
    """Append the body of a CHANGE_ROWS entry to `parts`: the fields of `change`, and the body of an INSERT."""
    flags = _DELETES * change.deletes | _HAS_UNDO * bool(change.undo)
    flags |= _IS_WATCHED * change.is_watched | _DELETES_LAST * change.deletes_last
    parts.append(_CHANGE.pack(*change.position, flags))
    if change.undo:
        parts.append(_UNDO.pack(change.undo))
    encode_blocks(blocks, parts)


def decode_row_change(payload: bytes, offset: int) -> tuple[RowChange, int]:
    """Decode the fields at the start of a CHANGE_ROWS body, and return where its blocks begin. Raises CorruptData."""
    try:
        slot_epoch, number, step, flags = _CHANGE.unpack_from(payload, offset)
        undo = _UNDO.unpack_from(payload, offset + _CHANGE.size)[0] if flags & _HAS_UNDO else 0
    except struct.error:
        raise CorruptData(f"a change of rows has only {len(payload)} bytes") from None
    deletes, is_watched, deletes_last = (bool(flags & flag) for flag in (_DELETES, _IS_WATCHED, _DELETES_LAST))
    change = RowChange(slot_epoch, number, step, deletes, undo, is_watched, deletes_last)
    return change, offset + _CHANGE.size + _UNDO.size * bool(flags & _HAS_UNDO)


def decode_change(payload: bytes, offset: int, *, strict: bool) -> tuple[RowChange, list[Block]]:
    """Decode the body of a CHANGE_ROWS entry, which starts at `offset`. Raises CorruptData."""
    change, offset = decode_row_change(payload, offset)
    return change, decode_blocks(payload, offset, strict)
