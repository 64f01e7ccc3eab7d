"""Clients of a simulated cluster, for the Thrift client protocol and the nodetool port."""

from __future__ import annotations

import asyncio
import json
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.cli.client.result_blocks import decode_ts_block
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import BINARY, MessageKind
from iotdb_cluster.runtime.world import World
from tests.simulator.transport import SimulatedTransport

SUCCESS_CODES = (200, 707)
UNKNOWN_OUTCOME_CODES = frozenset({Status.TIME_OUT, Status.INTERNAL_SERVER_ERROR})  # the request may still take effect
PAGE_ROWS = 100_000
type CellValue = float | int | bool | bytes
_FORMATS = {"BOOLEAN": "?", "INT32": "i", "INT64": "q", "FLOAT": "f", "DOUBLE": "d"}
_TYPES = {bool: DataType.BOOLEAN, int: DataType.INT64, float: DataType.DOUBLE, bytes: DataType.TEXT}


class InsertRow(NamedTuple):
    """A row to insert. The Python type of a value decides its data type."""

    device: str
    time: int
    values: dict[str, CellValue]


def _pack_value(value: CellValue) -> bytes:
    if isinstance(value, bytes):
        return struct.pack(">i", len(value)) + value
    return struct.pack(">" + _FORMATS[_TYPES[type(value)].name], value)


