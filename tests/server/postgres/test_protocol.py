"""The protocol against recorded responses of PostgreSQL, and its behavior on refusals, failures and invalid input."""

import os
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from tests.server.postgres import raw_client as raw
from tests.server.postgres.conversations import CONVERSATIONS, NUMBERS, RECORDING, transcript
from tests.server.postgres.fuzzing import mutate_messages, mutate_words
from tests.server.postgres.raw_client import SYNC, RawClient, states
from tests.support.postgres_port import PostgresNode
from tests.support.write_interfaces import Target, connect, rows_of, until

pytestmark = pytest.mark.slow

ENDLESS = "SELECT max(a.n + b.n + c.n + d.n + e.n) FROM numbers a, numbers b, numbers c, numbers d, numbers e"
LARGE = "SELECT a.n, b.n, c.n FROM numbers a, numbers b, numbers c"


@pytest.fixture
def client(node: PostgresNode) -> Iterator[RawClient]:
    with RawClient(node.port).log_in() as connection:
        yield connection


def running(node: PostgresNode, text: str) -> list[str]:
    with closing(connect(node.cluster.ports[0])) as session:
        return [row[1].decode() for row in rows_of(session, "SHOW QUERIES") if text.encode() in row]


def assert_usable(client: RawClient) -> None:
    assert client.exchange(raw.query(NUMBERS))[-2:] == [("C", b"SELECT 5\0"), ("Z", b"I")]


@pytest.mark.parametrize("name", CONVERSATIONS)
def test_responses_equal_those_of_postgres(node: PostgresNode, name: str) -> None:
    recorded = {part.split("\n")[0]: part for part in RECORDING.read_text(encoding="utf-8").strip().split("\n\n")}
    assert transcript(node.port, name).split("\n") == recorded[name].split("\n")


@pytest.mark.parametrize(
    ("state", "statements"),
    [
        ("25006", ["DELETE FROM t", "DROP TABLE t", "VACUUM t", "PREPARE p AS UPDATE t SET n = 1"]),
        ("25006", ["SET TRANSACTION READ WRITE; TRUNCATE t", "COPY (DELETE FROM t) TO STDOUT"]),
        ("0A000", ["COPY t TO 'out.csv'", "LISTEN x", "DECLARE c SCROLL CURSOR FOR SELECT 1", "SET ROLE other"]),
        ("0A000", ["SELECT pg_sleep(0) FROM t OFFSET 1", "SELECT *, pg_sleep(0) FROM t", "SELECT pg_sleep(0) ISNULL"]),
        ("0A000", ["SELECT set_config('a.b', unit, true) FROM t", "SELECT set_config('a.b', '', true), now()::text"]),
        ("0A000", ["SELECT pg_sleep(1) FROM numbers a, numbers b"]),
        ("22023", ["SET DateStyle = German", "SET client_encoding = LATIN1", "SET standard_conforming_strings = off"]),
    ],
)
def test_writes_and_unsupported_features_are_refused(client: RawClient, state: str, statements: list[str]) -> None:
    for statement in statements:
        assert states(client.exchange(raw.query(statement))) == [state], statement
    assert_usable(client)


@pytest.mark.parametrize(
    ("data", "state"),
    [
        (raw.startup() + raw.message("p", "wrong"), "28P01"),
        (raw.startup(database="missing") + raw.message("p", "root"), "3D000"),
        (raw.startup(options="-c missing=1") + raw.message("p", "root"), "42704"),
        (raw.startup(user=""), "28000"),
        (raw.startup(2 << 16), "0A000"),
        (raw.startup() + raw.query("SELECT 1"), "08P01"),
        (b"GET / HTTP/1.1\r\n\r\n", "08P01"),
        (raw.message(""), "08P01"),
    ],
    ids=range(8),
)
def test_invalid_login_gets_an_error_and_is_closed(node: PostgresNode, data: bytes, state: str) -> None:
    with RawClient(node.port) as client:
        assert states(client.exchange(data, until="")) == [state]


def test_newer_protocol_is_negotiated_down(node: PostgresNode) -> None:
    with RawClient(node.port) as client:
        responses = client.exchange(raw.startup(0x30002, **{"_pq_.x": "1"}) + raw.message("p", "root"))
        assert responses[0] == ("v", b"\0\3\0\0\0\0\0\1_pq_.x\0")
        assert_usable(client)


