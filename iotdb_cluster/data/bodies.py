"""The kinds of entries in a data group's log, and the base classes of their JSON bodies. Inserts are binary."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Any, ClassVar, Final, Self, get_args

import msgspec

from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.data.outcomes import DONE

type Count = Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]
type Time = Annotated[int, msgspec.Meta(ge=INT64_MIN, le=INT64_MAX)]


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
    INSTALL_SHARD = 54
    LIST_UNDO_STEPS = 55
    FORGET_UNDO_STEPS = 56
    SEAL_DATABASE = 57
    INSERT_MARKED = 58
    LIST_WATCHES = 59
    RETRACT_NOTES = 60
    FORGET_WATCHES = 61


class EntryScope(IntEnum):
    """What an entry's header addresses. Before a proposal, the leader checks this scope and all lower ones."""

    GROUP = 0  # nothing is checked
    DATABASE = 1  # the database is not dropped
    SLOT = 2  # the group owns the slot, under the header's epoch
    SCHEMA = 3  # the slot has the database's schema


BODY_TYPES: Final[dict[EntryKind, type[EntryBody[object]]]] = {}  # every class that declares a `kind`


class EntryBody[Outcome](msgspec.Struct, frozen=True):
    """The declaration of a kind of entry, whose fields are encoded as a JSON object.

    The type argument is the outcome that the entry's handler returns, and its proposer receives.
    """

    kind: ClassVar[EntryKind]
    scope: ClassVar[EntryScope]
    needs_request: ClassVar[bool]  # False only if a delayed second copy of the entry does no harm
    uses_directory: ClassVar[bool] = False  # it must wait while a rolled-back directory of shards is recovered
    outcome_type: ClassVar[Any]  # derived from the type argument

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if "kind" in vars(cls):
            check(cls.kind not in BODY_TYPES, "two classes declare the entry kind %s", cls.kind.name)
            (cls.outcome_type,) = get_args(vars(cls)["__orig_bases__"][0])
            BODY_TYPES[cls.kind] = cls

    @classmethod
    def read_outcome(cls, value: object) -> Outcome:
        """Convert the JSON value with which a group responded to such an entry. Raises CorruptData."""
        try:
            outcome: Outcome = msgspec.convert(None if value == DONE.value else value, cls.outcome_type, str_keys=True)
        except msgspec.ValidationError as error:
            raise CorruptData(f"the outcome of a {cls.kind.name} entry cannot be read: {error}") from None
        return outcome

    def to_json(self) -> Any:
        return msgspec.to_builtins(self)

    @classmethod
    def from_json(cls, value: Any) -> Self:
        """Decode and validate an entry body. Raises CorruptData if it is invalid."""
        return convert_json(value, cls)


class ListBody[Outcome](EntryBody[Outcome], frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base class of entry bodies that are encoded as a JSON array of their fields."""
