"""Encoders for the JSON formats of query results."""

from __future__ import annotations

from abc import ABC, abstractmethod

import msgspec

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.clients.cursors import blob_columns
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.schema import split_path
from iotdb_cluster.server.http.rest.bodies import RestVersion
from iotdb_cluster.server.http.rest.json_rows import encode_column, encode_rows

Outline = list[bytes | int]  # literal JSON, and the indexes of the sections between it
_LISTINGS = ("SHOW", "LIST", "COUNT")  # operations whose results have `column_names` instead of `expressions`


class JsonEncoder(ABC):
    """Encodes one result. A *section* is the contents of a JSON array that grows with each batch."""

    def __init__(self, header: ResultHeader) -> None:
        self.header = header
        self._positions, self._blobs = header.column_positions(), blob_columns(header)
        self._types = list(header.type_names or [kind.name for kind in header.types])
        self._has_items = False

    def encode(self, batch: RowBatch) -> list[bytes]:
        """Encode a batch and return the bytes to append to each section."""
        sections = self._items(batch)
        if self._has_items:
            return sections
        self._has_items = any(sections)
        return [items[1:] for items in sections]

    def _warnings_member(self) -> bytes:
        """Return the query's warnings as a further member of a JSON object, or nothing if it has none."""
        return b',"warnings":%b' % msgspec.json.encode(self.header.warnings) if self.header.warnings else b""

    @abstractmethod
    def _items(self, batch: RowBatch) -> list[bytes]:
        """Return the items of each section, each preceded by a comma."""

    @abstractmethod
    def outline(self, truncated: bool, /) -> Outline:
        """Return the response as literal JSON and section indexes. Call this after all batches are encoded."""


class JsonRowEncoder(JsonEncoder):
    """Encodes a table result row by row. It has one section, so it can be sent before the last row is known."""

    closing = b"]}"

    @property
    def opening(self) -> bytes:
        members = msgspec.json.encode({"column_names": list(self.header.columns), "data_types": self._types})
        return members[:-1] + self._warnings_member() + b',"values":['

    def _items(self, batch: RowBatch) -> list[bytes]:
        blobs = self._blobs and {index for index, source in enumerate(self._positions) if source in self._blobs}
        return [encode_rows([batch.columns[source] for source in self._positions], blobs)]

    def outline(self, _truncated: bool) -> Outline:
        return [self.opening, 0, self.closing]


class JsonColumnEncoder(JsonEncoder):
    """Encodes a tree result column by column. Section 0 has the timestamps, and each distinct column has another."""

    def __init__(self, header: ResultHeader, version: RestVersion = RestVersion.V2) -> None:
        super().__init__(header)
        self._version = version
        self._is_listing = header.operation.startswith(_LISTINGS)
        self._has_times = not self._is_listing and not (header.ignore_time and header.columns)

    def _items(self, batch: RowBatch) -> list[bytes]:
        times = encode_column(Column(DataType.INT64, batch.times)) if self._has_times else b""
        return [times, *(encode_column(cells, blob=index in self._blobs) for index, cells in enumerate(batch.columns))]

    def outline(self, _truncated: bool) -> Outline:
        names = msgspec.json.encode(list(self.header.columns) or None)
        expressions, column_names = (b"null", names) if self._is_listing else (names, b"null")
        if self._version is RestVersion.V1:
            head = b'{"expressions":%b,"columnNames":%b' % (expressions, column_names)
        else:
            types = msgspec.json.encode(None if self._is_listing else self._types or None)
            head = b'{"expressions":%b,"column_names":%b,"data_types":%b' % (expressions, column_names, types)
        times: Outline = [b',"timestamps":[', 0, b"]"] if self._has_times else [b',"timestamps":null']
        if not (self._has_items and self._positions):
            return [head, *times, b',"values":[]', b"}"]
        values: Outline = [item for index in self._positions for item in (b"],[", 1 + index)]
        return [head, *times, b',"values":[[', *values[1:], b"]]", b"}"]


class JsonChoicesEncoder(JsonEncoder):
    """Encodes the first column as a list of strings without nulls. A child path is shortened to its last level."""

    def _items(self, batch: RowBatch) -> list[bytes]:
        cells = b"[%b]" % encode_column(batch.columns[0], blob=0 in self._blobs)[1:]
        if self.header.types[0] is DataType.TEXT:
            choices = [text for text in msgspec.json.decode(cells, type=list[str | None]) if text is not None]
            if self.header.columns[0].replace(" ", "").lower() == "childpaths":
                choices = [split_path(path)[-1] for path in choices]
        else:
            choices = [number.strip('"') for number in cells[1:-1].decode().split(",") if number != "null"]
        return [b"," + msgspec.json.encode(choices)[1:-1] if choices else b""]

    def outline(self, _truncated: bool) -> Outline:
        return [b"[", 0, b"]"]
