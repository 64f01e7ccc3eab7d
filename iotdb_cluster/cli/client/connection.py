"""A client of the IoTDB Thrift protocol, with one session per connection.

Calls block, because the tools wait for one response at a time. A running query is cancelled over its own connection,
which the server keeps reading while it executes a call.
"""

from __future__ import annotations

import signal
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.port_hints import with_port_hint
from iotdb_cluster.cli.client.result_blocks import decode_data_set, decode_ts_block, decode_values
from iotdb_cluster.common.addresses import normalize_host
from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.limits import FRAME_BYTES_MAX
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.warning_text import split_warnings
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import BINARY, COMPACT, MalformedMessage, MessageKind, read_checked
from iotdb_cluster.runtime import sockets
from iotdb_cluster.runtime.sockets import wrap_client_socket

CONNECT_TIMEOUT_S = 10.0  # also limits the wait for the first response
LOGIN_TIMEOUT_S = 60.0  # the server delays logins after many failures
PROTOCOL_V3 = 2
RUNNING_QUERY_ID = 0  # as a query id: the query that this connection is waiting for


class Disconnected(Exception):
    """The server is unreachable or the connection was lost. The message gives the cause."""


class RequestRefused(Exception):
    """The server responded with an error status."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message


def first_failure(status: Any, dialect: Dialect = DEFAULT_DIALECT) -> Any:
    """Return the first failing status in a response, or None if the call succeeded in the session's dialect."""
    success = (200, dialect.status.redirect)
    if status.code in success:
        return None
    return next((part for part in status.subStatus or () if part.code not in success), status)


@dataclass(frozen=True, slots=True)
class PageColumn:
    """A result column. `is_time` marks the Time column: INT64 timestamps in the server's precision."""

    name: str
    cells: Column
    is_time: bool = False
    declared: ClientType | None = None

    @property
    def client_type(self) -> ClientType:
        """The type that the server reported. `cells` has the storage type: a DATE is the INT32 yyyymmdd, and so on."""
        return ClientType(self.cells.type) if self.declared is None else self.declared

    def with_cells(self, cells: Column) -> PageColumn:
        return replace(self, cells=cells)


@dataclass(frozen=True, slots=True)
class ResultPage:
    """One page of a query result. The Time column, if there is one, comes first."""

    columns: list[PageColumn]
    rows: int


@dataclass(frozen=True, slots=True)
class LoginOptions:
    """Everything that is needed to open a session, except its dialect."""

    host: str
    port: int
    user: str
    password: str = field(repr=False)
    zone: str
    compact: bool = False
    tls: ssl.SSLContext | None = None

    def connect(
        self, dialect: Dialect, tables: bool = False, settings: Mapping[str, str] | None = None
    ) -> ServerConnection:
        """Open a connection and log in. Raises `Disconnected` or `RequestRefused`."""
        connection = ServerConnection(self.host, self.port, compact=self.compact, tls=self.tls)
        try:
            connection.open(self.user, self.password, self.zone, dialect, tables, settings)
        except BaseException:
            connection.abandon()
            raise
        return connection


