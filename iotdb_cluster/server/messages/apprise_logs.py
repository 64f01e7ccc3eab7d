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

from iotdb_cluster.runtime.messengers import FailureKind
from iotdb_cluster.server.messages.failures import Failure, exception_failure, status_failure

_HTTP_STATUS = re.compile(r"\berror=([1-5]\d\d)")  # the codes of ntfy have two more digits
# Slack reports these in a response with the status 200.
_REASONS = {
    "not_in_channel": "its bot is not a member of the channel: invite the bot there",
    "channel_not_found": "it does not know the channel: check its name in the URL",
    "is_archived": "the channel is archived: write another in the URL",
    "missing_scope": "its token may not post: add the scope chat:write",
    "invalid_auth": "the login was refused: check the token in the URL",
    "token_revoked": "its token was revoked: write a new one in the URL",
    "account_inactive": "the account of its token is inactive: write another token in the URL",
}
# Backups use these too, so only the records of a send are dropped.
_HTTP_LOGGERS = ("connection", "connectionpool", "poolmanager", "response", "util.retry")


@dataclass(slots=True)
class Observation:
    """The first `failure` that Apprise has logged, with its HTTP `status`. Later ones often follow from it."""

    failure: Failure | None = None
    status: int | None = None
    has_warned: bool = False


_observed: ContextVar[Observation | None] = ContextVar("observation", default=None)


class _FailureHandler(logging.Handler):
    """A handler that derives a failure from a record, and writes nothing."""

    def emit(self, record: logging.LogRecord) -> None:
        if (observed := _observed.get()) is None:
            return
        is_warning = record.levelno >= logging.WARNING
        observed.has_warned |= is_warning
        for code, reason in _REASONS.items() if observed.status == 200 else ():
            if f'"{code}"' in record.getMessage():  # the record after a failure has the response
                observed.failure = Failure(reason, FailureKind.LASTING)
        # Apprise logs while it handles an exception, whose type is more reliable than the record's wording.
        if observed.failure is None and (error := sys.exception()) is not None:
            observed.failure = exception_failure(error)
        if observed.failure is None and is_warning and (status := _HTTP_STATUS.search(record.getMessage())):
            observed.status = int(status[1])
            observed.failure = status_failure(observed.status)


def _is_outside_a_send(_: logging.LogRecord) -> bool:
    return _observed.get() is None


_HANDLER = _FailureHandler()


@contextmanager
def observed_logs() -> Iterator[Observation]:
    """Divert the records that the libraries log on this thread, and yield what they describe."""
    logger = logging.getLogger("apprise")
    logger.propagate = False
    logger.addHandler(_HANDLER)  # like addFilter, it has no effect the second time
    if logger.level != logging.DEBUG:  # the level of the records with a response
        logger.setLevel(logging.DEBUG)
    for name in _HTTP_LOGGERS:
        logging.getLogger(f"urllib3.{name}").addFilter(_is_outside_a_send)

    observed = Observation()
    token = _observed.set(observed)
    try:
        yield observed
    finally:
        _observed.reset(token)
