"""The kinds of entries in a data group's log, and the base classes of their JSON bodies. Inserts are binary."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Any, ClassVar, Self, TypeAlias

import msgspec

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.packing import convert_json

Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]
Time: TypeAlias = Annotated[int, msgspec.Meta(ge=INT64_MIN, le=INT64_MAX)]


class EntryKind(IntEnum):
    """The type of an entry in a data group's log. The numbers are stored: never reuse one."""

    INSERT = 1
    ENSURE_SERIES = 2
    CREATE_SERIES = 3
    ALTER_SERIES = 4
    LIST_PARTITION = 5
    OPEN_SHARD = 6
    DELETE_INTENT = 7
    DELETE_SHARD = 8
    DELETE_RETIRE = 9
    OWN = 10
    DROP_DATABASE = 11
    EXPIRE = 12
    FENCE = 13
    IMPORT = 14
    READY = 15
    DROP_SLOTS = 16
    DISCARD = 17
    DISSOLVE = 18
    INSERT_SHARDS = 19
    EXPIRE_PATHS = 20
    ENSURE_SETS = 21
    SET_ATTRIBUTES = 30
    BEGIN_CLEANUP = 31
    MARK_SHARDS = 32
    CLOSE_SHARDS = 33
    REMOVE_DEVICES = 34
    END_CLEANUP = 35
    BEGIN_STATEMENT = 36
    STAGE_STEPS = 37
    ABORT_STATEMENT = 38
    RUN_STEP = 39
    BEGIN_CORRECTION = 40
    STAGE_ROWS = 41
    STEP_WRITTEN = 42
    CHANGE_ROWS = 43
    FORGET_CORRECTIONS = 44
    CLAIM_CHANGES = 45
    RELEASE_CHANGES = 46
    RESTORE_CORRECTION = 47
    OPEN_RECEIPT = 48
    SETTLE_RECEIPTS = 49
    CLAIM_LINK_CHANGES = 50
    RELEASE_LINK_CHANGES = 51
    FORGET_LINK_TRACKERS = 52
    FIND_RECEIPTS = 53


class EntryBody(msgspec.Struct, frozen=True):
    """The base class of entry bodies that are encoded as a JSON object. `from_json` checks types and bounds."""

    kind: ClassVar[EntryKind]

    def to_json(self) -> Any:
        return msgspec.to_builtins(self)

    @classmethod
    def from_json(cls, value: Any) -> Self:
        """Decode and validate an entry body. Raises CorruptData if it is invalid."""
        return convert_json(value, cls)


class ListBody(EntryBody, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base class of entry bodies that are encoded as a JSON array of their fields."""
