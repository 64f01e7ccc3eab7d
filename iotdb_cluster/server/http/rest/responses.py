"""Result sets as JSON: column by column, with the names that each version gives the parts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from iotdb_cluster.common.columns import DataType, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB, WEB_RESPONSE_BYTES_MAX
from iotdb_cluster.rpc.cursors import blobs_of
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.schema import split_path
from iotdb_cluster.server.http.rest.bodies import Form
from iotdb_cluster.server.http.rest.cells import write_cells

_OF_TABLES = ("SHOW", "LIST", "COUNT")  # operations whose answers have names of columns in place of expressions


@dataclass(frozen=True, slots=True)
class Found:
    """The rows of a query; `per_ms`: how many units of their timestamps are one of the answer's.

    `more`: whether others were left out.
    """

    header: ResultHeader
    batches: list[RowBatch]
    per_ms: int = 1
    more: bool = False

    @property
    def nbytes(self) -> int:
        return sum(batch.nbytes for batch in self.batches)


def write_rows(form: Form, found: Found) -> bytes:
    """The rows as `query` answers them."""
    header, batches = found.header, found.batches
    is_table = header.operation.startswith(_OF_TABLES)
    names = msgspec.json.encode(list(header.columns)) if header.columns else b"null"
    kinds = header.type_names or [kind.name for kind in header.types]
    types = msgspec.json.encode(list(kinds)) if kinds else b"null"
    times = [b"null"]
    if not is_table and not (header.ignore_time and header.columns):
        times = _list_of([msgspec.json.encode((batch.times // found.per_ms).tolist())[1:-1]] for batch in batches)
    places, blobs = header.shown() if batches else [], blobs_of(header)
    written = {
        place: _list_of([write_cells(batch.columns[place], blob=place in blobs)] for batch in batches)
        for place in set(places)
    }
    fields = {
        "expressions": [b"null" if is_table else names],
        "column_names": [names if is_table else b"null"],
        "data_types": [b"null" if is_table else types],
        "timestamps": times,
        "values": _list_of(written[place] for place in places),
    }
    if form is Form.V1:
        del fields["data_types"]
    members = ([b'"%b":' % form.wire_name(name).encode(), *pieces] for name, pieces in fields.items())
    pieces = _list_of(members, b"{", b"}")
    if sum(map(len, pieces)) > WEB_RESPONSE_BYTES_MAX:  # a column that is shown many times is held only once
        text = f"the response exceeds {WEB_RESPONSE_BYTES_MAX // MIB} MiB: select fewer rows or columns"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)
    return b"".join(pieces)


def _list_of(items: Iterable[list[bytes]], opening: bytes = b"[", closing: bytes = b"]") -> list[bytes]:
    """Return the pieces of a JSON array, so that a large response is copied only once."""
    pieces = [piece for item in items for piece in (b",", *item)]
    return [opening, *pieces[1:], closing]


def write_choices(found: Found) -> bytes:
    """The first column as a list of texts, without null; of paths below another one only what is added to it."""
    header, blob = found.header, 0 in blobs_of(found.header)
    cells = b",".join(write_cells(batch.columns[0], blob=blob) for batch in found.batches)
    if not header.types or header.types[0] is not DataType.TEXT:
        numbers = msgspec.json.decode(b"[%b]" % cells, type=list[msgspec.Raw])
        return msgspec.json.encode([bytes(one).decode().strip('"') for one in numbers if bytes(one) != b"null"])
    texts = [text for text in msgspec.json.decode(b"[%b]" % cells, type=list[str | None]) if text is not None]
    if header.columns[0].replace(" ", "").lower() == "childpaths":
        texts = [split_path(path)[-1] for path in texts]
    return msgspec.json.encode(texts)