def _encode_tablet(rows: Sequence[InsertRow]) -> tuple[list[str], list[int], bytes]:
    """Return the measurements, types and values of a tablet. Bitmaps of the missing cells follow the columns."""
    examples = {name: value for row in rows for name, value in row.values.items()}
    data = b"".join(_pack_value(row.values.get(name, example)) for name, example in examples.items() for row in rows)
    for name in examples:
        missing = [name not in row.values for row in rows]
        bitmap = np.packbits(missing, bitorder="little").tobytes().ljust(len(rows) // 8 + 1, b"\0")
        data += b"\1" + bitmap if any(missing) else b"\0"
    return list(examples), [int(_TYPES[type(value)]) for value in examples.values()], data


def _decode_column(kind: str, data: bytes, bits: bytes, count: int) -> list[CellValue | None]:
    """Decode a 0.12 result column. `data` has values only for the rows set in `bits`, most significant bit first."""
    values: list[CellValue | None] = []
    offset = 0
    for row in range(count):
        if not bits[row // 8] & 0x80 >> row % 8:
            values.append(None)
        elif kind == "TEXT":
            (length,) = struct.unpack_from(">i", data, offset)
            values.append(data[offset + 4 : offset + 4 + length])
            offset += 4 + length
        else:
            form = ">" + _FORMATS[kind]
            values.append(struct.unpack_from(form, data, offset)[0])
            offset += struct.calcsize(form)
    return values


class _Stream(asyncio.Protocol):
    """An asyncio protocol that buffers the received bytes."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.closed = False
        self._waiter: asyncio.Future[None] | None = None
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data
        self._wake()

    def connection_lost(self, _error: Exception | None) -> None:
        self.closed = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait_until(self, is_complete: Any) -> None:
        """Wait until `is_complete(received)` is true. Raises OutcomeUnknown if the connection ends first."""
        while not is_complete(self.received):
            if self.closed:
                raise OutcomeUnknown("the connection ended")
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter


class SimulatedClient:
    """A session with one node. A failed connection raises OutcomeUnknown, or NO_CONNECTION if nothing was sent."""

    def __init__(
        self,
        world: World,
        host: str,
        port: int,
        timeout_ms: float = 10_000,
        *,
        version: str | None = None,
        user: str = "root",
        password: str = "root",
        tables: bool = False,
    ) -> None:
        """Configure the session. `version` is the login version (None: 0.12), and `tables` selects table SQL."""
        self._world = world
        self._configuration = None if version is None else {"version": version}
        if tables:
            self._configuration = {"sql_dialect": "table"}
        self._user = (user, password)
        self._address = (host, port)
        self._timeout_s = timeout_ms / 1000
        self._stream: _Stream | None = None
        self._session = 0
        self._statement = 0
        self._last_transport: asyncio.BaseTransport | None = None  # that of the last call, even if it is closed

    async def _connect(self) -> _Stream:
        host, port = self._address
        try:
            _, stream = await self._world.network.connect(host, port, _Stream, self._timeout_s * 1000)
        except OSError as error:
            raise CallerError(Status.NO_CONNECTION, str(error)) from None
        if not isinstance(stream, _Stream):
            raise TypeError(stream)
        structs = client()
        user, password = self._user
        request = structs.TSOpenSessionReq(client_protocol=2, zoneId="UTC", username=user, password=password)
        request.configuration = self._configuration
        try:
            opened = await self._exchange(stream, "openSession", request)
            if opened.status.code not in SUCCESS_CODES:
                raise CallerError(Status(opened.status.code), opened.status.message or "")
            self._session = opened.sessionId
            self._statement = await self._exchange(stream, "requestStatementId", self._session)
            self._stream = stream
        finally:
            if self._stream is not stream:
                stream.transport.close()
        return stream

    async def call(self, method: str, **fields: Any) -> Any:
        """Call a Thrift method with the session id and these request fields. Return the response, even an error."""
        self._last_transport = None
        try:
            async with asyncio.timeout(self._timeout_s):
                stream = self._stream
                if stream is None or stream.closed:
                    stream = await self._connect()
                self._last_transport = stream.transport
                return await self._exchange(stream, method, self._request(method, fields))
        except TimeoutError:
            self.disconnect()
            raise OutcomeUnknown(f"no response to {method}") from None
        except OutcomeUnknown:
            self.disconnect()
            raise

    @property
    def is_unanswered(self) -> bool:
        """Whether the node's end of the connection has closed or crashed before it wrote the last call's response."""
        own = self._last_transport
        if not isinstance(own, SimulatedTransport) or own.peer is None:
            return False
        return own.peer.is_closing() and own.peer.writes < own.writes

    def _request(self, method: str, fields: dict[str, Any]) -> Any:
        spec = getattr(client().TSIService, f"{method}_args").thrift_spec
        kind = spec[1][2]
        return kind(sessionId=self._session, **fields)

    async def _exchange(self, stream: _Stream, method: str, request: Any) -> Any:
        service = client().TSIService
        arguments = getattr(service, f"{method}_args")(request)
        payload = BINARY.head(MessageKind.CALL, method, 1) + encode(BINARY, arguments)
        stream.received.clear()
        stream.transport.write(struct.pack(">I", len(payload)) + payload)
        await stream.wait_until(
            lambda received: len(received) >= 4 and len(received) >= 4 + struct.unpack_from(">I", received)[0]
        )
        frame = bytes(stream.received)
        message = BINARY.message(frame, 4)
        return decode(BINARY, getattr(service, f"{method}_result"), frame, message.body).success

    async def insert(self, device: str, measurement: str, time: int, value: float) -> None:
        """Insert one DOUBLE. Raises the server's error, or OutcomeUnknown if there is no response."""
        values = struct.pack(">bd", 4, value)
        status = await self.call(
            "insertRecord", deviceId=device, measurements=[measurement], values=values, timestamp=time
        )
        _raise_for_status(status)

    async def insert_several(self, points: Sequence[tuple[str, str, int, float]]) -> None:
        """Insert DOUBLE points, given as (device, measurement, time, value), in one request.

        If only some were written, the error has one part per point.
        """
        await self.insert_records([InsertRow(device, time, {name: value}) for device, name, time, value in points])

    async def insert_records(self, rows: Sequence[InsertRow]) -> None:
        """Insert rows in one request. If only some were written, the error has one part per row."""
        cells = [[bytes([_TYPES[type(value)]]) + _pack_value(value) for value in row.values.values()] for row in rows]
        status = await self.call(
            "insertRecords",
            deviceIds=[row.device for row in rows],
            measurementsList=[list(row.values) for row in rows],
            valuesList=list(map(b"".join, cells)),
            timestamps=[row.time for row in rows],
        )
        _raise_for_status(status)

    async def insert_tablets(self, tablets: Sequence[Sequence[InsertRow]]) -> None:
        """Insert tablets, each with rows of one device. If only some were written, the error has a part per tablet."""
        measurements, types, values = zip(*map(_encode_tablet, tablets), strict=True)
        status = await self.call(
            "insertTablets",
            deviceIds=[rows[0].device for rows in tablets],
            measurementsList=list(measurements),
            valuesList=list(values),
            timestampsList=[struct.pack(f">{len(rows)}q", *(row.time for row in rows)) for rows in tablets],
            typesList=list(types),
            sizeList=list(map(len, tablets)),
        )
        _raise_for_status(status)

    async def select(self, statement: str) -> list[dict[str, Any]]:
        """Run a query as a 2.0 client does, and return all its rows by column name, including "Time" if it has one.

        Raises OutcomeUnknown for every failure, because `Status` does not have the status codes of that dialect.
        """
        header = response = await self.call(
            "executeQueryStatementV2", statement=statement, statementId=self._statement, fetchSize=PAGE_ROWS
        )
        rows: list[dict[str, Any]] = []
        while True:
            if response.status.code != Status.SUCCESS:
                raise OutcomeUnknown(f"{response.status.code}: {response.status.message}")
            for times, columns in map(decode_ts_block, response.queryResult or ()):
                cells = {name: columns[header.columnNameIndexMap[name]].tolist() for name in header.columns}
                if not header.ignoreTimeStamp:
                    cells["Time"] = times.tolist()
                rows += [dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True)]
            if not response.moreData:
                return rows
            response = await self.call(
                "fetchResultsV2", statement=statement, fetchSize=PAGE_ROWS, queryId=header.queryId, isAlign=True
            )

    async def query(self, statement: str) -> list[tuple[int, tuple[CellValue | None, ...]]]:
        """Run a query as a 0.12 client, and return its rows as (time or 0, values).

        Only the first page is fetched. Raises the server's error, or OutcomeUnknown.
        """
        response = await self.call(
            "executeQueryStatement", statement=statement, statementId=self._statement, fetchSize=PAGE_ROWS
        )
        if response.status.code not in SUCCESS_CODES:
            raise CallerError(Status(response.status.code), response.status.message or "")
        block = response.queryDataSet
        if block is None or not block.valueList:
            return []
        count = len(block.time) // 8
        times = struct.unpack(f">{count}q", block.time)
        columns = [
            _decode_column(kind, values, bits, count)
            for kind, values, bits in zip(response.dataTypeList, block.valueList, block.bitmapList, strict=True)
        ]
        return list(zip(times, zip(*columns, strict=True), strict=True))

    async def execute(self, statement: str) -> None:
        """Execute a statement without a result set. Raises the server's error, or OutcomeUnknown."""
        _raise_for_status(await self.status_of(statement))

    async def status_of(self, statement: str) -> Any:
        """Execute a statement without rows, and return the status of the response."""
        response = await self.call(
            "executeUpdateStatement", statement=statement, statementId=self._statement, fetchSize=PAGE_ROWS
        )
        return response.status

    async def points(self, series: str) -> dict[int, float]:
        """Return all points of a DOUBLE series, by time."""
        device, _, measurement = series.rpartition(".")
        rows = await self.query(f"SELECT {measurement} FROM {device}")
        return {time: value for time, (value,) in rows if isinstance(value, float)}

    def disconnect(self) -> None:
        """Close the connection; the next call opens another."""
        if self._stream is not None and self._stream.transport is not None:
            self._stream.transport.close()
        self._stream = None

    def reset(self) -> None:
        """End the connection with a TCP reset; the next call opens another."""
        if self._stream is not None and self._stream.transport is not None:
            self._stream.transport.abort()
        self._stream = None


def _raise_for_status(status: Any) -> None:
    """Raise CallerError, with a part for each sub-status, unless the status is a success."""
    if status.code in SUCCESS_CODES:
        return
    parts = [
        None if part.code in SUCCESS_CODES else CallerError(Status(part.code), part.message or "")
        for part in status.subStatus or ()
    ]
    raise CallerError(Status(status.code), status.message or "", parts)


async def send_admin_request(world: World, host: str, port: int, request: dict[str, Any]) -> dict[str, Any]:
    """Send a request to a nodetool port, and return the response. Raises CallerError if the connection fails."""
    try:
        _, stream = await world.network.connect(host, port, _Stream, 5_000)
    except OSError as error:
        raise CallerError(Status.NO_CONNECTION, str(error)) from None
    if not isinstance(stream, _Stream):
        raise TypeError(stream)
    stream.transport.write(json.dumps(request).encode() + b"\n")
    await stream.wait_until(lambda received: received.endswith(b"\n"))
    return dict(json.loads(stream.received))
