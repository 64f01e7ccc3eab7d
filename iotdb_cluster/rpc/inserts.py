"""Fast decoders of the insert calls, from the frame straight to blocks of columns, in both protocols.

Lists of names repeat from call to call: their bytes are cached with the decoded value, so that the same bytes are not
decoded again. An invalid message raises `Malformed`; errors within the values of one item go to the call's `errors`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB, RPC_MEMO_BYTES_MAX
from iotdb_cluster.rpc.batches import Records, Tablets, read_records, read_tablets
from iotdb_cluster.rpc.caches import PrefixCache, Reader
from iotdb_cluster.rpc.handler import InsertKind
from iotdb_cluster.rpc.layouts import Layouts
from iotdb_cluster.rpc.lists import ListReader
from iotdb_cluster.rpc.packed_tablets import is_long, unpacked
from iotdb_cluster.rpc.values import Insert, RecordReader, add_tablet
from iotdb_cluster.rpc.wire import (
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
    Malformed,
    Wire,
    guarded,
)

_SECTION_BYTES_MAX = MIB // 16
_DEVICE_LIST_BYTES_MAX = 4 * KIB  # longer lists rarely repeat, and are decoded in bulk at little cost per name


class _Readers:
    """The field readers of each insert call in one protocol, keyed by `field number << 8 | type`."""

    def __init__(self, wire: Wire) -> None:
        probe, lists = wire.probe_bytes, ListReader(wire)
        memo = PrefixCache(RPC_MEMO_BYTES_MAX // 4)
        names = memo.wrap(0, probe, _SECTION_BYTES_MAX, wire.texts)
        codes = memo.wrap(1, probe, _SECTION_BYTES_MAX, wire.i32s)
        devices = memo.wrap(2, probe, _DEVICE_LIST_BYTES_MAX, lists.strings)
        name_lists = lists.nested(STRING, names, RPC_MEMO_BYTES_MAX)
        code_lists = lists.nested(I32, codes, RPC_MEMO_BYTES_MAX // 4)
        session = {1 << 8 | I64: wire.i64}
        one = {2 << 8 | STRING: wire.text, 3 << 8 | LIST: names, 4 << 8 | STRING: wire.blob}
        many = {2 << 8 | LIST: devices, 3 << 8 | LIST: name_lists, 4 << 8 | LIST: lists.extents}
        self.record: dict[int, Reader] = {**session, **one, 5 << 8 | I64: wire.i64, **_flag(6)}
        self.records: dict[int, Reader] = {**session, **many, 5 << 8 | LIST: lists.i64s, **_flag(6)}
        self.of_one_device: dict[int, Reader] = {**self.records, 2 << 8 | STRING: wire.text}
        self.tablet: dict[int, Reader] = {**session, **one, 5 << 8 | STRING: wire.blob}
        self.tablet.update({6 << 8 | LIST: codes, 7 << 8 | I32: wire.i32, **_flag(8), **_flag(11)})
        self.tablet.update({**_flag(9), 10 << 8 | LIST: _bytes_of(wire)})
        self.tablet.update({12 << 8 | LIST: _bytes_of(wire), 13 << 8 | BYTE: lambda frame, at: (frame[at], at + 1)})
        self.tablets: dict[int, Reader] = {**session, **many, 5 << 8 | LIST: lists.extents}
        self.tablets.update({6 << 8 | LIST: code_lists, 7 << 8 | LIST: lists.i32s, **_flag(8)})


def _flag(number: int) -> dict[int, Reader]:
    """Return readers for a boolean field that only 0.13+ clients send. In the compact protocol its type is its
    value.
    """
    return {
        number << 8 | BOOL: lambda frame, at: (frame[at] == 1, at + 1),
        number << 8 | TRUE_FIELD: lambda _, at: (True, at),
    }


def _bytes_of(wire: Wire) -> Reader:
    def read(frame: Buffer, at: int) -> tuple[bytes, int]:
        count, at = wire.sequence(frame, at, BYTE)
        return bytes(frame[at : at + count]), at + count

    return read


def _fields(wire: Wire, readers: dict[int, Reader], frame: Buffer, at: int, count: int, optional: int = 1) -> list[Any]:
    """Decode a request's `count` required and next `optional` fields into a list indexed by field number."""
    field = wire.field
    kind, number, at = field(frame, at, 0)
    while number != 1 or kind != STRUCT:
        if kind == STOP:
            raise Malformed("the message lacks argument 1 (req)")
        at = wire.skip(frame, at, kind, 1)
        kind, number, at = field(frame, at, number)
    values: list[Any] = [None] * (count + optional + 1)
    number = 0
    while True:
        kind, number, at = field(frame, at, number)
        if kind == STOP:
            break
        read = readers.get(number << 8 | kind) if number <= count + optional else None
        if read is None:
            at = wire.skip(frame, at, kind, 1)
        else:
            values[number], at = read(frame, at)
    number = 1
    while frame[at]:  # skip further arguments up to the end of the message
        kind, number, at = field(frame, at, number)
        at = wire.skip(frame, at, kind, 1)
    for number in range(1, count + 1):
        if values[number] is None:
            raise Malformed(f"the request lacks field {number}")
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
        self.layouts = Layouts()
        self.records = RecordReader()

    def decode(self, wire: Wire, name: str, frame: Buffer, at: int) -> Insert:
        """Decode the call `name`, one of `HOT_CALLS`, whose arguments begin at `offset`."""
        call = _CALLS[name]
        return guarded(lambda: call(self, wire, frame, at))

    def _record(self, wire: Wire, frame: Buffer, at: int) -> Insert:
        _, session, device, names, values, time, aligned = _fields(wire, self._readers[wire].record, frame, at, 5)
        insert = Insert(session, InsertKind.RECORD, 1, bool(aligned))
        self.records.add(insert, 0, device, names, frame[values[0] : values[1]], time)
        return insert

    def _many_records(self, wire: Wire, frame: Buffer, at: int) -> Insert:
        _, session, *lists, aligned = _fields(wire, self._readers[wire].records, frame, at, 5)
        insert = Insert(session, InsertKind.RECORDS, len(lists[0]), bool(aligned))
        return self._read_records(insert, frame, lists)

    def _records_of_one_device(self, wire: Wire, frame: Buffer, at: int) -> Insert:
        _, session, device, *lists, aligned = _fields(wire, self._readers[wire].of_one_device, frame, at, 5)
        insert = Insert(session, InsertKind.RECORDS_OF_ONE_DEVICE, len(lists[0]), bool(aligned))
        return self._read_records(insert, frame, [(device,) * len(lists[0]), *lists])

    def _read_records(self, insert: Insert, frame: Buffer, lists: list[Any]) -> Insert:
        error = _length_mismatch(lists)
        if error is not None:
            insert.errors[-1] = error
        else:
            read_records(insert, frame, Records(*lists), self.records, self.layouts)
        return insert

    def _tablet(self, wire: Wire, frame: Buffer, at: int) -> Insert:
        fields = _fields(wire, self._readers[wire].tablet, frame, at, 7, optional=6)
        _, session, device, names, values, times, codes, size, aligned = fields[:9]
        to_table, categories, packed, encodings, compressor = fields[9:]
        insert = Insert(session, InsertKind.TABLET, 1, bool(aligned))
        if to_table:
            insert.categories = categories or b""
        if not packed:
            add_tablet(insert, 0, frame, device, names, codes, values, times, size)
            return insert

        def unpack() -> None:
            try:
                plain = unpacked(frame, codes, values, times, size, encodings or b"", compressor or 0)
            except CallerError as error:
                insert.errors[0] = error
                return
            add_tablet(insert, 0, plain[0], device, names, codes, *plain[1:], size, True)

        if is_long(frame, codes, values, times, size):
            insert.rest = unpack
        else:
            unpack()
        return insert

    def _tablets(self, wire: Wire, frame: Buffer, at: int) -> Insert:
        _, session, *lists, aligned = _fields(wire, self._readers[wire].tablets, frame, at, 7)
        insert = Insert(session, InsertKind.TABLETS, len(lists[0]), bool(aligned))
        error = _length_mismatch(lists)
        if error is not None:
            insert.errors[-1] = error
        else:
            read_tablets(insert, frame, Tablets(*lists), self.layouts)
        return insert


_CALLS: dict[str, Callable[[InsertDecoder, Wire, Buffer, int], Insert]] = {
    "insertRecord": InsertDecoder._record,
    "insertRecords": InsertDecoder._many_records,
    "insertRecordsOfOneDevice": InsertDecoder._records_of_one_device,
    "insertTablet": InsertDecoder._tablet,
    "insertTablets": InsertDecoder._tablets,
}
HOT_CALLS = frozenset(_CALLS)
