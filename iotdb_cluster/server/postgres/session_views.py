"""The rows of the system views that describe sessions. The session passes them to each query that names such a view."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from iotdb_cluster.common.postgres.queries import BackendActivity, ViewRow
from iotdb_cluster.server.postgres.portals import SessionObjects

ROW_BYTES = 1_500  # estimated size of a row, with a typical statement


def _activity_rows(backends: Sequence[BackendActivity]) -> Iterator[ViewRow]:
    """Yield the rows of pg_stat_activity."""
    for backend in backends:
        host, _, port = backend.address.rpartition(":")
        is_idle = backend.state != "active"
        yield {
            "datname": backend.database,
            "pid": backend.pid,
            "usename": backend.user,
            "application_name": backend.application,
            "client_addr": host.strip("[]"),
            "client_port": int(port),
            "backend_start": _micros(backend.login_ms),
            "xact_start": _micros(backend.transaction_start_ms),
            "query_start": _micros(backend.query_start_ms),
            "state_change": _micros(backend.state_change_ms),
            "wait_event_type": "Client" if is_idle else None,
            "wait_event": "ClientRead" if is_idle else None,
            "state": backend.state,
            "query": backend.query,
            "backend_type": "client backend",
        }


def _tls_rows(backends: Sequence[BackendActivity]) -> Iterator[ViewRow]:
    """Yield the rows of pg_stat_ssl."""
    for backend in backends:
        cipher, version, bits = backend.cipher or (None, None, None)
        yield {"pid": backend.pid, "ssl": cipher is not None, "version": version, "cipher": cipher, "bits": bits}


def _gssapi_rows(backends: Sequence[BackendActivity]) -> Iterator[ViewRow]:
    return ({"pid": backend.pid, "gss_authenticated": False, "encrypted": False} for backend in backends)


BACKEND_VIEWS = {"pg_stat_activity": _activity_rows, "pg_stat_gssapi": _gssapi_rows, "pg_stat_ssl": _tls_rows}


def statement_rows(objects: SessionObjects) -> Iterator[ViewRow]:
    """Yield the rows of pg_prepared_statements."""
    for name, statement in objects.named_statements():
        yield {
            "name": name,
            "statement": statement.text,
            "prepare_time": _micros(statement.created_ms),
            "parameter_types": str([kind.sql_name for kind in statement.parameters]),
            "from_sql": statement.is_from_sql,
        }


def cursor_rows(objects: SessionObjects) -> Iterator[ViewRow]:
    """Yield the rows of pg_cursors."""
    for name, portal in objects.named_portals():
        yield {
            "name": name,
            "statement": portal.statement.text,
            "is_holdable": portal.is_held,
            "is_binary": portal.is_binary_cursor,
            "is_scrollable": False,
            "creation_time": _micros(portal.created_ms),
        }


def _micros(time_ms: int | None) -> int | None:
    return None if time_ms is None else 1000 * time_ms
