"""Executes COPY FROM STDIN: reads the client's data piece by piece, and adds its rows to the transaction."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from iotdb_cluster.common.limits import KIB, MIB, POSTGRES_MESSAGE_BYTES_MAX
from iotdb_cluster.server.postgres import messages
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.commands import CopyIn
from iotdb_cluster.server.postgres.copy_options import CopyOptions
from iotdb_cluster.server.postgres.errors import CopyAbandoned, PostgresError, SqlState
from iotdb_cluster.server.postgres.formats.copy_binary import BinaryReader
from iotdb_cluster.server.postgres.formats.copy_input import CopyReader
from iotdb_cluster.server.postgres.formats.copy_text import TextReader
from iotdb_cluster.server.postgres.queries import QueryEnvironment
from iotdb_cluster.server.postgres.resources import SessionResources
from iotdb_cluster.server.postgres.writes import SessionWrites

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import TableBatch, WriteTarget

PIECE_BYTES = MIB  # this much of the data is decoded at a time
PIECE_BYTES_MIN = 8 * KIB  # fits into the memory that every session has
HEADER_CHARS_SHOWN = 300


class CopyStatements:
    """The COPY FROM statements of a session."""

    def __init__(self, channel: ClientChannel, resources: SessionResources, writes: SessionWrites) -> None:
        self._channel = channel
        self._resources = resources
        self._writes = writes

    async def execute(self, command: CopyIn, environment: QueryEnvironment) -> int:
        """Add the rows that the client sends to the transaction, and return their number."""
        await self._writes.require_writable("COPY FROM")
        target = await self._writes.target(command.target, None, environment)
        reader = _reader(target, command.options)
        self._channel.send(messages.copy_in_response(len(target.columns), command.options.format == "binary"))
        is_last = False
        while not is_last:
            with self._resources.messages.reserve(0) as resize:
                piece, is_last = await self._read_piece(len(reader.rest), resize)
                decode = partial(_decode, reader, target, piece, is_last)
                batch = await self._resources.decode(len(reader.rest) + len(piece), decode)
            del piece, decode
            if batch is not None:
                await self._writes.add(batch)
            await self._resources.end_step()
        count = reader.next_row - 1
        await self._writes.check_statement(target, count)
        return count

    async def _read_piece(self, held_bytes: int, reserve: Callable[[int], None]) -> tuple[bytes, bool]:
        """Return the next bytes of the data, and whether they are the last. Their memory is reserved step by step."""
        piece = bytearray()
        size = min(max(PIECE_BYTES_MIN, held_bytes), PIECE_BYTES)
        reserve(2 * (held_bytes + size))
        while not (is_last := await self._fill(piece, size)) and size < PIECE_BYTES:
            size = min(2 * size, PIECE_BYTES)
            try:
                reserve(2 * (held_bytes + size))
            except PostgresError:  # a smaller piece only takes more time
                break
        return bytes(piece), is_last

    async def _fill(self, piece: bytearray, size: int) -> bool:
        """Extend a piece to `size` bytes, and return whether the data ended before that."""
        while not await self._channel.read_copy_data(piece, size):
            kind, body = await self._channel.read_message(messages.CLIENT_TYPES, POSTGRES_MESSAGE_BYTES_MAX)
            if kind == b"c":
                return True
            if kind == b"f":
                raise CopyAbandoned(messages.read_string(body))
            if kind == b"X":
                raise ConnectionResetError
            if kind not in b"HS":  # a driver sends these before it knows that its statement is a COPY
                raise messages.violation(f"unexpected message type {kind[0]:#04x} during COPY from stdin")
            await self._resources.end_step()
        return False


def _reader(target: WriteTarget, options: CopyOptions) -> CopyReader:
    names = [column.name for column in target.columns]
    if options.format == "binary":
        return BinaryReader(names, target.types)
    return TextReader(names, options, target.marked(options.force_not_null), target.marked(options.force_null))


def _decode(reader: CopyReader, target: WriteTarget, piece: bytes, is_last: bool) -> TableBatch | None:
    first_row = reader.next_row
    arrays, header = reader.read(piece, is_last)
    if header is not None and not target.has_names(header):
        shown = ", ".join(header)[:HEADER_CHARS_SHOWN]
        reason = f"the header has the columns {shown}, but COPY expects {', '.join(reader.names)}"
        raise PostgresError(SqlState.BAD_COPY_FORMAT, reason)
    return target.from_arrays(arrays, reader.sources, first_row) if arrays else None
