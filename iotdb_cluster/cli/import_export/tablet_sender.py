"""Sends tablets to the server, several at a time, and finds out exactly which values it rejects."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np

from iotdb_cluster.cli.client.connection import RequestRefused, first_failure
from iotdb_cluster.cli.import_export.files.batch import (
    ALL_COLUMNS,
    RejectedValues,
    TableTablet,
    destination_name,
    tag_indexes,
    take_columns,
    take_rows,
    value_indexes,
)
from iotdb_cluster.cli.import_export.import_session import CONNECTION_ERRORS, ImportSession
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Column, Int64Array, RowBatch, TextColumn, factorize, positions_by_key
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, TABLET_COLUMNS_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import NEW_DEVICES_ADVICE
from iotdb_cluster.rpc.clients.results import pack_cells
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.sql.names import display_node, display_path, needs_backquotes
from iotdb_cluster.tables.errors import DEVICE_DENIED, TableStatus

SHARED_REQUEST_BYTES_MAX, SHARED_REQUEST_TABLETS_MAX = 512 * KIB, 2_000  # for requests with several tablets
TABLET_BYTES_MAX = 2_048 * KIB
IN_FLIGHT_MAX = 4  # requests that are sent before the first response is read
_TABLET_FIELDS = ("deviceId", "measurements", "values", "timestamps", "types", "size")
_OUT_OF_TTL = CURRENT_DIALECT.status.code(CallerError(Status.OUT_OF_TTL, ""))
_OTHER_ALIGNMENT = CURRENT_DIALECT.status.code(CallerError(Status.ALIGNED_TIMESERIES_ERROR, ""))
_TYPE_MISMATCH = re.compile(r"is not consistent, registered type (\w+), inserting type \w+")
_COLUMN_ERRORS = (TableStatus.TYPE_MISMATCH, TableStatus.CATEGORY_MISMATCH, TableStatus.COLUMN_NOT_EXIST)
_NO_PERMISSION = CURRENT_DIALECT.status.code(CallerError(Status.NO_PERMISSION, ""))
_COMMON_ERRORS = (*_COLUMN_ERRORS, _OUT_OF_TTL, _NO_PERMISSION)
DENIED_DEVICES_MAX = 100_000  # that are remembered, so that later tablets need no request for each
PROBED_ROWS_MAX = 64  # rows of a table that must fail alike before any other error is assumed for all rows


class AlignedTablet(Tablet):
    """A tablet that creates its device as aligned."""

    __slots__ = ()


def split_rows(tablet: Tablet) -> Iterator[Tablet]:
    """Yield a tablet in parts that each fit a request."""
    if len(tablet) == 1 or RowBatch(tablet.times, tablet.columns).nbytes <= TABLET_BYTES_MAX:
        yield tablet
        return
    for rows in (slice(len(tablet) // 2), slice(len(tablet) // 2, None)):
        yield from split_rows(take_rows(tablet, rows))


def _null_bitmaps(columns: list[Column], rows: int) -> bytes:
    """Encode a tablet's null bitmaps, or nothing if it has no nulls.

    Each column has a flag byte. A flag of 1 is followed by one bit per row, lowest first, which is set for null.
    """
    if all(column.valid is None for column in columns):
        return b""
    parts = []
    for column in columns:
        if column.valid is None:
            parts.append(b"\0")
        else:
            bits = np.packbits(~column.valid, bitorder="little").tobytes()
            parts.append(b"\1" + bits.ljust(rows // 8 + 1, b"\0"))
    return b"".join(parts)


def _method(tablets: Sequence[object]) -> str:
    return "insertTablet" if len(tablets) == 1 else "insertTablets"


@lru_cache(maxsize=TABLET_COLUMNS_MAX)
def _quote_measurement(node: str) -> str:
    name = display_node(node)
    return f"`{name}`" if needs_backquotes(name) and not name.startswith("`") else name


def _wire_cells(column: Column) -> bytes | memoryview:
    """Encode all cells of a column, including those that are null."""
    if isinstance(column.values, TextColumn):
        return pack_cells(Column(column.type, column.values))
    return np.ascontiguousarray(column.values, column.type.wire_dtype).data


def insert_request(session: int, tablet: Tablet, *, aligned: bool = False) -> Any:
    """Return the insertTablet request, with names as the current dialect writes them. A BLOB holds raw bytes."""
    values = [_wire_cells(column) for column in tablet.columns]
    is_table = isinstance(tablet, TableTablet)
    request = client().TSInsertTabletReq(
        session,
        tablet.device if is_table else display_path(tablet.device),
        [name if is_table else _quote_measurement(name) for name in tablet.shape.measurements],
        b"".join([*values, _null_bitmaps(tablet.columns, len(tablet))]),
        np.ascontiguousarray(tablet.times, ">i8").tobytes(),
        [int(kind) for kind in tablet.shape.client_types],
        len(tablet),
        aligned,
    )
    if isinstance(tablet, TableTablet):
        request.writeToTable, request.columnCategories = True, list(map(int, tablet.categories))
    return request


@dataclass(slots=True)
class _TabletGroup[Tag]:
    """Tablets that are reported together, split to fit requests. `pending` counts those without a final response."""

    tag: Tag
    tablets: list[Tablet] = field(default_factory=list)
    sources: list[tuple[int, int]] = field(default_factory=list)  # the caller's tablet, and the first row in it
    pending: int = 0
    rejections: list[RejectedValues] = field(default_factory=list)

    def add(self, number: int, tablet: Tablet) -> None:
        first_row = 0
        for piece in split_rows(tablet) if isinstance(tablet, TableTablet) else (tablet,):
            self.tablets.append(piece)
            self.sources.append((number, first_row))
            self.pending, first_row = self.pending + 1, first_row + len(piece)

    def reject(self, index: int, column: int, rows: Int64Array, reason: str) -> None:
        number, first_row = self.sources[index]
        mismatch = _TYPE_MISMATCH.search(reason)
        kind = ClientType.__members__.get(mismatch[1]) if mismatch else None
        self.rejections.append(RejectedValues(number, column, rows + first_row, reason, kind))


def _denies_device(status: Any) -> bool:
    message = status.message or ""
    return (status.code == _NO_PERMISSION and DEVICE_DENIED in message) or NEW_DEVICES_ADVICE in message


def _rows_by_device(tablet: Tablet, rows: Int64Array) -> dict[Hashable, Int64Array]:
    """Group rows of a table by device, keeping their order. A key identifies the device among all tables."""
    tags = tag_indexes(tablet)
    table = (destination_name(tablet), *(tablet.shape.measurements[index] for index in tags))
    cells = [tablet.columns[index][rows].tolist() for index in tags]
    devices, codes = factorize(list(zip([table] * len(rows), *cells, strict=True)))
    return {devices[code]: rows[positions] for code, positions in positions_by_key(codes)}


class TabletSender:
    """Writes to the tree and to tables, and creates a missing database of tables.

    A retry can change the order of tablets, so they must not have different values for one series and time.
    """

    def __init__(self, session: ImportSession) -> None:
        self._session = session
        self._other_alignment: set[str] = set()  # devices that refused the alignment of their tablets
        self._denied_devices: dict[Hashable, Any] = {}  # the status of devices outside the user's grants or limit
        self._in_flight: deque[tuple[_TabletGroup[Any], list[int]]] = deque()

    def send[Tag](self, groups: Iterable[tuple[Tag, Sequence[Tablet]]]) -> Iterator[tuple[Tag, list[RejectedValues]]]:
        """Send groups of tablets, and yield the caller's tag and the rejected values of each group, in order.

        A group is yielded once the server has confirmed all its other values.

        Raises `RetriesExhausted` if the server gives no final response within the session's retry time.
        """
        waiting: deque[_TabletGroup[Tag]] = deque()

        def complete() -> Iterator[tuple[Tag, list[RejectedValues]]]:
            while waiting and not waiting[0].pending:
                group = waiting.popleft()
                yield group.tag, group.rejections

        for tag, tablets in groups:
            waiting.append(group := _TabletGroup(tag))
            for number, tablet in enumerate(tablets):
                group.add(number, tablet)
            for indexes in self._group_into_requests(group.tablets):
                first = group.tablets[indexes[0]]
                if reason := self._use_database(first.database if isinstance(first, TableTablet) else None):
                    group.reject(indexes[0], ALL_COLUMNS, np.arange(len(first)), reason)
                    group.pending -= 1
                else:
                    self._send_request(group, indexes)
                yield from complete()
            while len(waiting) > IN_FLIGHT_MAX and self._in_flight:  # groups without tablets must not pile up
                self._receive_response()
            yield from complete()
        while self._in_flight:
            self._receive_response()
            yield from complete()

    def _use_database(self, database: str | None) -> str | None:
        if database == self._session.database:
            return None
        while self._in_flight:
            self._receive_response()
        return self._session.use(database)

    def _is_aligned(self, tablet: Tablet) -> bool:
        return isinstance(tablet, AlignedTablet) != (tablet.device in self._other_alignment)

    def _group_into_requests(self, tablets: Sequence[Tablet]) -> Iterator[list[int]]:
        """Yield the numbers of the tablets of each request. Small tree tablets of one alignment share a request."""
        pending: dict[bool, tuple[list[int], int]] = {}
        for index, tablet in enumerate(tablets):
            if isinstance(tablet, TableTablet):
                yield [index]
                continue
            aligned, size = self._is_aligned(tablet), RowBatch(tablet.times, tablet.columns).nbytes
            indexes, total = pending.get(aligned, ([], 0))
            if indexes and (total + size > SHARED_REQUEST_BYTES_MAX or len(indexes) == SHARED_REQUEST_TABLETS_MAX):
                yield indexes
                indexes, total = [], 0
            indexes.append(index)
            pending[aligned] = indexes, total + size
        yield from (indexes for indexes, _ in pending.values())

    def _build_request(self, session: int, tablets: Sequence[Tablet]) -> Any:
        aligned = self._is_aligned(tablets[0])
        requests = [insert_request(session, tablet, aligned=aligned) for tablet in tablets]
        if len(requests) == 1:
            return requests[0]
        lists = ([getattr(request, name) for request in requests] for name in _TABLET_FIELDS)
        return client().TSInsertTabletsReq(session, *lists, aligned)

    def _send_request(self, group: _TabletGroup[Any], indexes: list[int]) -> None:
        self._in_flight.append((group, indexes))
        try:
            connection = self._session.connection
            request = self._build_request(connection.session, [group.tablets[index] for index in indexes])
            connection.send(_method(indexes), request)
        except (*CONNECTION_ERRORS, RequestRefused):
            self._session.disconnect()
            self._resend_unconfirmed([])
        if len(self._in_flight) >= IN_FLIGHT_MAX:
            self._receive_response()

    def _receive_response(self) -> None:
        """Read one response. After a failure, read all of them, so that the connection is free for retries."""
        failed: list[tuple[_TabletGroup[Any], list[int]]] = []
        try:
            while self._in_flight:
                group, indexes = self._in_flight[0]
                status = first_failure(self._session.connection.receive(_method(indexes)), CURRENT_DIALECT)
                self._in_flight.popleft()
                # Later rows of a table are repeated too, because the last value of an attribute must win.
                if status is not None or (failed and self._session.database):
                    failed.append((group, indexes))
                    continue
                group.pending -= len(indexes)
                if not failed:
                    return
        except CONNECTION_ERRORS:
            self._session.disconnect()
        self._resend_unconfirmed(failed)

    def _resend_unconfirmed(self, failed: list[tuple[_TabletGroup[Any], list[int]]]) -> None:
        """Resend, one at a time, the requests that failed or are still without a response."""
        failed += self._in_flight
        self._in_flight.clear()
        for group, indexes in failed:
            self._resend(group, indexes)
            group.pending -= len(indexes)

    def _resend(self, group: _TabletGroup[Any], indexes: list[int]) -> None:
        """Send tablets again, and note the values that are rejected.

        A response names only one error even if most values are stored. Writes are idempotent, so a rejected request is
        split until every piece is either confirmed or rejected as a whole.
        """
        tablets = [group.tablets[index] for index in indexes]
        if len(tablets) > 1:
            if self._session.write(_method(tablets), lambda session: self._build_request(session, tablets)) is not None:
                self._resend(group, indexes[: len(indexes) // 2])
                self._resend(group, indexes[len(indexes) // 2 :])
            return
        (tablet,) = tablets
        if self._insert(tablet) is None:
            return
        order = np.argsort(tablet.times, kind="stable")
        if not isinstance(tablet, TableTablet):
            self._resend_columns(group, indexes[0], order)
            return
        for rows, status in self._find_rejected_rows(tablet, order):
            if status.code in _COLUMN_ERRORS:
                self._resend_columns(group, indexes[0], rows)
            else:
                group.reject(indexes[0], ALL_COLUMNS, rows, f"{status.code}: {status.message}")

    def _resend_columns(self, group: _TabletGroup[Any], index: int, rows: Int64Array) -> None:
        tablet = group.tablets[index]
        tags, is_empty = tag_indexes(tablet), np.ones(len(rows), np.bool_)
        pieces = []
        for column in value_indexes(tablet):
            has_value = tablet.columns[column].mask()[rows]
            is_empty &= ~has_value
            pieces.append((column, [*tags, column], has_value))
        if isinstance(tablet, TableTablet):
            pieces.append((ALL_COLUMNS, tags, is_empty))
        for column, sent, mask in pieces:
            for rejected, status in self._find_rejected_rows(take_columns(tablet, sent), rows[mask]):
                group.reject(index, column, rejected, f"{status.code}: {status.message}")

    def _insert(self, tablet: Tablet) -> Any:
        def request(session: int) -> Any:
            return self._build_request(session, [tablet])

        status = self._session.write(_method([tablet]), request)
        if status is not None and status.code == _OTHER_ALIGNMENT:
            self._other_alignment ^= {tablet.device}
            status = self._session.write(_method([tablet]), request)
        return status

    def _find_denied_devices(
        self, tablet: Tablet, devices: list[tuple[Hashable, Int64Array]]
    ) -> Iterator[tuple[Int64Array, Any]]:
        """Insert the rows of devices, bisecting the list if one is denied. Yield rejected rows with their status."""
        rows = np.concatenate([rows for _, rows in devices])
        rows = rows[np.argsort(tablet.times[rows], kind="stable")]
        if (status := self._insert(take_rows(tablet, rows))) is None:
            return
        if not _denies_device(status):
            yield from self._find_rejected_rows(tablet, rows)
        elif len(devices) > 1:
            yield from self._find_denied_devices(tablet, devices[: len(devices) // 2])
            yield from self._find_denied_devices(tablet, devices[len(devices) // 2 :])
        else:
            if len(self._denied_devices) < DENIED_DEVICES_MAX:
                self._denied_devices[devices[0][0]] = status
            yield rows, status

    def _find_rejected_rows(self, tablet: Tablet, rows: Int64Array) -> Iterator[tuple[Int64Array, Any]]:
        """Insert `rows`, which are sorted by time, bisecting on failure. Yield the rejected rows with their status."""

        def insert(subset: Int64Array) -> Any:
            return self._insert(take_rows(tablet, subset))

        def fails_alike(index: int) -> bool:
            row_status = insert(rows[index : index + 1])
            return row_status is not None and (
                row_status.code == _OUT_OF_TTL == status.code or row_status.message == status.message
            )

        status: Any = insert(rows) if len(rows) else None
        if status is None:
            return
        if _denies_device(status):  # a sample of the rows says nothing about other devices
            devices = _rows_by_device(tablet, rows)
            for device in [device for device in devices if device in self._denied_devices]:
                yield devices.pop(device), self._denied_devices[device]
            if devices:
                yield from self._find_denied_devices(tablet, list(devices.items()))
            return
        count = 0
        probes = PROBED_ROWS_MAX if isinstance(tablet, TableTablet) and status.code not in _COMMON_ERRORS else 2
        if len(rows) == 1 or all(map(fails_alike, np.unique(np.linspace(0, len(rows) - 1, probes).astype(int)))):
            count = len(rows)  # the cause is the series or table, not a value
        elif status.code == _OUT_OF_TTL:
            count = bisect_left(range(len(rows)), True, key=lambda index: not fails_alike(index))
        if count:
            yield rows[:count], status
            yield from self._find_rejected_rows(tablet, rows[count:])
        else:
            yield from self._find_rejected_rows(tablet, rows[: len(rows) // 2])
            yield from self._find_rejected_rows(tablet, rows[len(rows) // 2 :])
