"""Lines for existing tables have the same outcome with and without the series key cache."""

import random
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.lines import known_lines
from iotdb_cluster.coordinator.lines.known_lines import KnownLines
from iotdb_cluster.coordinator.lines.request import LineRequest
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.tables.line_protocol import fast_path, series_keys
from tests.support.line_protocol import send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

# For each part of a line: its usual forms, and odd or invalid ones.
TAGS = (
    [",a=x,b=y", ",b=y,a=x", ",a=é.%", ",b=n", "", r",a=x\ y\,z", ',a="q', r",a=c:\d", ",a==x"],
    [",a=x,a=y", ",a=", ",a", ",", ",a=x=y", r",a=x\\", r",a=x\\y", ",a=\udcff", ",time=1", ",a=x\ty", " "],
)
FIELDS = {
    "d": (
        ["1.5", "-0", ".5", "5.", "1e3", "7i", "9007199254740994u"],
        ["9007199254740993u", "1_0", "nan", "+1", "1e999", "9" * 400, "", "-", "t"],
    ),
    "i": (["1i", "-7i", "007u", f"{2**63 - 1}i"], [f"{2**63}i", f"-{2**63}i", "-1u", "+1i", "1_0i", "1", "i", "0x1i"]),
    "t": (["t", "FALSE", "True"], ["tRue", "1", '"t"']),
    "s": (
        ['"x"', '""', '"a, b=c é"', r'"\"\\"'],
        ['"x', '"x"y', "x", '"\udcff"', '"one\nn d=1 5000000\ntwo"', '"\n#"'],
    ),
}
ENDS = ["", "", "\r"], [" ", " 5", "x", "0" * 20, "\n", "\n# m d=1", "\n  ", "\n m d=2 0", "\nm", "\nm,a=x 5"]


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(
        1, nodes=1, replication=1, partition_interval_ms=10**6, log_segment_bytes=MIB, log_bytes_max=16 * MIB
    ) as trial:
        yield trial


def random_body(rng: random.Random, time_ms: int, oddity: float) -> bytes:
    def choose(forms: tuple[list[str], list[str]]) -> str:
        return rng.choice(forms[rng.random() < oddity])

    lines = []
    for number in range(rng.randint(1, 4)):
        table, names = rng.choice("mn"), rng.choices(list(FIELDS), k=rng.randint(1, 3))
        time_ns = (time_ms + (number if not oddity else rng.randint(-1, 1))) * 10**6 + (table == "n") * rng.randint(
            0, 2
        )
        fields = ",".join(f"{name}={choose(FIELDS[name])}" for name in names)
        lines.append(f"{table}{choose(TAGS)} {fields} {time_ns}{choose(ENDS)}")
    return "\n".join(lines).encode(errors="surrogateescape")


def outcome(trial: Trial, database: str, body: bytes) -> object:
    sql = SqlSession(trial)
    try:
        return trial.run(sql.service.handler.insert_lines(sql.session, database, body, 1))
    except CallerError as error:
        return type(error), error.code, error.message.replace(f" {database}.", " DATABASE.")


