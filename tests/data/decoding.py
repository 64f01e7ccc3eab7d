"""Decodes a complete log entry. A data group decodes only the parts that it needs."""

from typing import NamedTuple

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.data.bodies import EntryBody, EntryKind
from iotdb_cluster.data.correction_entries import decode_change
from iotdb_cluster.data.entries import HEADER_BYTES, INSERTS, EntryHeader, decode_body, decode_header, decode_points


class Entry(NamedTuple):
    """A decoded entry. An insert or a change of rows has `blocks`, any other kind a `body`."""

    kind: EntryKind
    header: EntryHeader
    blocks: list[Block]
    body: EntryBody | None


def decode(payload: bytes, strict: bool = False) -> Entry:
    """Decode an entry's header and content. Raise CorruptData if either is malformed."""
    kind, header = decode_header(payload)
    if kind in INSERTS:
        return Entry(kind, header, [block for blocks in decode_points(kind, payload, strict) for block in blocks], None)
    if kind is EntryKind.CHANGE_ROWS:
        return Entry(kind, header, decode_change(payload, HEADER_BYTES, strict=strict)[1], None)
    return Entry(kind, header, [], decode_body(kind, payload))
