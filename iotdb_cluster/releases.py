"""The former names of `dialects`, for modules that do not use its fields yet."""

from __future__ import annotations

from iotdb_cluster.dialects import DIALECTS, V1_0, Dialect
from iotdb_cluster.errors import CallerError

Release = Dialect
Release.V0_12, Release.V0_13, Release.V1_0 = DIALECTS
BUILD_INFO = V1_0.build_info


def code_of(error: CallerError, release: Dialect) -> int:
    return release.status.code(error)
