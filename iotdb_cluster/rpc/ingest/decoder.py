"""Fast decoders of the insert calls, from the frame straight to blocks of columns, in both protocols.

Lists of names repeat from call to call: their bytes are cached with the decoded value, so that the same bytes are not
decoded again. An invalid message raises `MalformedMessage`; errors within the values of one item go to the call's
`errors`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB, RPC_MEMO_BYTES_MAX
from iotdb_cluster.rpc.codec.wire import (
    BINARY,
    BOOL,
    BYTE,
    COMPACT,
    I32,
    I64,
    LIST,
    STOP,
    STRING,
    STRUCT,
    TRUE_FIELD,
    Buffer,
    MalformedMessage,
    Wire,
    read_checked,
)
from iotdb_cluster.rpc.handler import InsertKind
from iotdb_cluster.rpc.ingest.batches import RecordLists, TabletLists, read_records, read_tablets
from iotdb_cluster.rpc.ingest.caches import PrefixCache, Reader
from iotdb_cluster.rpc.ingest.layouts import RowLayoutCache
from iotdb_cluster.rpc.ingest.lists import ListReader
from iotdb_cluster.rpc.ingest.packed_tablets import unpack_rows, unpack_tablet, unpacking_cost
from iotdb_cluster.rpc.ingest.values import InsertCall, RecordReader, add_tablet, tablet_shape
from iotdb_cluster.runtime.offload import fits_inline

_SECTION_BYTES_MAX = MIB // 16
_DEVICE_LIST_BYTES_MAX = 4 * KIB  # longer lists rarely repeat, and are decoded in bulk at little cost per name


class _Readers:
    """The field readers of each insert call in one protocol, keyed by `field number << 8 | type`."""

    def __init__(self, wire: Wire) -> None:
        probe, lists = wire.probe_bytes, ListReader(wire)
        cache = PrefixCache(RPC_MEMO_BYTES_MAX // 4)
        names = cache.wrap(0, probe, _SECTION_BYTES_MAX, wire.strings)
        codes = cache.wrap(1, probe, _SECTION_BYTES_MAX, wire.i32s)
        devices = cache.wrap(2, probe, _DEVICE_LIST_BYTES_MAX, lists.strings)
        name_lists = lists.nested(STRING, names, RPC_MEMO_BYTES_MAX)
        code_lists = lists.nested(I32, codes, RPC_MEMO_BYTES_MAX // 4)
        session = {1 << 8 | I64: wire.i64}
        single_item = {2 << 8 | STRING: wire.text, 3 << 8 | LIST: names, 4 << 8 | STRING: wire.blob}
        item_lists = {2 << 8 | LIST: devices, 3 << 8 | LIST: name_lists, 4 << 8 | LIST: lists.extents}
        self.record: dict[int, Reader] = {**session, **single_item, 5 << 8 | I64: wire.i64, **_flag_readers(6)}
        self.records: dict[int, Reader] = {**session, **item_lists, 5 << 8 | LIST: lists.i64s, **_flag_readers(6)}
        self.of_one_device: dict[int, Reader] = {**self.records, 2 << 8 | STRING: wire.text}
        self.tablet: dict[int, Reader] = {**session, **single_item, 5 << 8 | STRING: wire.blob}
        self.tablet.update({6 << 8 | LIST: codes, 7 << 8 | I32: wire.i32, **_flag_readers(8), **_flag_readers(11)})
        self.tablet.update({**_flag_readers(9), 10 << 8 | LIST: _byte_list_reader(wire)})
        self.tablet.update(
            {12 << 8 | LIST: _byte_list_reader(wire), 13 << 8 | BYTE: lambda frame, offset: (frame[offset], offset + 1)}
        )
        self.tablets: dict[int, Reader] = {**session, **item_lists, 5 << 8 | LIST: lists.extents}
        self.tablets.update({6 << 8 | LIST: code_lists, 7 << 8 | LIST: lists.i32s, **_flag_readers(8)})


def _flag_readers(number: int) -> dict[int, Reader]:
    """Return readers for a boolean field that only 0.13+ clients send. In compact Thrift, its type is its value."""
    return {
        number << 8 | BOOL: lambda frame, offset: (frame[offset] == 1, offset + 1),
        number << 8 | TRUE_FIELD: lambda _, offset: (True, offset),
    }


def _byte_list_reader(wire: Wire) -> Reader:
    def read(frame: Buffer, offset: int) -> tuple[bytes, int]:
        count, offset = wire.sequence(frame, offset, BYTE)
        return bytes(frame[offset : offset + count]), offset + count

    return read


def _read_fields(
    wire: Wire, readers: dict[int, Reader], frame: Buffer, offset: int, count: int, optional: int = 1
) -> list[Any]:
    """Decode a request's `count` required and next `optional` fields into a list indexed by field number."""
    field = wire.field
    kind, number, offset = field(frame, offset, 0)
    while number != 1 or kind != STRUCT:
        if kind == STOP:
            raise MalformedMessage("the message lacks argument 1 (req)")
        offset = wire.skip(frame, offset, kind, 1)
        kind, number, offset = field(frame, offset, number)
    values: list[Any] = [None] * (count + optional + 1)
    number = 0
    while True:
        kind, number, offset = field(frame, offset, number)
        if kind == STOP:
            break
        read = readers.get(number << 8 | kind) if number <= count + optional else None
        if read is None:
            offset = wire.skip(frame, offset, kind, 1)
        else:
            values[number], offset = read(frame, offset)
    number = 1
    while frame[offset]:  # skip further arguments up to the end of the message
        kind, number, offset = field(frame, offset, number)
        offset = wire.skip(frame, offset, kind, 1)
    for number in range(1, count + 1):
        if values[number] is None:
            raise MalformedMessage(f"the request lacks field {number}")
    return values