class ServerConnection:
    """A blocking connection to a server's client port, and its session.

    Methods raise `Disconnected` or `RequestRefused`. KeyboardInterrupt is raised only between calls or from `call`.
    """

    def __init__(self, host: str, port: int, *, compact: bool = False, tls: ssl.SSLContext | None = None) -> None:
        self.host = host
        self.port = port
        self._wire = COMPACT if compact else BINARY
        self._tls = tls
        self._login = ("", "", "")  # user, password, zone
        self._seqid = 0
        self.dialect = DEFAULT_DIALECT
        self.tables = False  # whether this is a table session
        self.database: str | None = None
        self.session = 0
        self.statement = 0
        self.fetch_rows = 1_000
        self.timeout_ms = 0
        self.cancels_queries = True  # on Ctrl-C; otherwise that raises KeyboardInterrupt at once
        self.interrupted_calls = 0  # those during which Ctrl-C was pressed, even if too late to cancel them
        self.properties: Any = None  # the server's properties, once the session is open
        self.server_configuration: dict[str, str] = {}  # from the response to the login
        try:
            plain = sockets.connect(normalize_host(host), port, CONNECT_TIMEOUT_S)
            self.socket = wrap_client_socket(plain, tls, normalize_host(host))
        except OSError as error:
            raise Disconnected(with_port_hint(error, host, port)) from None
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    # --- calls --------------------------------------------------------------------------------------------------------

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a Thrift method and return its result. Raise TApplicationException if it is unknown or crashes."""
        try:
            self.send(method, *arguments)
            return self.receive(method)
        except KeyboardInterrupt:  # a late response must not be mistaken for that of the next call
            self.abandon()
            raise

    def send(self, method: str, *arguments: Any) -> None:
        """Send a call without waiting. `receive` returns the responses in the order of the calls."""
        self._seqid += 1
        body = encode(self._wire, getattr(client().TSIService, f"{method}_args")(*arguments))
        head = self._wire.head(MessageKind.CALL, method, self._seqid)
        try:
            self.socket.sendall(b"".join((struct.pack(">i", len(head) + len(body)), head, body)))
        except OSError as error:
            raise Disconnected(str(error)) from None

    def receive(self, method: str) -> Any:
        frame = self._read_frame()
        try:
            message = read_checked(lambda: self._wire.message(frame, 0))
            if message.kind == MessageKind.EXCEPTION:
                raise decode(self._wire, TApplicationException, frame, message.body)
            result_type: type[Any] = getattr(client().TSIService, f"{method}_result")
            return decode(self._wire, result_type, frame, message.body).success
        except MalformedMessage as error:
            raise Disconnected(f"the response is not valid in the client protocol: {error}") from None

    def _read_frame(self) -> bytes:
        (length,) = struct.unpack(">i", self._read_exactly(4))
        if not 0 <= length <= FRAME_BYTES_MAX:
            raise Disconnected(
                f"invalid frame length of {length} bytes: this port does not use the IoTDB client protocol"
            )
        return self._read_exactly(length)

    def _read_exactly(self, count: int) -> bytes:
        parts = []
        while count:
            try:
                part = self.socket.recv(min(count, 1 << 20))
            except TimeoutError:
                raise Disconnected(
                    f"no response within {self.socket.gettimeout():.0f} s: check that this is the client port"
                ) from None
            except OSError as error:
                raise Disconnected(str(error)) from None
            if not part:
                raise Disconnected("the server closed the connection")
            parts.append(part)
            count -= len(part)
        return b"".join(parts)

    # --- the session --------------------------------------------------------------------------------------------------

    def open(
        self,
        user: str,
        password: str,
        zone: str,
        dialect: Dialect = DEFAULT_DIALECT,
        tables: bool = False,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        """Log in. `dialect` selects the SQL dialect, the path rules, the data types and the status codes."""
        self.properties = self.call("getProperties")  # a port that uses another protocol times out here
        self.socket.settimeout(LOGIN_TIMEOUT_S)
        configuration = {"version": dialect.login_name} | ({"sql_dialect": "table"} if tables else {})
        configuration["follows_addresses"] = "false"  # so the node need not withhold any from SHOW DATANODES
        request = client().TSOpenSessionReq(PROTOCOL_V3, zone, user, password, {**configuration, **(settings or {})})
        response = self.call("openSession", request)
        self.socket.settimeout(None)
        self.dialect, self._login = dialect, (user, password, zone)
        self.raise_for_status(response.status)
        self.server_configuration = response.configuration or {}
        self.session, self.tables = response.sessionId, tables
        self.statement = self.call("requestStatementId", self.session)

    @property
    def user(self) -> str:
        return self._login[0]

    def open_another(
        self, dialect: Dialect, tables: bool = False, settings: Mapping[str, str] | None = None
    ) -> ServerConnection:
        """Open a second connection to the same server, logged in as the same user."""
        return LoginOptions(self.host, self.port, *self._login, self._wire is COMPACT, self._tls).connect(
            dialect, tables, settings
        )

    def raise_for_status(self, status: Any) -> None:
        """Raise `RequestRefused` unless the status is a success for this session's dialect."""
        failure = first_failure(status, self.dialect)
        if failure is not None:
            raise RequestRefused(failure.code, failure.message or "")

    def close(self) -> None:
        """Log out if the server is still reachable, and close the socket. Connection errors are ignored."""
        try:
            if self.session:
                self.call("closeSession", client().TSCloseSessionReq(self.session))
        except Disconnected:
            self.session = 0
        finally:
            self.socket.close()

    def abandon(self) -> None:
        """Close the socket without logging out, because the server is gone or responses are outstanding."""
        self.socket.close()

    def set_zone(self, zone: str) -> None:
        self.raise_for_status(self.call("setTimeZone", client().TSSetTimeZoneReq(self.session, zone)))

    def zone(self) -> str:
        return str(self.call("getTimeZone", self.session).timeZone)

    # --- statements ---------------------------------------------------------------------------------------------------

    @property
    def uses_ts_blocks(self) -> bool:
        """True if the session uses the V2 result calls, which can distinguish two columns of the same name."""
        return self.dialect.ts_blocks

    def execute(self, text: str) -> RemoteResultSet | str:
        """Execute a statement. Return a result set for a query, and otherwise the status message.

        Ctrl-C cancels the statement, and a second Ctrl-C drops the connection.
        """
        request = client().TSExecuteStatementReq(
            self.session, text, self.statement, self.fetch_rows, self.timeout_ms or None
        )
        response = self._call_cancellable("executeStatementV2" if self.uses_ts_blocks else "executeStatement", request)
        self.raise_for_status(response.status)
        if response.columns is None:
            self.tables = self.tables if response.tableModel is None else response.tableModel
            self.database = response.database or self.database
            return response.status.message or ""
        return RemoteResultSet(self, text, response)

    def use_tables(self, database: str | None) -> None:
        """Switch the session to the table model, and to `database` if given. This needs the current dialect."""
        self.execute("SET SQL_DIALECT = TABLE")
        if database:
            self.execute(f"USE {quote_name(database)}")

    def _call_cancellable(self, method: str, request: Any, query_id: int = RUNNING_QUERY_ID) -> Any:
        """Make a call that Ctrl-C can cancel, and return its response, which is an error if it was cancelled.

        A second Ctrl-C drops the connection and raises `Disconnected`, because responses are still outstanding.
        """
        if not self.cancels_queries:
            return self.call(method, request)
        cancel = client().TSCancelOperationReq(self.session, query_id)
        interrupts = _InterruptHandler(lambda: self.send("cancelOperation", cancel))
        try:
            with interrupts.installed():
                self.send(method, request)
                interrupts.mark_call_sent()
                response = self.receive(method)
            if interrupts.cancel_sent:
                self.receive("cancelOperation")
        except KeyboardInterrupt:
            if not interrupts.count:  # the interrupt came before the call or after its response
                raise
            self.abandon()
            raise Disconnected("interrupted") from None
        finally:
            self.interrupted_calls += bool(interrupts.count)
        return response

    def fetch(self, text: str, query_id: int, aligned: bool) -> Any:
        request = client().TSFetchResultsReq(
            self.session, text, self.fetch_rows, query_id, aligned, self.timeout_ms or None
        )
        response = self._call_cancellable(
            "fetchResultsV2" if self.uses_ts_blocks else "fetchResults", request, query_id
        )
        self.raise_for_status(response.status)
        return response

    def close_query(self, query_id: int) -> None:
        if self.socket.fileno() < 0:  # the query ended with the connection
            return
        self.raise_for_status(
            self.call("closeOperation", client().TSCloseOperationReq(self.session, query_id, self.statement))
        )


