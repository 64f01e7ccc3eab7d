"""Tests that a value of another type widens its column or is rejected, and never goes where no query looks."""

import asyncio
from collections.abc import Iterator

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.line_protocol import DAY_NS, rejected_lines, send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

LONG = 2**53 + 1  # the least integer that DOUBLE rounds


@pytest.fixture(scope="module")
def cluster() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1) as trial:
        yield trial


@pytest.fixture
def trial(cluster: Trial) -> Iterator[Trial]:
    yield cluster
    SqlSession(cluster)("DROP DATABASE plant")


def lines(*fields: str, first: int = 0) -> str:
    return "\n".join(f"m {field} {40 * number * DAY_NS}" for number, field in enumerate(fields, first))


def fields(trial: Trial) -> dict[str, str]:
    return {name: kind for name, kind, category in SqlSession(trial)("DESC m") if category == "FIELD"}


def values(trial: Trial, column: str = "n") -> list[object]:
    return [value for (value,) in SqlSession(trial)(f"SELECT {column} FROM m ORDER BY time")]


def refusal(trial: Trial, body: str) -> str:
    sql = SqlSession(trial)
    with pytest.raises(CallerError) as caught:
        trial.run(sql.service.handler.insert_lines(sql.session, "plant", body.encode(), 1))
    return caught.value.message


@pytest.mark.parametrize("together", [True, False])
def test_a_fraction_widens_an_inferred_integer_column(trial: Trial, together: bool) -> None:
    texts = "n=-4i", f"n={2**60}i", "n=7", "n=0.125", "n=9i"
    bodies = [lines(*texts)] if together else [lines(text, first=number) for number, text in enumerate(texts)]
    assert not any(send(trial, 1 + number % 2, body) for number, body in enumerate(bodies))
    assert (fields(trial), values(trial)) == ({"n": "DOUBLE"}, [-4, 2**60, 7, 0.125, 9])


def test_a_whole_float_or_a_rejected_line_widens_nothing(trial: Trial) -> None:
    send(trial, 1, lines("n=1i,on=true"))
    assert send(trial, 1, lines("n=2", "n=2.5,on=1", first=1)) == [2]
    assert (fields(trial)["n"], values(trial)) == ("INT64", [1, 2])


def test_concurrent_fractions_are_all_stored_and_reach_a_materialized_view(trial: Trial) -> None:
    sql = SqlSession(trial)
    send(trial, 1, lines("n=3i"))
    sql("CREATE MATERIALIZED VIEW peaks AS SELECT date_bin(1d, time) AS time, max(n) AS n FROM m GROUP BY 1")

    async def write() -> list[list[int]]:
        bodies = [lines(f"n={number}.5", first=number) for number in range(1, 5)]
        return await asyncio.gather(*map(rejected_lines, senders * 2, bodies))

    senders = [sql, SqlSession(trial, 2)]
    assert not any(trial.run(write()))
    sql("REFRESH MATERIALIZED VIEW peaks")
    assert sql("SELECT n FROM peaks ORDER BY time") == [(3,), (1.5,), (2.5,), (3.5,), (4.5,)]


@pytest.mark.parametrize("together", [True, False])
def test_a_fraction_is_rejected_if_an_integer_would_be_rounded(trial: Trial, together: bool) -> None:
    if not together:
        send(trial, 1, lines(f"n={-LONG}i"))
    assert send(trial, 2, lines(f"n={-LONG}i" if together else "w=1", "n=0.5", "n=6i")) == [2]
    assert "DOUBLE would round stored integers" in (message := refusal(trial, lines("n=0.5")))
    assert str(LONG) not in message
    assert (fields(trial)["n"], values(trial)[-2:]) == ("INT64", [-LONG, 6])


@pytest.mark.parametrize("count", [1, 3_000])
def test_an_inferred_double_rounds_no_later_integer(trial: Trial, count: int) -> None:
    send(trial, 1, lines("n=1i"))
    send(trial, 1, lines("n=1.5", first=1))
    body = "\n".join(f"m n={number}i {10**6 * number}" for number in range(1, count + 1))
    assert send(trial, 1, f"m n={LONG}i 0\nm n={2**63 - 1}i 0\n{body}") == [1, 2]
    assert values(trial) == [1, *range(1, count + 1), 1.5]


def test_a_type_that_sql_chose_or_a_sender_without_privilege_widens_nothing(trial: Trial) -> None:
    sql = SqlSession(trial)
    send(trial, 1, lines("n=1i"))
    sql("ALTER TABLE m ADD COLUMN declared INT64")
    assert send(trial, 1, lines("declared=1i", "declared=1.5")) == [2]
    sql("CREATE USER collector 'secret-1843'")
    sql("GRANT INSERT ON plant.m TO USER collector")
    assert trial.run(rejected_lines(SqlSession(trial, user="collector"), lines("n=2i", "n=2.5"))) == [2]
    assert fields(trial) == {"n": "INT64", "declared": "INT64"}


@pytest.mark.parametrize(
    ("first", "second", "column", "stored"),
    [
        ("1.5", '"off"', "n__string", "off"),
        ('"off"', "1.5", "n__double", 1.5),
        ("true", "4i", "n__int64", 4),
        ("4i", "true", "n__boolean", True),
        ("4u", f"{2**63}u", "n__uint64", str(2**63)),
    ],
)
def test_another_kind_is_rejected_until_the_user_adds_its_column(
    trial: Trial, first: str, second: str, column: str, stored: object
) -> None:
    body = lines(f"n={first}", f"n={second}")
    assert send(trial, 1, body) == send(trial, 2, body) == [2]
    assert list(fields(trial)) == ["n"]
    SqlSession(trial)(refusal(trial, body).partition(", run ")[2].removesuffix(" dropped=1"))
    assert not send(trial, 1, body) + send(trial, 2, body)
    assert (values(trial, column), values(trial, "n IS NULL")) == ([None, stored], [False, True])


def test_a_check_of_a_whole_request_foresees_the_refusal_and_changes_nothing(trial: Trial) -> None:
    sql = SqlSession(trial)
    send(trial, 1, lines(f"n=1i,long={LONG}i"))
    trial.run(sql.service.handler.check_lines(sql.session, "plant", lines("n=0.5").encode(), 1))
    with pytest.raises(CallerError, match="would round"):
        trial.run(sql.service.handler.check_lines(sql.session, "plant", lines("n=0.5", "long=0.5").encode(), 1))
    assert fields(trial) == {"n": "INT64", "long": "INT64"}
