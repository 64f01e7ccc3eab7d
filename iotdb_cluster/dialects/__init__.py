"""What differs between client versions: one frozen `Dialect` record per version.

A session gets its record at login. Code outside this package reads named fields and never compares versions. To add a
difference, add a field to `record` or `queries` and give it a value for each version.

`write_outcomes` classifies the errors of writes, and the status codes that each version receives for them.
"""

from iotdb_cluster.dialects.record import Dialect
from iotdb_cluster.dialects.versions import (
    CURRENT_DIALECT,
    DEFAULT_DIALECT,
    DIALECTS,
    DIALECTS_BY_NAME,
    V0_12,
    V0_13,
    V1_0,
    dialect_of_login,
    dialect_of_release,
    with_exact_patterns,
    with_numbered_privileges,
    with_older_login,
)

__all__ = [
    "CURRENT_DIALECT",
    "DEFAULT_DIALECT",
    "DIALECTS",
    "DIALECTS_BY_NAME",
    "V0_12",
    "V0_13",
    "V1_0",
    "Dialect",
    "dialect_of_login",
    "dialect_of_release",
    "with_exact_patterns",
    "with_numbered_privileges",
    "with_older_login",
]
