"""Short statements that expand to many bytes keep a node within its memory."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from iotdb_cluster.cli.client.connection import RequestRefused
from tests.server.postgres import raw_client as raw
from tests.server.postgres.raw_client import RawClient, states
from tests.support.postgres_port import PostgresNode, postgres_node
from tests.support.write_interfaces import connect

pytestmark = pytest.mark.slow

MEMORY_MIB = 1_024


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgresNode]:
    with postgres_node(tmp_path_factory.mktemp("memory"), node_memory_mb=MEMORY_MIB) as node:
        columns = ", ".join(f"c{number} STRING" for number in range(200))
        node.execute("CREATE TABLE t (k TAG, note STRING)", f"CREATE TABLE wide ({columns})")
        yield node


@pytest.fixture(autouse=True)
def check_peak(node: PostgresNode) -> Iterator[None]:
    process = Path(f"/proc/{node.cluster.pid(1)}")
    (process / "clear_refs").write_text("5")
    yield
    peak_mib = int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0]) // 1_024
    print(f"peak: {peak_mib} MiB")
    assert peak_mib < MEMORY_MIB


def values(cell: str, count: int = 1_000) -> str:
    return "t VALUES " + ", ".join(f"('2026-01-01', 'k{number}', {cell})" for number in range(count))


@pytest.mark.parametrize(
    ("options", "unit", "state"),
    [("(FORMAT csv, HEADER match)", b"1,", "22P04"), ("CSV", b",,", "22P04"), ("(HEADER match)", b"\\1", "22P04")],
)
def test_long_line_of_copy(node: PostgresNode, options: str, unit: bytes, state: str) -> None:
    data = raw.message("d", b"\t\t" + unit * 2_000_000 + b"\n") + raw.message("c")
    with RawClient(node.port).log_in() as client:
        assert states(client.exchange(raw.query(f"COPY t FROM STDIN {options}") + data)) == [state]


def test_repeated_expression_in_a_table_session(node: PostgresNode) -> None:
    cell = "lpad('x', 4000, 'y')"
    with (
        closing(connect(node.cluster.ports[0], tables=True)) as session,
        pytest.raises(RequestRefused, match="fewer rows"),
    ):
        session.execute(f"INSERT INTO plant.{values(cell, 9_000)}")


@pytest.mark.parametrize(
    ("source", "size", "expected"),
    [
        pytest.param(f"wide VALUES (now(){', $1' * 200})", 600_000, ["54000"], id="columns"),
        pytest.param(values("repeat($1, 16000)", 2_500), 1, ["54000"], id="expressions"),
        pytest.param("t SELECT now(), i, $1::text FROM generate_series(1, 1000) i", 60_000, [], id="selected rows"),
        pytest.param(values("$1"), 600_000, ["54000"], id="too many rows"),
        pytest.param(values("$1", 220), 600_000, [], id="rows"),
    ],
)
def test_shared_parameter(node: PostgresNode, source: str, size: int, expected: list[str]) -> None:
    with RawClient(node.port).log_in() as client:
        client.socket.settimeout(300)
        responses = client.exchange(
            raw.parse(f"INSERT INTO {source}") + raw.bind(b"x" * size) + raw.execute() + raw.SYNC
        )
    assert states([response for response in responses if response[0] == "E"]) == expected, responses
