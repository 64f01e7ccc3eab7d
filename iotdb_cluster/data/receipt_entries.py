"""The log entries and the stored record of a receipt, which keeps a resent statement from being applied twice.

They exist since cluster level 8, and are a stored format. See docs/design/corrections.md.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, EntryScope


class BatchProgress(msgspec.Struct, frozen=True):
    """How far the execution of a batch has come. Since cluster level 9."""

    key: str  # equal for the same statements of the same user
    execution: Count  # a random id, which the resends of the batch take over
    received_ms: int
    attempt: Count = 0  # the number of those resends
    done: Count = 0  # the number of statements that have ended
    failures: tuple[tuple[Count, Count, Count, str], ...] = ()  # the first ones: position, both status codes, message


class Receipt(msgspec.Struct, frozen=True):
    """The record of a table statement whose result may not have reached its client.

    `token` is a random id, by which the coordinator `node` knows the response. `key` is equal for the same statement
    of the same user. `number` is the statement's place in the queue, and `received_ms` the Unix time of its arrival.
    """

    token: Count
    node: Count
    key: str
    number: Count
    received_ms: int
    is_committed: bool = False
    is_sent: bool = False
    batch: BatchProgress | msgspec.UnsetType = msgspec.UNSET  # before this statement; kept even if that is aborted


class OpenReceipt(EntryBody[list[Receipt]], frozen=True):
    """An entry that gives a queued statement a receipt. Its result is the committed receipts with the same key.

    The refusal of a resent statement `replaces` the receipt with that token, because the refusal may be lost too.
    """

    kind: ClassVar = EntryKind.OPEN_RECEIPT
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    receipt: Receipt
    replaces: Count = 0


class FindReceipts(EntryBody[list[Receipt]], frozen=True):
    """An entry whose result is the receipts of the batches with a key. Since cluster level 9."""

    kind: ClassVar = EntryKind.FIND_RECEIPTS
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    batch: str


class SettleReceipts(EntryBody[None], frozen=True):
    """An entry that marks the results of some receipts as `sent`, and removes other receipts. Both are tokens."""

    kind: ClassVar = EntryKind.SETTLE_RECEIPTS
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    sent: tuple[Count, ...] = ()
    removed: tuple[Count, ...] = ()
