"""Keeps the log records of Apprise and its HTTP client, which have secrets, out of the node's logs.

Apprise reports only whether a send succeeded. The reason is in its records, so it is derived from them here.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from iotdb_cluster.server.messages.failures import exception_reason, status_reason

_HTTP_STATUS = re.compile(r"\berror=([1-5]\d\d)\b")
# Backups use these too, so only the records of a send are dropped.
_HTTP_LOGGERS = ("connection", "connectionpool", "poolmanager", "response", "util.retry")


@dataclass(slots=True)
class ObservedFailure:
    """The reason, without secrets, for the first failure that Apprise logged. Later ones often follow from it."""

    reason: str | None = None


_observed: ContextVar[ObservedFailure | None] = ContextVar("observed_failure", default=None)


class _FailureHandler(logging.Handler):
    """A handler that derives a reason from a record, and writes nothing."""

    def emit(self, record: logging.LogRecord) -> None:
        failure = _observed.get()
        if failure is None or failure.reason is not None:
            return
        # Apprise logs while it handles an exception, whose type is more reliable than the record's wording.
        if (error := sys.exception()) is not None:
            failure.reason = exception_reason(error)
        if failure.reason is None and record.levelno >= logging.WARNING:
            status = _HTTP_STATUS.search(record.getMessage())
            failure.reason = status_reason(int(status[1])) if status else None


def _is_outside_a_send(_: logging.LogRecord) -> bool:
    return _observed.get() is None


_HANDLER = _FailureHandler()


@contextmanager
def observed_logs() -> Iterator[ObservedFailure]:
    """Divert the records that the libraries log on this thread, and yield the failure that they describe."""
    logger = logging.getLogger("apprise")
    logger.propagate = False
    logger.addHandler(_HANDLER)  # like addFilter, it has no effect the second time
    if logger.level != logging.DEBUG:  # the level of a mail server's refusal
        logger.setLevel(logging.DEBUG)
    for name in _HTTP_LOGGERS:
        logging.getLogger(f"urllib3.{name}").addFilter(_is_outside_a_send)

    failure = ObservedFailure()
    token = _observed.set(failure)
    try:
        yield failure
    finally:
        _observed.reset(token)
