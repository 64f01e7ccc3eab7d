"""Points that InfluxDB keeps apart never overwrite each other, on any node and after a restart."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.storage.read.device_scan import scan_devices
from tests.support.line_protocol import DAY_NS, rejected_lines, send
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

SCAN = "iotdb_cluster.tables.line_protocol.stored_rows.scan_devices"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1) as trial:
        yield trial


@pytest.fixture
def trial(cluster: Trial) -> Iterator[Trial]:
    yield cluster
    SqlSession(cluster)("DROP DATABASE plant")


@pytest.mark.parametrize("first_ns", [1_000_000, 1_000_007])
@pytest.mark.parametrize(
    ("second", "is_rejected", "values"),
    [
        ("m,t=x a=2 1000001", True, [1]),
        ("m,t=x a=1,b=1 1000001", True, [1]),
        ("M,t=x a=2 {}", False, [1]),
        ("m,T=x a=2 {}", False, [1, 2]),
        ("m,t=x A=2 {}", False, [1]),
        ("m,t=x a=2 {}", False, [2]),
        ("m,t=X a=2 1000001", False, [1, 2]),
        ("m,t=x b=2 1000001", False, [1]),
        ("m,t=x a=2 2000001", False, [1, 2]),
    ],
)
def test_timestamp_collision_is_detected_across_nodes(
    trial: Trial, first_ns: int, second: str, is_rejected: bool, values: list[int]
) -> None:
    assert send(trial, 1, f"m,t=x a=1 {first_ns}") == []
    assert send(trial, 2, second.format(first_ns)) == [1] * is_rejected
    assert SqlSession(trial)("SELECT a FROM m ORDER BY a") == [(value,) for value in values]


def test_only_the_colliding_lines_of_a_request_are_rejected(trial: Trial) -> None:
    def line(number: int, value: int, remainder: int) -> str:
        return f"m,t=d{number % 3} a={value} {number % 4 * DAY_NS + number * 10**6 + remainder}"

    assert send(trial, 1, "\n".join(line(number, 1, 5) for number in range(1, 41))) == []
    second = "\n".join(line(number, 2, 5 if number % 2 else number % 4 * 3) for number in range(1, 61))
    with patch(SCAN, lambda read: scan_devices(replace(read, slice_cells=10))):
        assert send(trial, 2, second) == list(range(2, 41, 2))
    assert SqlSession(trial)("SELECT a, count(*) FROM m GROUP BY a ORDER BY a") == [(1, 20), (2, 40)]


@pytest.mark.parametrize("requests", [["m a=1 1\nm b=1 2"], ["m a=1 1", "m b=1 2"]])
def test_different_fields_in_same_millisecond_merge_into_one_row(trial: Trial, requests: list[str]) -> None:
    assert [send(trial, 1, body) for body in requests] == [[]] * len(requests)
    assert [send(trial, 2, body) for body in ("m a=2 2", "m b=2 1", "m c=3 3")] == [[1], [1], []]
    assert SqlSession(trial)("SELECT a, b, c FROM m") == [(1, 1, 3)]


def test_a_rejected_or_deleted_point_does_not_block_others(trial: Trial) -> None:
    assert [send(trial, *request) for request in ((1, "m a=1 1"), (2, "m a=2 2"), (2, "m a=3 1"))] == [[], [1], []]
    SqlSession(trial)("DELETE FROM m")
    assert send(trial, 2, "m a=4 4") == []
    assert SqlSession(trial)("SELECT * FROM m") == [(0, 4)]


@pytest.mark.parametrize(("node", "second"), [(1, "m a=2 2"), (2, "m a=2 2")])
def test_exactly_one_of_two_concurrent_colliding_writes_succeeds(trial: Trial, node: int, second: str) -> None:
    async def both() -> list[list[int]]:
        first = rejected_lines(SqlSession(trial, 1), "m a=1 1")
        return list(await asyncio.gather(first, rejected_lines(SqlSession(trial, node), second)))

    results = trial.run(both())
    assert sorted(results) == [[], [1]]
    assert SqlSession(trial)("SELECT a FROM m") == [(results.index([]) + 1,)]


def insert(trial: Trial, time_ns: int, value: int, field: str = "a") -> bool:
    """Write a value with SQL, and return whether it was accepted."""
    try:
        SqlSession(trial)(f"INSERT INTO m (time, {field}) VALUES (1970-01-01T00:00:00.{time_ns:09}Z, {value})")
    except CallerError as error:
        if "would overwrite" not in error.message:
            raise
        return False
    return True


@pytest.mark.parametrize("is_marked", [False, True])
def test_statement_corrects_a_row_whose_original_time_is_unknown(trial: Trial, is_marked: bool) -> None:
    assert send(trial, 1, "m a=1 0") == []  # stored like a row that 0.6.0 or an import has truncated
    if is_marked:
        with patch("iotdb_cluster.coordinator.tables.fine_times.BY_STATEMENT", 0):  # as 0.7.0 stored them
            assert insert(trial, 9_000_001, 9)
            assert [insert(trial, 456, 1), insert(trial, 456, 2)] == [True, False]
        assert [insert(trial, 9_000_001, 8), insert(trial, 9_000_002, 7)] == [True, False]
    assert [insert(trial, 456, 2), insert(trial, 456, 3), insert(trial, 789, 4)] == [True, True, False]
    assert SqlSession(trial)("SELECT a FROM m WHERE time = 0") == [(3,)]


def test_exact_statement_in_a_marked_table_is_protected_and_can_correct(trial: Trial) -> None:
    assert send(trial, 1, "m a=1 5") == []
    assert [insert(trial, 1_000_000, 2), insert(trial, 1_000_001, 3)] == [True, False]
    assert [insert(trial, 0, 4), insert(trial, 5, 5), insert(trial, 6, 6)] == [True, True, False]
    assert SqlSession(trial)("SELECT a FROM m ORDER BY time") == [(5,), (2,)]


@pytest.mark.parametrize("second_ns", [456, 789])
def test_exact_line_corrects_the_row_of_a_statement(trial: Trial, second_ns: int) -> None:
    assert send(trial, 1, "m a=9,b=9 9000001") == []
    assert [insert(trial, 456, 1), insert(trial, second_ns, 1, "b")] == [True, True]
    bodies = "m a=2 0", "m a=3 0", "m a=4 1", "m a=5 9000000"
    assert [send(trial, 2, body) for body in bodies] == [[], [], [1], [1]]
    assert SqlSession(trial)("SELECT a, b FROM m ORDER BY time") == [(3, 1), (9, 9)]


@pytest.mark.parametrize("stored", ['m a=1.5,b="x",c=t 0', 'm a=1.5 1\nm b="x",c=t 2'], ids=["unknown", "mixed"])
def test_line_can_repeat_the_values_of_a_row_without_one_known_time(trial: Trial, stored: str) -> None:
    assert send(trial, 1, stored) == []
    bodies = "m a=1.5 1", 'm b="x",c=t 2', 'm b="y",c=t 2', "m a=2 1", "m c=f 2"
    assert [send(trial, 2, body) for body in bodies] == [[], [], [1], [1], [1]]
    assert SqlSession(trial)("SELECT a, b, c FROM m") == [(1.5, "x", True)]


def test_first_line_binds_name_case_of_table_created_by_sql(trial: Trial) -> None:
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE cpu (host TAG, idle DOUBLE)")
    assert send(trial, 1, "cpu,Host=a Idle=1 0\nCPU,Host=a Idle=2 0\ncpu,Host=a idle=3 0") == []
    assert send(trial, 2, "cpu,host=a Idle=4 0") == []
    assert sql("SELECT host, idle FROM cpu__2") == [("a", 2)]
    sql("ALTER TABLE cpu RENAME TO old FORCE")
    assert send(trial, 2, "Old,Host=b Idle=5 0\nCPU idle=6 0") == []
    assert sql("SELECT host, host__2, idle, idle__2 FROM old ORDER BY idle") == [
        ("a", None, 1, 3),
        (None, "a", 4, None),
        ("b", None, 5, None),
    ]


def test_only_tables_with_truncated_timestamps_are_read_before_a_write(trial: Trial) -> None:
    with patch(SCAN, side_effect=CorruptData("unreadable")):
        assert send(trial, 1, "m a=1 1000000\nm a=2 2000000") == []
        with pytest.raises(CallerError, match="unreadable") as failure:
            send(trial, 1, "m a=1 1000001")
    assert not outcome_of(failure.value).is_final


def test_server_assigned_timestamps_collide_without_flagging_table_as_truncated(trial: Trial) -> None:
    for node, rejected in (1, []), (2, [1]):
        with patch.object(trial.nodes[node].context.world.clock, "wall_ns", return_value=5 * 10**6 + node):
            assert send(trial, node, f"m a={node}") == rejected
    assert SqlSession(trial)("SELECT * FROM m") == [(5, 1)]
    assert not trial.state().tables.get("plant", "m").has_truncated_times


def test_timestamp_collisions_are_detected_after_restart_and_restore() -> None:
    def check(trial: Trial) -> None:
        assert [send(trial, 1, body) for body in ("m a=2 6", "M a=2 5", "m A=2 5", "m a=1 5")] == [[1], [], [], []]
        assert SqlSession(trial)("SELECT * FROM m") == [(0, 1, 2)]
        assert SqlSession(trial)("SELECT * FROM m__2") == [(0, 2)]

    with Trial(1, nodes=1, replication=1, partition_interval_ms=SETTINGS["partition_interval_ms"]) as source:
        assert send(source, 1, "m a=1 5") == []
        source.restart_all()
        check(source)
        assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as target:
        assert not run_job(target, "restore")["failure"]
        check(target)