@pytest.mark.slow
@pytest.mark.parametrize(
    "limits",
    [{}, {"LIST_LINES_MIN": 1}, {"PACKED_BYTES_MAX": 0}, {"PACKED_BYTES_MAX": 0, "ARRAY_LINES_MIN": 1}],
    ids=["packed", "packed by column", "arrays", "arrays by column"],
)
def test_line_protocol_fast_path_agrees_with_full_parser(
    trial: Trial, monkeypatch: pytest.MonkeyPatch, limits: dict[str, int]
) -> None:
    for name, limit in limits.items():
        monkeypatch.setattr(fast_path, name, limit)
    monkeypatch.setattr(series_keys, "LOOPED_BYTES_MAX", fast_path.PACKED_BYTES_MAX)
    rng, sql = random.Random(fast_path.PACKED_BYTES_MAX), SqlSession(trial)
    cached, parsed = ("_".join([name, *limits]).lower() for name in ("cached", "parsed"))
    first = b'm,a=x,b=y d=1,i=1i,t=t,s="x" 0\nn,b=y,a=x d=1,i=1i,t=t,s="x" 1'
    usual = [random_body(rng, 1_000 + 10 * number, 0) for number in range(30)]
    odd = [random_body(rng, number // 4, 0.12) for number in range(120)]
    with patch.object(KnownLines, "write", return_value=None):
        expected = [outcome(trial, parsed, body) for body in [first, *usual, *odd]]
    assert outcome(trial, cached, first) is None
    with patch.object(LineRequest, "write", side_effect=AssertionError("usual lines need no fitting")):
        assert not any(outcome(trial, cached, body) for body in usual)
    for body, expected_outcome in zip(odd, expected[-len(odd) :], strict=True):
        assert outcome(trial, cached, body) == expected_outcome, body
    for table in "mn":
        query = f"SELECT * FROM {{}}.{table} ORDER BY time, a, b"
        assert repr(sql(query.format(cached))) == repr(sql(query.format(parsed)))


@pytest.mark.parametrize(
    "statements",
    [
        ["DROP DATABASE plant"],
        ["DROP TABLE m", "CREATE TABLE m (b STRING TAG, a STRING TAG, v DOUBLE)"],
        ["ALTER TABLE m RENAME TO old FORCE"],
        ["ALTER TABLE m DROP COLUMN v"],
        ["ALTER TABLE m ADD COLUMN c STRING TAG", "DELETE FROM m"],
        ["DELETE DEVICES FROM m WHERE a = 'x'"],
    ],
    ids=lambda statements: statements[0],
)
def test_series_key_cache_follows_table_changes(trial: Trial, statements: list[str]) -> None:
    sql = SqlSession(trial)
    for time in 1, 2:
        assert send(trial, 1, f"m,a=x,b=y v=1,w=1 {time}000000") == []
    for statement in statements:
        sql(statement)
    for time in 3, 4:
        assert send(trial, 1, f"m,a=x,b=y v=2,w=2 {time}000000") == []
    assert sql("SELECT time, a, b, v FROM m WHERE v > 0 ORDER BY time") == [(3, "x", "y", 2), (4, "x", "y", 2)]
    sql("DROP DATABASE plant")


def test_line_numbers_continue_across_segments_and_chunks(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.coordinator.lines.writer.SEGMENT_BYTES", 300)
    monkeypatch.setattr(fast_path, "PACKED_BYTES_MAX", 0)
    monkeypatch.setattr(fast_path, "CHUNK_BYTES", 40)
    assert send(trial, 1, "m,a=9 v=0 1\nm,a=50 v=0 1", "segments") == []
    lines = [f"m,a={number} v={number} 2" if number % 20 else "other v=x" for number in range(1, 70)]
    assert send(trial, 1, "\n".join(lines), "segments") == [9, 20, 40, 50, 60]
    assert SqlSession(trial)("SELECT count(*) FROM segments.m WHERE CAST(a AS DOUBLE) = v") == [(64,)]


def test_request_for_many_tables_is_written_in_steps_on_the_fast_path(
    trial: Trial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(known_lines, "TABLES_PER_STEP", 2)

    def body(time_ms: int) -> bytes:
        return b"".join(b"t%d v=%d %d000000\n" % (table, table, time_ms) for table in range(5))

    assert outcome(trial, "many", body(1)) is None
    for partitions_max, write_count in ((1, 5), (100, 3)):
        monkeypatch.setattr(known_lines, "PARTITIONS_PER_WRITE", partitions_max)
        with (
            patch.object(LineRequest, "write", side_effect=AssertionError),
            patch.object(
                WriteService, "write_table_rows", autospec=True, side_effect=WriteService.write_table_rows
            ) as writes,
        ):
            assert outcome(trial, "many", body(2)) is None
        assert writes.call_count == write_count
    assert "line 6" in str(outcome(trial, "many", body(3) + b"t2 v=? 4000000"))
    for table in range(5):
        assert SqlSession(trial)(f"SELECT time, v FROM many.t{table} ORDER BY 1") == [(n, table) for n in (1, 2, 3)]