@pytest.mark.parametrize("data", [b"Q\x7f\xff\xff\xff", b"Q\0\0\0\3", b"Q\xff\xff\xff\xff", b"?\0\0\0\4"])
def test_invalid_frame_ends_only_its_connection(node: PostgresNode, client: RawClient, data: bytes) -> None:
    with RawClient(node.port).log_in() as other:
        assert states(other.exchange(data, until="")) == ["08P01"]
    assert_usable(client)


def test_mutated_messages_cause_no_internal_error(node: PostgresNode, client: RawClient) -> None:
    rng = random.Random(int(os.environ.get("FUZZ_SEED", 1)))
    remaining = int(os.environ.get("FUZZ_MESSAGES", 300))
    while remaining > 0:
        with RawClient(node.port).log_in() as fuzzer:
            fuzzer.exchange(raw.query("SET statement_timeout = '1s'"))  # a mutation may sleep for long
            for step in rng.choice(list(CONVERSATIONS.values())):
                data = (
                    raw.query(mutate_words(step, rng)) if isinstance(step, str) else mutate_messages(step, rng) + SYNC
                )
                responses = fuzzer.exchange(data)
                assert responses[-1][0] == "Z", data
                assert "XX000" not in states(responses), (data, responses)
                remaining -= 1
    assert_usable(client)


@pytest.mark.parametrize("how", ["cancel request", "pg_cancel_backend", "KILL QUERY"])
@pytest.mark.parametrize("text", [ENDLESS, "SELECT pg_sleep(1000)"], ids=["join", "sleep"])
def test_running_query_can_be_cancelled(node: PostgresNode, client: RawClient, how: str, text: str) -> None:
    client.socket.sendall(raw.query(text))
    assert until(lambda: running(node, text))
    raw.cancel(node.port, client.key[:4] + bytes(byte ^ 1 for byte in client.key[4:]))
    (query_id,) = running(node, text)
    if how == "cancel request":
        raw.cancel(node.port, client.key)
    elif how == "KILL QUERY":
        node.execute(f"KILL QUERY '{query_id}'")
    else:
        assert node.psql("-Atc", f"SELECT pg_cancel_backend({int.from_bytes(client.key[:4])})") == "t\n"
    assert states(client.exchange()) == ["57014"]
    assert running(node, text) == []
    raw.cancel(node.port, client.key)  # an idle session ignores it
    assert_usable(client)


def test_session_can_be_terminated_through_pg_stat_activity(node: PostgresNode, client: RawClient) -> None:
    text = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid='{int.from_bytes(client.key[:4])}'"
    assert node.psql("-Atc", text) == "t\n"
    assert states(client.exchange(until="")) == ["57P01"]
    assert node.psql("-Atc", text) == ""


def test_timeouts_end_statements_and_idle_transactions(client: RawClient) -> None:
    assert states(client.exchange(raw.query(f"SET LOCAL statement_timeout = 50; {ENDLESS}"))) == ["57014"]
    assert_usable(client)
    idle = raw.query("BEGIN; SET idle_in_transaction_session_timeout = 1")
    assert states(client.exchange(idle, until="")) == ["25P03"]


@pytest.mark.parametrize("text", [ENDLESS, LARGE])
def test_query_ends_when_its_stalled_client_leaves(node: PostgresNode, client: RawClient, text: str) -> None:
    with RawClient(node.port).log_in() as stalled:
        stalled.socket.sendall(raw.query(text))
        assert until(lambda: running(node, text))
        assert_usable(client)
    assert until(lambda: not running(node, text))


def test_client_that_is_reading_its_result_is_not_idle(node: PostgresNode, client: RawClient) -> None:
    text = "SELECT repeat('x', 15000), repeat('y', 15000) FROM numbers"
    client.socket.sendall(raw.query(f"SET idle_session_timeout = 1; {text}"))
    client.exchange(until="D")
    with node.connect() as observer:
        waiting = """SELECT 1 FROM pg_stat_activity
            WHERE pid = %s AND (state = 'active' OR state_change > now() - interval '1.2 s')"""
        assert until(lambda: not observer.execute(waiting, [int.from_bytes(client.key[:4])]).fetchall())
    assert client.exchange()[-2] == ("C", b"SELECT 500\0")


