"""Applies the entries of receipts in a table's schema slot; see docs/design/corrections.md."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.common.limits import RECEIPTS_MAX
from iotdb_cluster.data.entries import EntryHeader
from iotdb_cluster.data.receipt_entries import FindReceipts, OpenReceipt, Receipt, SettleReceipts
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.data.statements import own_statement


def open_receipt(state: DatabaseState, header: EntryHeader, body: OpenReceipt) -> list[Receipt]:
    """Store a statement's receipt, and return the other committed ones with its key. Raises CallerError."""
    receipts, new = state.receipts, body.receipt
    own_statement(state, header, new.number)
    receipts.pop(body.replaces, None)
    if body.replaces or new.token not in receipts:  # a delayed copy of the first entry must not undo the second
        receipts[new.token] = new
    if len(receipts) > RECEIPTS_MAX:
        oldest = min(receipts.values(), key=lambda receipt: (not receipt.is_sent, receipt.number))
        del receipts[oldest.token]
    earlier = [item for item in receipts.values() if item.key == new.key and item.token != new.token]
    return [receipt for receipt in earlier if receipt.is_committed]


def find_receipts(state: DatabaseState, body: FindReceipts) -> list[Receipt]:
    return [item for item in state.receipts.values() if item.batch and item.batch.key == body.batch]


def settle_receipts(state: DatabaseState, body: SettleReceipts) -> None:
    for token in body.sent:
        if token in state.receipts:
            state.receipts[token] = structs.replace(state.receipts[token], is_sent=True)
    for token in body.removed:
        state.receipts.pop(token, None)
