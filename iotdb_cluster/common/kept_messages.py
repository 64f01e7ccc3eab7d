"""The values of MQTT messages that wait for a repair; see docs/design/mqtt-kept-messages.md."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, IntEnum, auto

import msgspec

from iotdb_cluster.common.errors import CallerError, CreationDenied

type KeptValue = bool | int | float | str


class PayloadFormat(IntEnum):
    """How a message was read when it arrived. The numbers are stored."""

    RULE = 0
    LINES = 1
    TREE = 2
    UNREAD = 3  # it had no rule or did not match it; its rows without positions have only times of arrival


class KeptRow(msgspec.Struct, frozen=True, array_like=True):
    """The part of a row that is not stored yet. This is a stored format.

    `time` has the cluster's precision, and `remainder` the nanoseconds that were cut off it. A line or a row of the
    tree has its measurement or device in `source`, and its `values` by name. A row under a rule instead refers to its
    payload, by the number of its `record` and the `positions` of the values in that. If it has collided with
    another row, its `source` is the `row_identity` of that rule.
    """

    time: int
    source: str = ""
    labels: dict[str, str] = {}
    values: dict[str, KeptValue] = {}
    remainder: int = 0
    record: int = 0
    positions: tuple[int, ...] = ()


class KeptContent(msgspec.Struct, frozen=True, array_like=True):
    """What a replay needs of a message. This is a stored format.

    Only lines have a `database`. Only a message under a rule has its `payload`, with the `list_keys` that divided it
    into records. An unread message has those keys if only the records of its `rows` are left.
    """

    format: PayloadFormat
    rows: list[KeptRow]
    database: str = ""
    payload: bytes = b""
    list_keys: list[str] = []


class UnstoredValues(CallerError):
    """The error of a message with values that can be stored after a repair. `content` has those values.

    `fault` is the error of any other values, which can never be stored. `lacks_series` is set if the sender may not
    create a series of the tree. `unread` has further records, which do not match the rule and are kept separately.
    `is_doubtful` is set if a repair is possible, but the sender is more likely at fault.
    """

    def __init__(self, cause: CallerError, content: KeptContent, fault: CallerError | None = None) -> None:
        super().__init__(cause.code, cause.message, detailed_code=cause.detailed_code)
        self.content = content
        self.fault = fault
        self.unread: UnstoredValues | None = None
        self.is_doubtful = False
        self.lacks_series = content.format is PayloadFormat.TREE and isinstance(cause, CreationDenied)

    @classmethod
    def of_rows(cls, errors: Sequence[UnstoredValues], fault: CallerError | None) -> UnstoredValues:
        """Combine the errors of a message's rows."""
        content = KeptContent(errors[0].content.format, [row for error in errors for row in error.content.rows])
        combined = cls(errors[0], content, fault or next((error.fault for error in errors if error.fault), None))
        combined.lacks_series = any(error.lacks_series for error in errors)
        return combined


class MissingRule(UnstoredValues):
    """The error of a message on a topic without a rule. Its `records` get their times when it is kept."""

    def __init__(self, cause: CallerError, payload: bytes, records: int) -> None:
        super().__init__(cause, KeptContent(PayloadFormat.UNREAD, [], payload=payload))
        self.records = records


class UnstoredMessage(msgspec.Struct, frozen=True):
    """A published message that the cluster is asked to keep."""

    topic: str
    payload: bytes
    error: UnstoredValues
    is_stored_in_part: bool = False


class RejectedMessage(msgspec.Struct, frozen=True):
    """A published message with a part that no replay can store. The cluster is asked to keep its payload."""

    topic: str
    payload: bytes
    error: CallerError


class KeepOutcome(Enum):
    """What becomes of a message that the cluster is asked to keep."""

    KEPT = auto()
    REFUSED = auto()  # its sender has to keep it, which holds up no other device
    EXCESS = auto()  # there is no room, and refusing it would block other readings
