"""A fake node behind the client service, and a minimal Thrift client that can also send malformed messages."""

# ruff: noqa: ARG002

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from thriftpy2.protocol.compact import TCompactProtocol
from thriftpy2.protocol.cybin import TCyBinaryProtocol
from thriftpy2.thrift import TApplicationException
from thriftpy2.transport.memory import TCyMemoryBuffer

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.accounts import Credential
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.codec.structs import encode
from iotdb_cluster.rpc.codec.wire import BINARY, Wire
from iotdb_cluster.rpc.handler import (
    InsertKind,
    Redirect,
    ResultHeader,
    SeriesRequest,
    ServerProperties,
    Session,
    TemplateRequest,
    TextRow,
)


class FakeResult:
    """A query result that returns prepared rows."""

    def __init__(self, header: ResultHeader, rows: RowBatch | None, series: list[Any] | None = None) -> None:
        self.header = header
        self.rows = rows
        self.series = series
        self.done = False
        self.closed = 0
        self.fetches: list[int] = []
        self.fail: Exception | None = None
        self.wait: asyncio.Event | None = None

    async def fetch(self, rows: int) -> RowBatch | None:
        self.fetches.append(rows)
        if self.wait is not None:
            await self.wait.wait()
        if self.fail is not None:
            raise self.fail
        if self.rows is None or len(self.rows) == 0:
            return None
        first, rest = slice(0, rows), slice(rows, None)
        batch = RowBatch(self.rows.times[first], [column[first] for column in self.rows.columns])
        self.rows = RowBatch(self.rows.times[rest], [column[rest] for column in self.rows.columns])
        return batch

    async def fetch_columns(self, rows: int) -> list[Any] | None:
        self.fetches.append(rows)
        assert self.series is not None
        if not any(len(times) for times, _ in self.series):
            return None
        batch = [(times[:rows], column[:rows]) for times, column in self.series]
        self.series = [(times[rows:], column[rows:]) for times, column in self.series]
        return batch

    async def close(self) -> None:
        self.closed += 1


def sample(rows: int) -> RowBatch:
    """Return a batch with a nullable INT32 column and a TEXT column."""
    times = np.arange(rows, dtype=np.int64)
    numbers = Column(DataType.INT32, np.arange(rows, dtype=np.int32), times % 3 != 1)
    return RowBatch(times, [numbers, Column.of(DataType.TEXT, [f"text {i}" for i in range(rows)])])


SAMPLE_HEADER = ResultHeader(
    ["root.a.x", "root.a.y", "root.a.x"],
    [DataType.INT32, DataType.TEXT, DataType.INT32],
    None,
    "QUERY",
    {"root.a.x": 0, "root.a.y": 1},
)


