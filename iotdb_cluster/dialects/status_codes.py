"""Maps the server's status codes and messages to those that a client expects."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from iotdb_cluster.common.errors import CallerError, Status


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusCodes:
    """How errors are reported to one client version. The defaults pass `errors.Status` through unchanged."""

    mapped: Mapping[Status, int] = field(default_factory=dict)
    fallback: int | None = None  # for codes that are not mapped; if set, `CallerError.detailed_code` takes precedence
    redirect: int = Status.NEED_REDIRECTION  # a success that recommends another node
    reports_retry: bool = False  # a failure has `needRetry` set if it is transient
    terms: tuple[tuple[str, str], ...] = ()  # replacements in messages, applied in order

    def code(self, error: CallerError) -> int:
        """Return the status code that the client expects for an error."""
        if self.fallback is None:
            return int(self.mapped.get(error.code, error.code))
        return error.detailed_code or self.mapped.get(error.code, self.fallback)

    def message(self, error: CallerError) -> str:
        """Return an error's message in the client's terminology."""
        message = error.message
        for term, replacement in self.terms:
            message = message.replace(term, replacement)
        return message


# Apache IoTDB 1.0 renumbered most codes. 400 must not appear: it became the code of a redirect.
RENUMBERED_CODES = {
    Status.SUCCESS: 200,
    Status.INCOMPATIBLE_VERSION: 201,
    Status.UNSUPPORTED_SQL_DIALECT: 205,
    Status.ALIAS_ALREADY_EXIST: 505,
    Status.PATH_ALREADY_EXIST: 503,
    Status.METADATA_ERROR: 507,
    Status.TIMESERIES_NOT_EXIST: 508,
    Status.OUT_OF_TTL: 607,
    Status.STORAGE_ENGINE_ERROR: 507,
    Status.PATH_ILLEGAL: 509,
    Status.STORAGE_GROUP_NOT_READY: 301,
    Status.ILLEGAL_PARAMETER: 303,
    Status.ALIGNED_TIMESERIES_ERROR: 609,
    Status.STORAGE_GROUP_NOT_EXIST: 508,
    Status.UNDEFINED_TEMPLATE: 507,
    Status.TEMPLATE_IN_USE: 515,
    Status.CONTINUOUS_QUERY_ERROR: 305,
    Status.SQL_PARSE_ERROR: 700,
    Status.GENERATE_TIME_ZONE_ERROR: 702,
    Status.SET_TIME_ZONE_ERROR: 703,
    Status.QUERY_NOT_ALLOWED: 704,
    Status.QUERY_PROCESS_ERROR: 701,
    Status.WRITE_PROCESS_ERROR: 605,
    Status.WRITE_PROCESS_REJECT: 606,
    Status.QUERY_ID_NOT_EXIST: 714,
    Status.INTERNAL_SERVER_ERROR: 305,
    Status.CLOSE_OPERATION_ERROR: 710,
    Status.READ_ONLY_SYSTEM: 600,
    Status.MULTIPLE_ERROR: 302,
    Status.WRONG_LOGIN_PASSWORD: 801,
    Status.NOT_LOGIN: 802,
    Status.NO_PERMISSION: 803,
    Status.TIME_OUT: 720,
    Status.UNSUPPORTED_OPERATION: 300,
}