def test_killed_cursor_fails_instead_of_ending_early(node: PostgresNode, client: RawClient) -> None:
    client.exchange(raw.query(f"DECLARE c CURSOR WITH HOLD FOR {LARGE}; FETCH c"))
    node.execute(f"KILL QUERY '{running(node, LARGE)[0]}'")
    assert states(client.exchange(raw.query("MOVE ALL c"))) == ["57014"]
    assert states(client.exchange(raw.query("FETCH c"))) == ["55000"]


def test_pages_of_any_size_return_every_row_once(node: PostgresNode) -> None:
    text = "SELECT a.n * 500 + b.n FROM numbers a, numbers b WHERE a.n < 140 ORDER BY 1"

    def read(first_page: int) -> list[int]:
        with node.connect(autocommit=False) as connection, connection.cursor("pages") as cursor:
            cursor.execute(text)
            pages = [cursor.fetchmany(size) for size in (first_page, 999, 1, 2_500)]
            return [number for page in (*pages, cursor.fetchall()) for (number,) in page]

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(read, (1, 66_000))) == [list(range(70_000))] * 2


def test_prepared_statement_reports_changed_columns(node: PostgresNode, client: RawClient) -> None:
    node.execute("CREATE TABLE growing (a INT32)")
    client.exchange(raw.parse("SELECT * FROM growing", "s") + SYNC)
    node.execute("ALTER TABLE growing ADD COLUMN b INT32")
    responses = client.exchange(raw.bind(statement="s") + raw.execute() + SYNC)
    assert raw.error_fields(dict(responses)["E"])["R"] == "RevalidateCachedQuery"


def test_privileges_audit_and_drop_user_apply(node: PostgresNode, client: RawClient) -> None:
    node.execute("CREATE USER reader 'reader-password'")
    login = {"user": "reader", "password": "reader-password"}
    with pytest.raises(psycopg.OperationalError, match="no privilege"):
        node.connect(**login)
    node.execute("GRANT SELECT ON plant.numbers TO USER reader")
    with RawClient(node.port).log_in(**login) as idle, RawClient(node.port).log_in(**login) as busy:
        for text in (NUMBERS, "COPY t TO STDOUT", f"SELECT pg_terminate_backend({int.from_bytes(client.key[:4])})"):
            assert states(idle.exchange(raw.query(text))) == ["42501"]
        assert states(idle.exchange(raw.parse(NUMBERS) + SYNC)) == ["42501"]
        busy.socket.sendall(raw.query(ENDLESS))
        assert until(lambda: running(node, ENDLESS))
        node.execute("DROP USER reader")
        assert states(idle.exchange(until="") + busy.exchange(until="")) == ["57P01", "57P01"]
    assert running(node, ENDLESS) == []
    logs = node.cluster.member(1).directory / "logs"
    assert until(lambda: any("call='postgres query'" in path.read_text() for path in logs.iterdir()))
    target = Target(node.cluster, 0)
    with closing(target.admin):
        assert target.metric('iotdb_requests_total{method="postgres query",status="602"}') == 3


def test_a_cancel_request_is_not_lost_between_the_statements_of_a_pipeline(
    node: PostgresNode, client: RawClient
) -> None:
    pipeline = raw.parse("RESET jit") + raw.FLUSH + (raw.bind() + raw.execute()) * 1_000
    last = raw.parse("SELECT pg_sleep(10)") + raw.bind() + raw.execute() + SYNC
    for _ in range(5):
        client.exchange(pipeline + last, until="1")
        raw.cancel(node.port, client.key)
        assert states(client.exchange()) == ["57014"]
        raw.cancel(node.port, client.key)  # the session is idle now
        assert_usable(client)


def test_a_login_with_another_encoding_is_told_what_to_set(node: PostgresNode) -> None:
    with pytest.raises(psycopg.OperationalError, match="PGCLIENTENCODING=UTF8"):
        node.connect(client_encoding="WIN1252")


@pytest.mark.parametrize("text", ["{hint} EXPLAIN {query}", "EXPLAIN {hint} {query}", "EXPLAIN {query} {hint}"])
def test_a_hint_applies_anywhere_in_its_statement_and_to_no_other(node: PostgresNode, text: str) -> None:
    query = "SELECT sum(n) FROM numbers"
    with node.connect() as connection:
        cursor = connection.execute(text.format(hint="/*+ NO_PUSHDOWN */", query=query) + f"; EXPLAIN {query}")
        assert "Pushed aggregates" not in str(cursor.fetchall())
        assert cursor.nextset()
        assert "Pushed aggregates" in str(cursor.fetchall())
