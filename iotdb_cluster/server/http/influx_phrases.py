"""Words the errors of `/write` for influxdb-java, which ignores the HTTP status.

That client repeats a batch, and holds back all later ones, unless the error contains one of InfluxDB's phrases.
"""

from __future__ import annotations

import re

from iotdb_cluster.common.errors import Status

_UNPARSABLE = "unable to parse"
_EXPIRED = "points beyond retention policy"
_UNKNOWN_DATABASE = "database not found"
_UNAUTHENTICATED = "authorization failed"
_UNAUTHORIZED = "user is not authorized to write to database"
_FINAL_PHRASE = re.compile(
    f"{_UNPARSABLE}|{_EXPIRED}|{_UNKNOWN_DATABASE}|{_UNAUTHENTICATED}|{_UNAUTHORIZED}|field type conflict"
    "|hinted handoff queue not empty|user is required to write to database|username required"
)


def with_retry_phrase(message: str, http_status: int, code: Status) -> str:
    """Return a message that has one of the phrases exactly if the status says that the error is final."""
    if http_status >= 500:  # a phrase can be part of a name that the message quotes
        return _FINAL_PHRASE.sub(lambda phrase: phrase[0].replace(" ", "_"), message)
    return message if _FINAL_PHRASE.search(message) else f"{message} ({_phrase(http_status, code)})"


def _phrase(http_status: int, code: Status) -> str:
    if code is Status.OUT_OF_TTL:
        return _EXPIRED
    if code is Status.NO_PERMISSION:
        return _UNAUTHORIZED
    if http_status in (401, 403):
        return _UNAUTHENTICATED
    return _UNKNOWN_DATABASE if http_status == 404 else f"{_UNPARSABLE} or store: do not send it again"
