"""The Thrift client of the benchmarks. Requests can be encoded before a measurement, and results decoded after it."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import numpy as np
from thriftpy2.protocol.cybin import TCyBinaryProtocol
from thriftpy2.transport.memory import TCyMemoryBuffer

from iotdb_cluster.rpc.codec import idl

THRIFT = idl.client()
SUCCESS_CODES = (200, 400)  # 400 is a success with a redirection hint
SUCCESS_CODES_0_12 = (200, 707)  # the same in the 0.12 protocol
BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT = range(6)
STRING = 11
TAG, FIELD = 0, 1  # column categories
MULTIPLE_ERRORS = 302
FETCH_ROWS = 10_000
NUMBER_FORMATS = {1: ">i4", 2: ">i8", 3: ">f4", 4: ">f8"}  # by data type
BIT_ENCODING, BINARY_ENCODING, RUN_LENGTH_ENCODING = 0, 3, 4


class RequestFailed(Exception):
    """The server responded with an error."""


def encode(method: str, *arguments: Any) -> bytes:
    """Encode a call as a frame, including its length prefix."""
    buffer = TCyMemoryBuffer()
    protocol = TCyBinaryProtocol(buffer)
    protocol.write_message_begin(method, 1, 0)
    protocol.write_struct(getattr(THRIFT.TSIService, f"{method}_args")(*arguments))
    protocol.write_message_end()
    payload: bytes = buffer.getvalue()
    return struct.pack(">I", len(payload)) + payload


def decode(method: str, payload: bytes) -> Any:
    """Decode the response to a call, without checking its status."""
    protocol = TCyBinaryProtocol(TCyMemoryBuffer(payload))
    protocol.read_message_begin()
    result = getattr(THRIFT.TSIService, f"{method}_result")()
    protocol.read_struct(result)
    if result.success is None:
        raise RequestFailed(f"{method} ended with a Thrift exception: {payload[:200]!r}")
    return result.success


def _login(configuration: dict[str, str] | None = None, user: str = "root") -> Any:
    return THRIFT.TSOpenSessionReq(
        client_protocol=2, zoneId="UTC", username=user, password="root", configuration=configuration
    )


def check(status: Any) -> None:
    """Raise RequestFailed if a status of the 1.0+ protocol reports an error."""
    for part in status.subStatus if status.code == MULTIPLE_ERRORS else [status]:
        if part.code not in SUCCESS_CODES:
            raise RequestFailed(f"{part.code}: {part.message}")


@dataclass
class ResultSet:
    """A result as received: the first response, and the TsBlocks of all responses."""

    header: Any
    blocks: list[bytes]

    def __len__(self) -> int:
        """Return the size in bytes."""
        return sum(map(len, self.blocks))

    def decode(self) -> tuple[np.ndarray, dict[str, np.ndarray]]:
        """Return the times and the columns by name. Numbers are float64 with NaN for null, strings bytes or None."""
        names = self.header.columns or []
        blocks = [_BlockReader(block).read() for block in self.blocks]
        blocks = [block for block in blocks if len(block[0])]
        if not blocks:
            return np.empty(0, np.int64), {name: np.empty(0) for name in names}
        times, *columns = (np.concatenate(parts) for parts in zip(*blocks, strict=True))
        positions = self.header.columnNameIndexMap or {}
        return times.astype(np.int64), {name: columns[positions.get(name, index)] for index, name in enumerate(names)}


class _BlockReader:
    def __init__(self, data: bytes) -> None:
        self.data, self.offset = data, 0

    def read(self) -> list[np.ndarray]:
        """Return the time column and the value columns of a TsBlock."""
        (width,) = self._array(">i4", 1).tolist()
        types = [2, *self._array("u1", width).tolist()]
        (rows,) = self._array(">i4", 1).tolist()
        encodings = self._array("u1", width + 1).tolist()
        return [self._column(kind, encoding, rows) for kind, encoding in zip(types, encodings, strict=True)]

    def _array(self, dtype: str, count: int) -> np.ndarray:
        array = np.frombuffer(self.data, dtype, count, self.offset)
        self.offset += array.nbytes
        return array

    def _bits(self, count: int) -> np.ndarray:
        return np.unpackbits(self._array("u1", -(-count // 8)), count=count).astype(bool)

    def _column(self, kind: int, encoding: int, rows: int) -> np.ndarray:
        if encoding == RUN_LENGTH_ENCODING:
            return np.repeat(self._column(kind, self._array("u1", 1)[0], 1), rows)
        valid = ~self._bits(rows) if self._array("u1", 1)[0] else np.ones(rows, bool)
        if encoding == BIT_ENCODING:
            return np.where(valid, self._bits(rows), np.nan)
        count = int(np.count_nonzero(valid))
        if encoding == BINARY_ENCODING:
            column = np.full(rows, None, object)
            column[valid] = np.array(self._strings(count), object)
        else:
            column = np.full(rows, np.nan)
            column[valid] = self._array(NUMBER_FORMATS[kind], count)
        return column

    def _strings(self, count: int) -> list[bytes]:
        data, end, strings = self.data, self.offset, []
        for _ in range(count):
            start = end + 4
            end = start + int.from_bytes(data[end:start])
            strings.append(data[start:end])
        self.offset = end
        return strings


class Session:
    """A blocking connection to a server on loopback. By default it logs in as a 2.0 client. The password is root."""

    def __init__(self, port: int, timeout_s: float = 60, *, version: str = "V_1_0", user: str = "root") -> None:
        self.timeout_ms = int(1_000 * timeout_s)
        self.socket = socket.create_connection(("127.0.0.1", port), timeout_s + 10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream = self.socket.makefile("rb")
        try:
            self.id = self.call("openSession", _login({"version": version}, user)).sessionId
            self.statement_id = self.call("requestStatementId", self.id)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self.stream.close()
        self.socket.close()

    def send(self, method: str, frame: bytes) -> Any:
        """Send an encoded request and return the response. Raises RequestFailed if its status is an error."""
        self.socket.sendall(frame)
        size = int.from_bytes(self.stream.read(4))
        payload = self.stream.read(size)
        if not size or len(payload) < size:
            raise ConnectionError("the server closed the connection")
        response = decode(method, payload)
        if not isinstance(response, int):
            check(getattr(response, "status", response))
        return response

    def call(self, method: str, argument: Any) -> Any:
        return self.send(method, encode(method, argument))

    def execute(self, sql: str) -> ResultSet:
        """Run a statement and fetch its whole result."""
        limits = {"sessionId": self.id, "statementId": self.statement_id, "timeout": self.timeout_ms}
        request = THRIFT.TSExecuteStatementReq(statement=sql, fetchSize=FETCH_ROWS, **limits)
        header = response = self.call("executeStatementV2", request)
        blocks = list(header.queryResult or [])
        while response.moreData:
            fetch = THRIFT.TSFetchResultsReq(
                statement=sql, fetchSize=FETCH_ROWS, queryId=header.queryId, isAlign=True, **limits
            )
            response = self.call("fetchResultsV2", fetch)
            blocks += response.queryResult or []
        if header.queryId is not None:
            self.call("closeOperation", THRIFT.TSCloseOperationReq(self.id, header.queryId, self.statement_id))
        return ResultSet(header, blocks)


class AsyncSession:
    """An asyncio connection to a server on loopback, with one request in flight.

    It logs in as a 0.12 client, which every release accepts. The caller checks the status of each response.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.id = self.statement_id = 0

    @classmethod
    async def open(cls, port: int) -> AsyncSession:
        session = cls(*await asyncio.open_connection("127.0.0.1", port, limit=1 << 24))
        try:
            response = await session.call("openSession", _login())
            if response.status.code != 200:
                raise RequestFailed(f"openSession: {response.status.message}")
            session.id = response.sessionId
            session.statement_id = await session.call("requestStatementId", session.id)
        except BaseException:
            session.close()
            raise
        return session

    def close(self) -> None:
        self._writer.close()

    async def send(self, frame: bytes) -> bytes:
        """Send an encoded request and return the encoded response."""
        self._writer.write(frame)
        return await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(4)))

    async def call(self, method: str, *arguments: Any) -> Any:
        return decode(method, await self.send(encode(method, *arguments)))

    async def query(self, sql: str) -> Any:
        """Run a query and return the response with its first page of rows."""
        request = THRIFT.TSExecuteStatementReq(self.id, sql, self.statement_id, FETCH_ROWS, 60_000)
        return await self.call("executeQueryStatement", request)


def execute_as_0_12(port: int, sql: str) -> int:
    """Run a statement that only the 0.12 dialect has, such as FULL MERGE. Return the number of rows."""
    with closing(Session(port, version="V_0_12")) as session:
        request = THRIFT.TSExecuteStatementReq(session.id, sql, session.statement_id, FETCH_ROWS)
        rows = session.call("executeStatement", request).queryDataSet
    return 0 if rows is None else len(rows.time) // 8
