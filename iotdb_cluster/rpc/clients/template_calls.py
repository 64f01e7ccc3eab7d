"""The device template calls of 0.13+ clients, executed as the equivalent SQL statements."""

from __future__ import annotations

import struct
from typing import Any

from iotdb_cluster.common.columns import TextColumn
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import FETCH_ROWS_MAX
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.common.value_types import ClientType, Compressor, Encoding
from iotdb_cluster.rpc.clients.calls import CallContext, login_of, require_equal_lengths, success_status
from iotdb_cluster.rpc.clients.replies import status
from iotdb_cluster.rpc.clients.typed_queries import require_path
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.handler import Completion, ResultSet, Session, TemplateRequest

_QUERY_STATEMENTS = {  # by query type of querySchemaTemplate; Apache IoTDB 1.0 also refuses the other types
    3: "SHOW NODES IN DEVICE TEMPLATE {name}",
    4: "SHOW DEVICE TEMPLATES",
    5: "SHOW PATHS SET DEVICE TEMPLATE {name}",
    6: "SHOW PATHS USING DEVICE TEMPLATE {name}",
}


class _Reader:
    """Reads a serialized template, which consists of single bytes and of strings with an i32 length prefix."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def text(self) -> str:
        (length,) = struct.unpack_from(">I", self._data, self._offset)
        start, self._offset = self._offset + 4, self._offset + 4 + length
        if self._offset > len(self._data):
            raise IndexError
        return self._data[start : self._offset].decode()

    def byte(self) -> int:
        self._offset += 1
        return self._data[self._offset - 1]

    def ended(self) -> bool:
        return self._offset == len(self._data)


def create_statement(data: bytes) -> str:
    """Translate a serialized template into a CREATE DEVICE TEMPLATE statement."""
    reader, columns = _Reader(data), []
    try:
        name, aligned = reader.text(), reader.byte()
        while not reader.ended():
            if reader.text():
                raise CallerError(Status.UNSUPPORTED_OPERATION, "multi-level templates are not supported")
            reader.byte()  # whether the level is aligned, which repeats the template's flag
            column, kind = backquoted(reader.text()), ClientType(reader.byte()).name
            encoding, compressor = Encoding(reader.byte()).name, Compressor(reader.byte()).name
            columns.append(f"{column} {kind} ENCODING={encoding} COMPRESSOR={compressor}")
    except (struct.error, IndexError, ValueError) as error:
        raise CallerError(Status.ILLEGAL_PARAMETER, f"the template cannot be read: {error}") from None
    head = f"CREATE DEVICE TEMPLATE {backquoted(name)}{' ALIGNED' if aligned else ''}"
    return f"{head} ({', '.join(columns)})" if columns else head


async def _run(caller: CallContext, session: Session, text: str) -> ResultSet | Completion | None:
    timeout_ms, query_id = caller.handler.query_timeout_ms(), caller.next_query_id()
    return await caller.handler.execute(
        session, text, "any", fetch_rows=FETCH_ROWS_MAX, timeout_ms=timeout_ms, query_id=query_id
    )


async def create(caller: CallContext, req: Any) -> Any:
    if not hasattr(req, "serializedTemplate"):
        return await _create_legacy(caller, req)
    await _run(caller, login_of(caller, req.sessionId).session, create_statement(req.serializedTemplate))
    return success_status()


async def set_on(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    if not session.dialect.named_templates:
        return await _set_legacy(caller, req)
    text = f"SET DEVICE TEMPLATE {backquoted(req.templateName)} TO {require_path(req.prefixPath)}"
    await _run(caller, session, text)
    return success_status()


async def unset(caller: CallContext, req: Any) -> Any:
    text = f"UNSET DEVICE TEMPLATE {backquoted(req.templateName)} FROM {require_path(req.prefixPath)}"
    await _run(caller, login_of(caller, req.sessionId).session, text)
    return success_status()


async def drop(caller: CallContext, req: Any) -> Any:
    text = f"DROP DEVICE TEMPLATE {backquoted(req.templateName)}"
    await _run(caller, login_of(caller, req.sessionId).session, text)
    return success_status()


async def activate(caller: CallContext, req: Any) -> Any:
    """Create the series of each device's template (createTimeseriesUsingSchemaTemplate)."""
    session = login_of(caller, req.sessionId).session
    for path in req.devicePathList:
        await _run(caller, session, f"CREATE TIMESERIES USING DEVICE TEMPLATE ON {require_path(path)}")
    return success_status()


async def query(caller: CallContext, req: Any) -> Any:
    text = _QUERY_STATEMENTS.get(req.queryType)
    if text is None:
        raise CallerError(Status.UNSUPPORTED_OPERATION, f"query {req.queryType} of a template is not supported")
    result = await _run(caller, login_of(caller, req.sessionId).session, text.format(name=backquoted(req.name)))
    names: list[str] = []
    if isinstance(result, Completion) or result is None:
        raise CallerError(Status.QUERY_PROCESS_ERROR, "the templates could not be listed")
    try:
        while rows := await result.fetch(FETCH_ROWS_MAX):
            values = rows.columns[0].values
            names += [name.decode() for name in values.tolist()] if isinstance(values, TextColumn) else []
    finally:
        await result.close()
    return client().TSQueryTemplateResp(status(Status.SUCCESS), req.queryType, measurements=names)


async def _create_legacy(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    lists = (req.schemaNames, req.measurements, req.dataTypes, req.encodings, req.compressors)
    if any(values is None for values in lists):
        raise CallerError(Status.UNSUPPORTED_OPERATION, "createSchemaTemplate in the 0.13 format is not supported")
    require_equal_lengths("createSchemaTemplate", *lists)
    await caller.handler.create_template(session, TemplateRequest(req.name, *lists))
    return success_status()


async def _set_legacy(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    await caller.handler.set_template(session, req.templateName, req.prefixPath)
    return success_status()
