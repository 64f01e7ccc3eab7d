"""Query errors with the status codes and message prefixes that clients expect."""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError, Status


def query_error(message: str) -> CallerError:
    """Return a planning or execution error (411)."""
    return CallerError(Status.QUERY_PROCESS_ERROR, f"Error occurred in query process: {message}")


def metadata_error(message: str) -> CallerError:
    """Return an error for a statement that is semantically invalid (303)."""
    return CallerError(Status.METADATA_ERROR, f"Check metadata error: {message}")
