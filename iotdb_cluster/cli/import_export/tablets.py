"""Sends tablets to the server, several at a time, and finds out exactly which values it rejects."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np

from iotdb_cluster.cli.client.connection import Refused, first_bad
from iotdb_cluster.cli.import_export.import_session import CONNECTION_ERRORS, ImportSession
from iotdb_cluster.common.columns import ClientType, Column, Int64Array, RowBatch, Tablet, client_shape, only_device
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, TABLET_COLUMNS_MAX
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.idl import client
from iotdb_cluster.rpc.results import pack_cells
from iotdb_cluster.sql.names import needs_backquotes, shown_node, shown_path

SHARED_REQUEST_BYTES_MAX, SHARED_REQUEST_TABLETS_MAX = 512 * KIB, 2_000  # of a request with several tablets
TABLET_BYTES_MAX = 2_048 * KIB
AHEAD = 4  # requests that are sent before the first response is read
_TABLET_FIELDS = ("deviceId", "measurements", "values", "timestamps", "types", "size")
_OUT_OF_TTL = CURRENT_DIALECT.status.code(CallerError(Status.OUT_OF_TTL, ""))
_OTHER_ALIGNMENT = CURRENT_DIALECT.status.code(CallerError(Status.ALIGNED_TIMESERIES_ERROR, ""))
_TYPE_MISMATCH = re.compile(r"is not consistent, registered type (\w+), inserting type \w+")
_Tag = TypeVar("_Tag")


class AlignedTablet(Tablet):
    """A tablet that creates its device as aligned."""

    __slots__ = ()


class Rejection(NamedTuple):
    """Values that the server rejects permanently. `series_type` is set if the reason is their type."""

    tablet: int
    column: int
    rows: Int64Array
    reason: str
    series_type: ClientType | None


def count_points(tablet: Tablet) -> int:
    return sum(len(tablet) if each.valid is None else int(np.count_nonzero(each.valid)) for each in tablet.columns)


def split_rows(tablet: Tablet) -> Iterator[Tablet]:
    """Yield a tablet in parts that each fit a request."""
    if len(tablet) == 1 or RowBatch(tablet.times, tablet.columns).nbytes <= TABLET_BYTES_MAX:
        yield tablet
        return
    for rows in (slice(len(tablet) // 2), slice(len(tablet) // 2, None)):
        columns = [column[rows] for column in tablet.columns]
        yield from split_rows(type(tablet)(tablet.device, tablet.shape, tablet.times[rows], columns))


def _nulls(columns: list[Column], rows: int) -> bytes:
    """A flag for each column, and behind a 1 its bits, lowest first, 1 for no value."""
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
def _measurement(node: str) -> str:
    name = shown_node(node)
    return f"`{name}`" if needs_backquotes(name) and not name.startswith("`") else name


def request_of(session: int, tablet: Tablet, *, aligned: bool = False) -> Any:
    """Return the insertTablet request, with names as the current dialect writes them. A BLOB holds raw bytes."""
    values = [pack_cells(Column(column.type, column.values)) for column in tablet.columns]
    return client().TSInsertTabletReq(
        session,
        shown_path(only_device(tablet)),
        [_measurement(node) for node in tablet.shape.measurements],
        b"".join([*values, _nulls(tablet.columns, len(tablet))]),
        np.ascontiguousarray(tablet.times, ">i8").tobytes(),
        [int(kind) for kind in tablet.shape.client_types],
        len(tablet),
        aligned,
    )


@dataclass(slots=True)
class _Group(Generic[_Tag]):
    """Tablets that are reported together. `open` is the number without a final response."""

    tag: _Tag
    tablets: Sequence[Tablet]
    open: int
    rejections: list[Rejection] = field(default_factory=list)


class TabletSender:
    """A retry can change the order of tablets, so they must not have different values for one series and time."""

    def __init__(self, session: ImportSession) -> None:
        self._session = session
        self._other_alignment: set[str] = set()  # devices that refused the alignment of their tablets
        self._in_flight: deque[tuple[_Group[Any], list[int]]] = deque()

    def send(self, groups: Iterable[tuple[_Tag, Sequence[Tablet]]]) -> Iterator[tuple[_Tag, list[Rejection]]]:
        """Yield each group's tag with its rejected values, in order, once all its other values are confirmed.

        Raises Unconfirmed if the server gives no final response within the session's retry time.
        """
        waiting: deque[_Group[_Tag]] = deque()

        def complete() -> Iterator[tuple[_Tag, list[Rejection]]]:
            while waiting and not waiting[0].open:
                group = waiting.popleft()
                yield group.tag, group.rejections

        for tag, tablets in groups:
            waiting.append(group := _Group(tag, tablets, len(tablets)))
            for indexes in self._requests(tablets):
                self._put(group, indexes)
                yield from complete()
            while len(waiting) > AHEAD and self._in_flight:  # groups without tablets must not pile up
                self._take()
            yield from complete()
        while self._in_flight:
            self._take()
            yield from complete()

    def _is_aligned(self, tablet: Tablet) -> bool:
        return isinstance(tablet, AlignedTablet) != (tablet.device in self._other_alignment)

    def _requests(self, tablets: Sequence[Tablet]) -> Iterator[list[int]]:
        """Yield the numbers of the tablets of each request. Small tablets with the same alignment share one."""
        pending: dict[bool, tuple[list[int], int]] = {}
        for index, tablet in enumerate(tablets):
            aligned, size = self._is_aligned(tablet), RowBatch(tablet.times, tablet.columns).nbytes
            indexes, total = pending.get(aligned, ([], 0))
            if indexes and (total + size > SHARED_REQUEST_BYTES_MAX or len(indexes) == SHARED_REQUEST_TABLETS_MAX):
                yield indexes
                indexes, total = [], 0
            indexes.append(index)
            pending[aligned] = indexes, total + size
        yield from (indexes for indexes, _ in pending.values())

    def _request(self, session: int, tablets: Sequence[Tablet]) -> Any:
        aligned = self._is_aligned(tablets[0])
        requests = [request_of(session, tablet, aligned=aligned) for tablet in tablets]
        if len(requests) == 1:
            return requests[0]
        lists = ([getattr(request, name) for request in requests] for name in _TABLET_FIELDS)
        return client().TSInsertTabletsReq(session, *lists, aligned)

    def _put(self, group: _Group[Any], indexes: list[int]) -> None:
        self._in_flight.append((group, indexes))
        try:
            connection = self._session.connection
            request = self._request(connection.session, [group.tablets[index] for index in indexes])
            connection.send(_method(indexes), request)
        except (*CONNECTION_ERRORS, Refused):
            self._session.disconnect()
            self._settle([])
        if len(self._in_flight) >= AHEAD:
            self._take()

    def _take(self) -> None:
        """Read one response. After a failure, read all of them, so that the connection is free for retries."""
        failed: list[tuple[_Group[Any], list[int]]] = []
        try:
            while self._in_flight:
                group, indexes = self._in_flight[0]
                status = first_bad(self._session.connection.receive(_method(indexes)), CURRENT_DIALECT)
                self._in_flight.popleft()
                if status is not None:
                    failed.append((group, indexes))
                    continue
                group.open -= len(indexes)
                if not failed:
                    return
        except CONNECTION_ERRORS:
            self._session.disconnect()
        self._settle(failed)

    def _settle(self, failed: list[tuple[_Group[Any], list[int]]]) -> None:
        """Send the failed and the unanswered requests again, one by one."""
        failed += self._in_flight
        self._in_flight.clear()
        for group, indexes in failed:
            self._resend(group, indexes)
            group.open -= len(indexes)

    def _resend(self, group: _Group[Any], indexes: list[int]) -> None:
        """Send tablets again, and note the values that are rejected.

        A response names only one error even if most values are stored. Writes are idempotent, so a rejected request is
        split until every piece is either confirmed or rejected as a whole.
        """
        tablets = [group.tablets[index] for index in indexes]
        if len(tablets) > 1:
            if self._session.write(_method(tablets), lambda session: self._request(session, tablets)) is not None:
                self._resend(group, indexes[: len(indexes) // 2])
                self._resend(group, indexes[len(indexes) // 2 :])
            return
        (tablet,) = tablets
        if self._insert(tablet) is None:
            return
        for column in range(len(tablet.columns)):
            rows = np.flatnonzero(tablet.columns[column].mask())
            for rejected, status in self._rejected(tablet, column, rows[np.argsort(tablet.times[rows])]):
                mismatch = _TYPE_MISMATCH.search(status.message or "")
                kind = ClientType.__members__.get(mismatch[1]) if mismatch else None
                reason = f"{status.code}: {status.message}"
                group.rejections.append(Rejection(indexes[0], column, rejected, reason, kind))

    def _insert(self, tablet: Tablet) -> Any:
        def request(session: int) -> Any:
            return self._request(session, [tablet])

        status = self._session.write(_method([tablet]), request)
        if status is not None and status.code == _OTHER_ALIGNMENT:
            self._other_alignment ^= {only_device(tablet)}
            status = self._session.write(_method([tablet]), request)
        return status

    def _rejected(self, tablet: Tablet, column: int, rows: Int64Array) -> Iterator[tuple[Int64Array, Any]]:
        """Yield the rejected ones among these rows of a column, which are sorted by time, with their status."""
        shape = client_shape((tablet.shape.measurements[column],), (tablet.shape.client_types[column],))

        def insert(some: Int64Array) -> Any:
            return self._insert(type(tablet)(tablet.device, shape, tablet.times[some], [tablet.columns[column][some]]))

        def fails_alike(index: int) -> bool:
            alone = insert(rows[index : index + 1])
            return alone is not None and (alone.code == _OUT_OF_TTL == status.code or alone.message == status.message)

        status: Any = insert(rows) if len(rows) else None
        if status is None:
            return
        count = 0
        if len(rows) == 1 or (fails_alike(0) and fails_alike(len(rows) - 1)):
            count = len(rows)  # the cause is the series, not a value
        elif status.code == _OUT_OF_TTL:
            count = bisect_left(range(len(rows)), True, key=lambda index: not fails_alike(index))
        if count:
            yield rows[:count], status
            yield from self._rejected(tablet, column, rows[count:])
        else:
            yield from self._rejected(tablet, column, rows[: len(rows) // 2])
            yield from self._rejected(tablet, column, rows[len(rows) // 2 :])