def _length_mismatch(lists: list[Any]) -> CallerError | None:
    lengths = [len(values) for values in lists]
    if len(set(lengths)) == 1:
        return None
    return CallerError(
        Status.ILLEGAL_PARAMETER, f"the lists of a call differ in length: {', '.join(map(str, lengths))} entries"
    )


class InsertDecoder:
    """Decodes the binary insert calls. A server has one instance, whose `decode` may run on any thread."""

    def __init__(self) -> None:
        self._readers = {BINARY: _Readers(BINARY), COMPACT: _Readers(COMPACT)}
        self.layouts = RowLayoutCache()
        self.records = RecordReader()

    def decode(self, wire: Wire, name: str, frame: Buffer, offset: int) -> InsertCall:
        """Decode the call `name`, one of `HOT_CALLS`, whose arguments begin at `offset`."""
        call = _CALLS[name]
        return read_checked(lambda: call(self, wire, frame, offset))

    def _record(self, wire: Wire, frame: Buffer, offset: int) -> InsertCall:
        _, session, device, names, values, time, aligned = _read_fields(
            wire, self._readers[wire].record, frame, offset, 5
        )
        insert = InsertCall(session, InsertKind.RECORD, 1, bool(aligned))
        self.records.add(insert, 0, device, names, frame[values[0] : values[1]], time)
        return insert

    def _many_records(self, wire: Wire, frame: Buffer, offset: int) -> InsertCall:
        _, session, *lists, aligned = _read_fields(wire, self._readers[wire].records, frame, offset, 5)
        insert = InsertCall(session, InsertKind.RECORDS, len(lists[0]), bool(aligned))
        return self._read_records(insert, frame, lists)

    def _records_of_one_device(self, wire: Wire, frame: Buffer, offset: int) -> InsertCall:
        _, session, device, *lists, aligned = _read_fields(wire, self._readers[wire].of_one_device, frame, offset, 5)
        insert = InsertCall(session, InsertKind.RECORDS_OF_ONE_DEVICE, len(lists[0]), bool(aligned))
        return self._read_records(insert, frame, [(device,) * len(lists[0]), *lists])

    def _read_records(self, insert: InsertCall, frame: Buffer, lists: list[Any]) -> InsertCall:
        error = _length_mismatch(lists)
        if error is not None:
            insert.errors[-1] = error
        else:
            read_records(insert, frame, RecordLists(*lists), self.records, self.layouts)
        return insert

    def _tablet(self, wire: Wire, frame: Buffer, offset: int) -> InsertCall:
        fields = _read_fields(wire, self._readers[wire].tablet, frame, offset, 7, optional=6)
        _, session, device, names, values, times, codes, size, aligned = fields[:9]
        to_table, categories, packed, encodings, compressor = fields[9:]
        insert = InsertCall(session, InsertKind.TABLET, 1, bool(aligned))
        if to_table:
            insert.categories = categories or b""
        if not packed:
            add_tablet(insert, 0, frame, device, names, codes, values, times, size)
            return insert

        def unpack() -> None:
            encoded = frame, codes, values, times, size, encodings or b"", compressor or 0
            try:
                rows = None if to_table else unpack_rows(device, tablet_shape(names, codes), *encoded)
                if rows is None:
                    plain = unpack_tablet(*encoded)
                    add_tablet(insert, 0, plain[0], device, names, codes, *plain[1:], size, True)
                else:
                    insert.blocks.append(rows)
                    insert.block_items.append(0)
            except CallerError as error:
                insert.errors[0] = error

        if fits_inline(unpacking_cost(frame, codes, values, times, size)):
            unpack()
        else:
            insert.deferred_work = unpack
        return insert

    def _tablets(self, wire: Wire, frame: Buffer, offset: int) -> InsertCall:
        _, session, *lists, aligned = _read_fields(wire, self._readers[wire].tablets, frame, offset, 7)
        insert = InsertCall(session, InsertKind.TABLETS, len(lists[0]), bool(aligned))
        error = _length_mismatch(lists)
        if error is not None:
            insert.errors[-1] = error
        else:
            read_tablets(insert, frame, TabletLists(*lists), self.layouts)
        return insert


_CALLS: dict[str, Callable[[InsertDecoder, Wire, Buffer, int], InsertCall]] = {
    "insertRecord": InsertDecoder._record,
    "insertRecords": InsertDecoder._many_records,
    "insertRecordsOfOneDevice": InsertDecoder._records_of_one_device,
    "insertTablet": InsertDecoder._tablet,
    "insertTablets": InsertDecoder._tablets,
}
HOT_CALLS = frozenset(_CALLS)
