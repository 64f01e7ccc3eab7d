"""A continuous query skips a window only after an error that waiting cannot fix."""

from __future__ import annotations

import time
from contextlib import closing

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.read.remote_cursors import QueryInterrupted
from iotdb_cluster.rpc.codec.idl import client
from tests.support.write_interfaces import Target, connect, rows_of, until

ROWS = 200_000


def test_continuous_query_treats_only_rejections_as_permanent_errors() -> None:
    assert is_permanent(CallerError(Status.OUT_OF_TTL, "expired"))
    for error in (
        QueryInterrupted("node lost"),
        CreationDenied("denied"),
        CallerError(Status.INTERNAL_SERVER_ERROR, "bug"),
    ):
        assert not is_permanent(error)


@pytest.mark.slow
def test_continuous_query_over_the_memory_limit_retries_until_the_limit_is_raised(target: Target) -> None:
    values, times = np.random.default_rng(1).random(ROWS), np.arange(ROWS)
    values[-2:] = 7.5
    columns = values.astype(">f8").tobytes(), times.astype(">i8").tobytes()
    with closing(connect(target.port)) as session:
        session.raise_for_status(
            session.call(
                "insertTablet", client().TSInsertTabletReq(session.session, "root.w.d", ["v"], *columns, [4], ROWS)
            )
        )
    file = target.cluster.member(1).conf / "iotdb-engine.properties"
    file.write_text("query_memory_mb=1\n")
    target.run("LOAD CONFIGURATION")
    boundary = int(time.time() * 1000) + 3_000
    select = "SELECT mode(v) INTO root.w.m(v) FROM root.w.d"
    target.run(f"CREATE CQ big RESAMPLE EVERY 1000d BOUNDARY {boundary} RANGE 30000d BEGIN {select} END")
    assert until(lambda: "or raise query_memory_mb; it is retried until it succeeds" in target.cluster.log(1))
    file.unlink()
    target.run("LOAD CONFIGURATION")
    assert until(lambda: rows_of(target.admin, "SELECT v FROM root.w.m"))[0][1] == 7.5
