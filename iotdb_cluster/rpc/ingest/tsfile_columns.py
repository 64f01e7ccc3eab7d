"""Runs `tsfile_columns.wat`, a WebAssembly module that decodes the columns of packed tablets.

Each process compiles it before its first packed tablet: with wasmtime's import that takes 50 ms, and 18 MB of memory.
An instance works on one tablet at a time and is kept for the next one, so there are as many as threads that decode.
"""

from __future__ import annotations

import atexit
import struct
from functools import cache
from importlib import resources
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import COLUMN_DECODER_BYTES_MAX

_ARGUMENTS = struct.Struct("<5i")  # rows, columns, start and end of the input, start of the output
_RESULTS = struct.Struct("<4i")  # after the arguments: failure reason, column, end of first column, end of output
_ROW_ARGUMENTS = struct.Struct("<3i")  # start of the packed rows, size of one, start of four free bytes per column
_ROW_RESULTS = struct.Struct("<2i")  # after those: end of the rows' strings, start of the bitmaps
_ROW_ARGUMENTS_OFFSET = _ARGUMENTS.size + _RESULTS.size
_COLUMNS_OFFSET = 64
_PADDING = 32  # numbers are read and written eight bytes at a time
_PAGE_BYTES = 1 << 16
_REASONS = (
    "it extends beyond the end of the values",  # an address outside the memory
    "it extends beyond the end of the values",
    "a TS_2DIFF block declares too many values",
    "an RLE run declares too many values",
    "a variable-length integer is not terminated",
    "a GORILLA window is wider than its data type",
)


class DecodedTablet(NamedTuple):
    """A decoded tablet. Packed rows have separate strings and null bitmaps, whereas columns have all in `cells`."""

    cells: bytes
    strings: bytes = b""
    bitmaps: bytes = b""


def _unavailable_error(error: Exception) -> CallerError:
    """Return the error for a platform that wasmtime does not support, or a process with too little address space."""
    text = f"this server cannot read compressed tablets; disable compression in the client: {error}"
    return CallerError(Status.UNSUPPORTED_OPERATION, text)


@cache
def _compile() -> tuple[Any, Any, Any]:
    """Compile the decoder and return (the wasmtime package, engine, module). Raises CallerError if unavailable."""
    try:
        import wasmtime
    except (ImportError, OSError, RuntimeError) as error:
        raise _unavailable_error(error) from None
    config = wasmtime.Config()
    config.parallel_compilation = False  # it would leave a thread for each processor
    engine = wasmtime.Engine(config)
    text = resources.files("iotdb_cluster.rpc.ingest").joinpath("tsfile_columns.wat").read_text()
    return wasmtime, engine, wasmtime.Module(engine, text)


def is_compiled() -> bool:
    return _compile.cache_info().currsize > 0


class ColumnDecoder:
    """An instance of the WebAssembly decoder. One thread at a time may use it."""

    def __init__(self) -> None:
        wasmtime, engine, module = _compile()
        self._store, self._error = wasmtime.Store(engine), wasmtime.WasmtimeError
        try:
            exports = wasmtime.Instance(self._store, module, []).exports(self._store)
        except self._error as error:
            raise _unavailable_error(error) from None
        self._memory, self._decode = exports["memory"], exports["decode"]
        signature = self._decode.type(self._store)
        self._decode.type = lambda _: signature  # each call asks for it, which costs more than a small tablet
        self._trap = wasmtime.Trap
        self._refresh_view()

    def _refresh_view(self) -> None:
        """Refresh the view on the instance's memory, which growing invalidates."""
        self._bytes = np.frombuffer(self._memory.get_buffer_ptr(self._store), np.uint8).data
        self.size = len(self._bytes)

    def _reserve(self, size: int) -> None:
        if size > self.size:
            try:
                self._memory.grow(self._store, -((self.size - size) // _PAGE_BYTES))
            except self._error as error:
                raise _unavailable_error(error) from None
            self._refresh_view()

    def decode(
        self, rows: int, columns: bytes, times: bytes, values: bytes, size: int, blank_row: bytes
    ) -> DecodedTablet:
        start = _COLUMNS_OFFSET + len(columns)
        values_start = start + len(times)
        end = values_start + len(values)
        free = end + size + 2 * _PADDING
        rows_start = free + 2 * len(columns) if blank_row else 0
        rows_end = rows_start + rows * len(blank_row)
        self._reserve(rows_end + len(values) + _PADDING if blank_row else free)
        memory = self._bytes
        memory[rows_start:rows_end] = blank_row * rows
        _ROW_ARGUMENTS.pack_into(memory, _ROW_ARGUMENTS_OFFSET, rows_start, len(blank_row), free)
        memory[_COLUMNS_OFFSET:start] = columns
        memory[start:values_start] = times
        memory[values_start:end] = values
        _ARGUMENTS.pack_into(memory, 0, rows, len(columns) // 2, start, end, end + _PADDING)
        try:
            self._decode(self._store)
        except self._trap:
            reason, column, *_ = _RESULTS.unpack_from(memory, _ARGUMENTS.size)
            location = f"column {column}" if column else "the times"
            raise corrupt_tablet(f"{location}: {_REASONS[reason]}") from None
        _, _, first_end, stop = _RESULTS.unpack_from(memory, _ARGUMENTS.size)
        if first_end != values_start:
            raise corrupt_tablet(f"the times take {first_end - start} bytes of {len(times)}")
        if not blank_row:
            return DecodedTablet(bytes(memory[end + _PADDING : stop]))
        strings_end, bitmaps = _ROW_RESULTS.unpack_from(memory, _ROW_ARGUMENTS_OFFSET + _ROW_ARGUMENTS.size)
        return DecodedTablet(
            bytes(memory[rows_start:rows_end]), bytes(memory[rows_end:strings_end]), bytes(memory[bitmaps:stop])
        )


idle_decoders: list[ColumnDecoder] = []  # kept for the next tablets


@atexit.register
def _release() -> None:
    """Free the decoders before interpreter shutdown, because their finalizers need the wasmtime package."""
    idle_decoders.clear()
    _compile.cache_clear()


def corrupt_tablet(message: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, f"the encoded values of a tablet are corrupt: {message}")


def decode_columns(
    rows: int, columns: bytes, times: bytes, values: bytes, size: int, blank_row: bytes = b""
) -> DecodedTablet:
    """Decode a tablet's columns and return their cells, followed by the trailing bitmaps. Raises CallerError.

    `columns` has two bytes for the times and for each value column: the cell width (0 for strings) and the encoding.
    `size` is an upper bound on the output. Numbers are little-endian. A string column has `rows + 1` i64 offsets into
    the result, followed by its bytes. This may run on any thread, and releases the GIL.

    Unless `blank_row` is empty, the result is packed rows instead, with the type bytes of that row.
    """
    try:
        instance = idle_decoders.pop()
    except IndexError:
        instance = ColumnDecoder()
    try:
        return instance.decode(rows, columns, times, values, size, blank_row)
    finally:
        if instance.size <= COLUMN_DECODER_BYTES_MAX:  # drop an instance that a large tablet has grown
            idle_decoders.append(instance)
