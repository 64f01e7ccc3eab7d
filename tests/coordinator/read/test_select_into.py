"""SELECT INTO checks its privileges before it writes, and says if a later failure has left rows."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.query.requests import Request, Write
from tests.support.simulated_backups import SETTINGS
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, **SETTINGS) as cluster:
        sql = SqlSession(cluster, tables=False)
        sql("CREATE DATABASE root.copy")
        for device in "ab":
            sql(f"INSERT INTO root.plant.{device}(time, v) VALUES (1, 1.5), (2, 2.5)")
        yield cluster


@pytest.mark.parametrize("clause", ["", "ALIGN BY DEVICE"])
def test_one_forbidden_target_keeps_all_from_being_written(trial: Trial, clause: str) -> None:
    root, anna = (SqlSession(trial, user=user, tables=False) for user in ("root", "anna"))
    root("CREATE USER anna 'secret'")
    root("GRANT READ ON root.** TO USER anna")
    root("GRANT WRITE ON root.copy.a.** TO USER anna")
    statement = f"SELECT v INTO root.copy.::(::) FROM root.plant.* {clause}"
    with pytest.raises(CallerError, match=r"root\.copy\.b\.v") as refusal:
        anna(statement)
    assert (refusal.value.code, root("SHOW TIMESERIES root.copy.**")) == (Status.NO_PERMISSION, [])
    root("GRANT WRITE ON root.copy.b.** TO USER anna")
    assert [row[-1] for row in anna(statement)] == [2, 2]


@pytest.mark.parametrize(("device", "counts"), [("root.copy.a", []), ("root.copy.b", [(2,)])])
def test_a_failure_says_whether_rows_were_written(trial: Trial, device: str, counts: list[tuple[int]]) -> None:
    sql, execute = SqlSession(trial, tables=False), StatementReads.execute

    async def failing(reads: StatementReads, request: Request) -> object:
        if isinstance(request, Write) and request.tablet.device == device:
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "no leader")
        return await execute(reads, request)

    with patch.object(StatementReads, "execute", failing), pytest.raises(CallerError, match="no leader") as failure:
        sql("SELECT v INTO root.copy.::(::) FROM root.plant.*")
    assert sql("SELECT count(v) FROM root.copy.*") == counts
    assert ("already written some rows" in failure.value.message) == bool(counts)