class FakeHandler:
    """A request handler that records its calls. Every call raises `fail` if it is set; queries return `result`."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []

        self.fail: Exception | None = None
        self.result: FakeResult | None = None
        self.shown: FakeResult | None = None  # if set, the result of every statement
        self.redirect: Redirect | None = None
        self.wait: asyncio.Event | None = None
        self.cancelled = 0
        self.ended: list[int] = []  # ids of the cancelled queries
        self.killed: asyncio.Event | None = None

    def query_timeout_ms(self, statement: str = "") -> int:
        return 60_000

    def cancel(self, query_id: int) -> None:
        self.ended.append(query_id)
        if self.killed is not None:
            self.killed.set()

    def properties(self) -> ServerProperties:
        return ServerProperties()

    async def _record(self, *call: Any) -> None:
        self.calls.append(call)
        if self.wait is not None:
            try:
                await self.wait.wait()
            except asyncio.CancelledError:
                self.cancelled += 1
                raise
        if self.killed is not None:
            await self.killed.wait()
            raise CallerError(Status.QUERY_PROCESS_ERROR, "killed")
        if self.fail is not None:
            raise self.fail

    async def login(self, user: str, password: str, address: str, *_: object) -> Credential:
        if (user, password) != ("root", "root"):
            raise CallerError(Status.WRONG_LOGIN_PASSWORD, "Authentication failed.")
        return Credential()

    async def execute(self, session: Session, statement: str, kind: str, **options: int) -> FakeResult | None:
        await self._record("execute", statement, kind, options)
        if self.shown is not None:
            return self.shown
        if statement.startswith("SELECT"):
            if self.result is None:
                self.result = FakeResult(SAMPLE_HEADER, sample(25))
            return self.result
        if kind == "query":
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Statement is not a query statement.")
        return None

    async def execute_batch(self, session: Session, statements: Sequence[str]) -> list[CallerError | None]:
        await self._record("execute_batch", list(statements))
        return [CallerError(Status.SQL_PARSE_ERROR, "no") if "bad" in text else None for text in statements]

    async def insert(
        self, session: Session, blocks: Sequence[Block], kind: InsertKind, *, aligned: bool = False
    ) -> Redirect | None:
        self.aligned = aligned
        await self._record("insert", list(blocks), kind)
        return self.redirect

    async def insert_text(
        self, session: Session, rows: Sequence[TextRow], kind: InsertKind, *, aligned: bool = False
    ) -> Redirect | None:
        self.aligned = aligned
        await self._record("insert_text", list(rows), kind)
        return self.redirect

    async def raw_query(
        self, session: Session, paths: Sequence[str], start: int, end_exclusive: int, **options: int
    ) -> FakeResult:
        await self._record("raw_query", list(paths), start, end_exclusive)
        return FakeResult(SAMPLE_HEADER, sample(5))

    async def create_timeseries(self, session: Session, specs: Sequence[SeriesRequest], multi: bool) -> None:
        await self._record("create_timeseries", list(specs), multi)

    async def delete_timeseries(self, session: Session, paths: Sequence[str]) -> None:
        await self._record("delete_timeseries", list(paths))

    async def set_storage_group(self, session: Session, path: str) -> None:
        await self._record("set_storage_group", path)

    async def delete_storage_groups(self, session: Session, paths: Sequence[str]) -> None:
        await self._record("delete_storage_groups", list(paths))

    async def delete_data(self, session: Session, paths: Sequence[str], start: int, end: int) -> None:
        await self._record("delete_data", list(paths), start, end)

    async def metadata(self, session: Session, kind: str, column_path: str) -> str | list[str]:
        await self._record("metadata", kind, column_path)
        return ["root.a", "root.b"] if kind == "ALL_COLUMNS" else "text"

    async def create_template(self, session: Session, template: TemplateRequest) -> None:
        await self._record("create_template", template)

    async def set_template(self, session: Session, name: str, path: str) -> None:
        await self._record("set_template", name, path)


def protocol(wire: Wire, memory: Any) -> Any:
    return TCyBinaryProtocol(memory) if wire is BINARY else TCompactProtocol(memory)


def message(wire: Wire, name: str, *args: Any, seqid: int = 7) -> bytes:
    """Encode a call without its length prefix."""
    arguments = getattr(idl().TSIService, name + "_args")(*args)
    return wire.head(1, name, seqid) + encode(wire, arguments)


class ThriftClient:
    """A Thrift client that waits for the response to each call."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, wire: Wire) -> None:
        self.reader = reader
        self.writer = writer
        self.wire = wire
        self.session = 0

    async def send(self, payload: bytes) -> None:
        self.writer.write(struct.pack(">i", len(payload)) + payload)
        await self.writer.drain()

    async def receive(self) -> bytes:
        async with asyncio.timeout(10):
            (length,) = struct.unpack(">i", await self.reader.readexactly(4))
            return await self.reader.readexactly(length)

    async def call(self, name: str, *args: Any) -> Any:
        await self.send(message(self.wire, name, *args))
        return self.unpack(name, await self.receive())

    def unpack(self, name: str, response: bytes) -> Any:
        head = self.wire.message(response, 0)
        assert (head.name, head.seqid) == (name, 7)
        body = response[head.body :]
        if head.kind == 3:
            error = TApplicationException()
            protocol(self.wire, TCyMemoryBuffer(body)).read_struct(error)
            raise error
        result = getattr(idl().TSIService, name + "_result")()
        protocol(self.wire, TCyMemoryBuffer(body)).read_struct(result)
        return result.success

    async def open(
        self, zone: str = "+08:00", user: str = "root", password: str = "root", protocol: int = 2, **configuration: str
    ) -> Any:
        """Log in, with keyword arguments such as version="V_1_0" as the client's configuration."""
        response = await self.call(
            "openSession", idl().TSOpenSessionReq(protocol, zone, user, password, configuration or None)
        )
        self.session = response.sessionId
        return response

    async def gone(self) -> bool:
        """Wait for input and return whether the server has closed the connection."""
        async with asyncio.timeout(10):
            try:
                return await self.reader.read(1) == b""
            except ConnectionError:
                return True

    async def close(self) -> None:
        self.writer.close()
        try:
            await self.writer.wait_closed()
        except ConnectionError:
            return


class RunningService:
    """A running service with its fake node."""

    def __init__(self, service: ClientService, handler: FakeHandler, port: int, faults: list[Exception]) -> None:
        self.service = service
        self.handler = handler
        self.port = port
        self.faults = faults
        self.clients: list[ThriftClient] = []

    async def connect(self, wire: Wire = BINARY, *, login: bool = True) -> ThriftClient:
        client = ThriftClient(*await asyncio.open_connection("127.0.0.1", self.port), wire)
        self.clients.append(client)
        if login:
            await client.open()
        return client

    async def settle(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(10):
            while not condition():  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.005)