class _InterruptHandler:
    """Handles Ctrl-C during a call without truncating a frame or leaving a response unread.

    The first interrupt runs `cancel` once the call is sent. Only the second raises KeyboardInterrupt.
    """

    def __init__(self, cancel: Callable[[], None]) -> None:
        self._cancel = cancel
        self._sent = False
        self.count = 0
        self.cancel_sent = False

    @contextmanager
    def installed(self) -> Iterator[None]:
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        previous_handler = signal.signal(signal.SIGINT, lambda *_: self._on_interrupt())
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, previous_handler)

    def mark_call_sent(self) -> None:
        self._sent = True
        if self.count and not self.cancel_sent:
            self._send_cancel()

    def _on_interrupt(self) -> None:
        self.count += 1
        if self.count > 1:
            raise KeyboardInterrupt
        if self._sent:
            self._send_cancel()

    def _send_cancel(self) -> None:
        self.cancel_sent = True
        self._cancel()


class RemoteResultSet:
    """An open result set whose pages are fetched on demand.

    `client_types` are the types that the server reported (all ten in a 1.0 session); `types` are their storage types.
    """

    def __init__(self, connection: ServerConnection, text: str, response: Any) -> None:
        self._connection = connection
        self._text = text
        self._response = response
        self.dialect = connection.dialect
        self.query_id: int | None = response.queryId
        self.message, self.warnings = split_warnings(response.status.message or "")
        self.names: list[str] = list(response.columns)
        self.client_types = [ClientType[name] for name in response.dataTypeList]
        self.types = [data_type.stored_type for data_type in self.client_types]
        self.aligned = response.nonAlignQueryDataSet is None
        self.has_time = not response.ignoreTimeStamp
        by_name = response.columnNameIndexMap or {name: index for index, name in enumerate(dict.fromkeys(self.names))}
        self._indexes: list[int] = response.columnIndex2TsBlockColumnIndexList or [by_name[name] for name in self.names]

    def pages(self) -> Iterator[ResultPage]:
        """Yield the non-empty blocks in order, and close the result set at the end."""
        try:
            yield from self._ts_block_pages() if self._connection.uses_ts_blocks else self._data_set_pages()
        finally:
            self.close()

    def header_and_pages(self) -> Generator[ResultPage]:
        """Yield a page without rows, which gives the columns, and then all `pages`."""
        yield self.empty_page()
        yield from self.pages()

    def _ts_block_pages(self) -> Iterator[ResultPage]:
        response = self._response
        while True:
            for block in response.queryResult or ():
                yield self._aligned_page(*decode_ts_block(block))
            if not response.moreData or self.query_id is None:
                return
            response = self._connection.fetch(self._text, self.query_id, True)

    def _data_set_pages(self) -> Iterator[ResultPage]:
        response = self._response
        block_types = [data_type for _, data_type in sorted(dict(zip(self._indexes, self.types, strict=True)).items())]
        while (block := response.queryDataSet if self.aligned else response.nonAlignQueryDataSet) is not None:
            if self.aligned and not block.time:
                return
            page = (
                self._aligned_page(*decode_data_set(block, block_types))
                if self.aligned
                else self._unaligned_page(block)
            )
            if not page.rows:
                return
            yield page
            if self.query_id is None:
                return
            response = self._connection.fetch(self._text, self.query_id, self.aligned)
            if not response.hasResultSet:
                return

    def close(self) -> None:
        query_id, self.query_id = self.query_id, None
        if query_id is not None:
            self._connection.close_query(query_id)

    def empty_page(self) -> ResultPage:
        """Return a page with the columns of the result and no rows."""
        columns = [
            PageColumn(name, Column.nulls(data_type.stored_type, 0), declared=data_type)
            for name, data_type in zip(self.names, self.client_types, strict=True)
        ]
        time = PageColumn("Time", Column.nulls(DataType.INT64, 0), True)
        if not self.aligned:
            columns = [output_column for column in columns for output_column in (time, column)]
        elif self.has_time:
            columns.insert(0, time)
        return ResultPage(columns, 0)

    def _aligned_page(self, times: Int64Array, cells: list[Column]) -> ResultPage:
        columns = [
            PageColumn(name, cells[index], declared=data_type)
            for name, index, data_type in zip(self.names, self._indexes, self.client_types, strict=True)
        ]
        if self.has_time:
            columns.insert(0, PageColumn("Time", Column(DataType.INT64, times), True))
        return ResultPage(columns, len(times))

    def _unaligned_page(self, block: Any) -> ResultPage:
        """Decode a DISABLE ALIGN block, giving each column its own Time column and padding short ones with nulls."""
        counts = [len(times) // 8 for times in block.timeList]
        rows = max(counts, default=0)
        columns = []
        for name, index, data_type in zip(self.names, self._indexes, self.types, strict=True):
            valid = np.arange(rows) < counts[index]
            columns.append(PageColumn("Time", decode_values(DataType.INT64, block.timeList[index], valid)[0], True))
            columns.append(PageColumn(name, decode_values(data_type, block.valueList[index], valid)[0]))
        return ResultPage(columns, rows)
