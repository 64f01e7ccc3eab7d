"""The releases of clients that one server speaks to, and the numbers by which each knows a failure.

A client says at login which line it is of. Paths, statements, names of columns and status codes follow from that;
inside the server all failures have the codes of `errors.Status`.
"""

from __future__ import annotations

from enum import IntEnum

from iotdb_cluster.errors import CallerError, StaleSchema, Status


class Release(IntEnum):
    """Lines of releases whose clients mean different things by the same words; later ones are greater."""

    V0_12 = 12
    V0_13 = 13
    V1_0 = 100  # 1.x and 2.x with the tree model

    @classmethod
    def named(cls, version: str | None) -> Release:
        """By what a login names as `version`: none is 0.12, a line that is not known yet counts as the newest."""
        return _NAMED.get(version or "V_0_12", cls.V1_0)

    @classmethod
    def of_dialect(cls, dialect: str) -> Release:
        """By a value of the key `default_client_dialect`, such as "0.13"."""
        return _NAMED[f"V_{dialect.replace('.', '_')}"]

    @property
    def login_name(self) -> str:
        """The `version` that selects this release at login."""
        return next(name for name, release in _NAMED.items() if release is self)

    @property
    def exact_patterns(self) -> bool:
        """Whether a path is itself alone, `*` one node and `**` any number (`schema.Glob`)."""
        return self is not Release.V0_12

    @property
    def version(self) -> str:
        """The version of IoTDB as whose server clients of that line know this one."""
        return _VERSIONS[self]


BUILD_INFO = "5f31648"  # of the newest of these versions, which clients from 1.2 on show beside it
_VERSIONS = {Release.V0_12: "0.12.5", Release.V0_13: "0.13.0", Release.V1_0: "2.0.1-beta"}
_NAMED = {"V_0_12": Release.V0_12, "V_0_13": Release.V0_13, "V_1_0": Release.V1_0}

EXECUTE_STATEMENT_ERROR = 301  # of release 1.0 on
# Codes of 1.0 and later. 400 is none of them: there it means that the call succeeded.
_FROM_1_0 = {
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


# What comes from the state of the cluster: the same call may succeed later.
_PASSING = {
    Status.STORAGE_GROUP_NOT_READY,
    Status.STORAGE_GROUP_NOT_EXIST,
    Status.WRITE_PROCESS_REJECT,
    Status.PARTITION_NOT_READY,
    Status.NO_LEADER,
    Status.CONSISTENCY_FAILURE,
    Status.NO_CONNECTION,
}


def is_passing(error: CallerError) -> bool:
    """Whether to repeat the same call later may help, which clients of 1.3 and later are told."""
    return error.code in _PASSING or isinstance(error, StaleSchema)


_WORDS_FROM_1_0 = (("set to storage group", "created as database"), ("storage group", "database"))


def text_of(message: str, release: Release) -> str:
    """A message in the words of that release."""
    if release >= Release.V1_0:
        for before, after in _WORDS_FROM_1_0:
            message = message.replace(before, after)
    return message


def code_of(error: CallerError, release: Release) -> int:
    """The number by which clients of that release know the failure."""
    if release is Release.V0_12:
        return int(error.code)
    if release is Release.V0_13:  # clients of 1.0.x say so too, and to them 400 means that the call succeeded
        return int(Status.QUERY_PROCESS_ERROR if error.code is Status.EXECUTE_STATEMENT_ERROR else error.code)
    return error.later or _FROM_1_0.get(error.code, EXECUTE_STATEMENT_ERROR)
