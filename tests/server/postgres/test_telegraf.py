"""The real Telegraf, with the account and the settings of the manual, loses no reading across a loss of quorum."""

import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import psycopg
import pytest
from click.testing import CliRunner

from iotdb_cluster.cli.doctor import doctor
from tests.support.postgres_port import PostgresNode
from tests.support.processes import ROOT, Processes
from tests.support.write_interfaces import reserved_port, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("telegraf"), reason="needs telegraf")]

GUIDE = (ROOT / "docs/influxdb-timescaledb.md").read_text().replace("factory", "plant")
START_S = 1_772_323_200
TABLES = ("pump", "oven")
AGENT = """
[agent]
  flush_interval = "200ms"
  metric_batch_size = 50
  omit_hostname = true
[[inputs.socket_listener]]
  service_address = "tcp://127.0.0.1:{port}"
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[PostgresNode]:
    timeouts = dict.fromkeys(
        ("write_operation_timeout_ms", "read_operation_timeout_ms", "connection_timeout_ms"), 4_000
    )
    cluster = Processes(tmp_path / "cluster", **timeouts)
    cluster.loopback.enables_postgres = True
    with cluster:
        node = PostgresNode(cluster, int(cluster.member(1).postgres_port))
        node.execute(*(f'CREATE TABLE {name} (unit TAG, "TempC" DOUBLE)' for name in TABLES))
        node.execute(*re.findall(r"""-e ["'](.*USER writer.*)["']$""", GUIDE, re.MULTILINE))
        yield node


@contextmanager
def telegraf(node: PostgresNode, log: Path) -> Iterator[socket.socket]:
    """Run Telegraf, and yield a connection that takes its readings."""
    (settings,) = re.findall(r"### Telegraf.*?```toml\n(.*?)```", GUIDE, re.DOTALL)
    config = log.with_suffix(".conf")
    with reserved_port() as port, log.open("w") as output:
        config.write_text(AGENT.format(port=port) + settings.replace(":5432/", f":{node.port}/"))
        with subprocess.Popen(["telegraf", "--config", config], stderr=output) as process:
            try:
                assert until(lambda: "Listening on" in log.read_text()), log.read_text()
                with socket.create_connection(("127.0.0.1", port)) as sender:
                    yield sender
            finally:
                process.kill()


def test_pool_loses_no_reading_across_a_loss_of_quorum(node: PostgresNode, tmp_path: Path) -> None:
    sent: list[tuple[str, datetime, float]] = []
    logs = [tmp_path / f"{name}.log" for name in ("busy", "idle")]

    def send(sender: socket.socket, table: str, more_fields: str = "") -> None:
        for number in range(len(sent), len(sent) + 200):
            sender.sendall(f"{table.title()},Unit=a TempC={number}{more_fields} {START_S + number}000123456\n".encode())
            sent.append((table, datetime.fromtimestamp(START_S + number, UTC), number))

    def has_all_readings() -> bool:
        query = " UNION ALL ".join(f"SELECT '{name}', time, tempc FROM {name} WHERE unit = 'a'" for name in TABLES)
        try:
            with node.connect() as connection:
                return connection.execute(f"{query} ORDER BY 2").fetchall() == sent
        except psycopg.OperationalError:  # the groups are still electing leaders
            return False

    # The idle one has yet to read the catalog, prepare its statements and open its second connection.
    with telegraf(node, logs[0]) as busy, telegraf(node, logs[1]) as idle:
        send(busy, "pump")
        assert until(has_all_readings), logs[0].read_text()
        send(busy, "pump")
        node.cluster.kill(2)
        node.cluster.kill(3)
        for table in TABLES:
            send(busy, table)
            send(idle, table)
        for log in logs:
            assert until(lambda log=log: log.read_text().count("retry in") >= 4), log.read_text()
        node.cluster.launch(2)
        assert until(has_all_readings, 120), [log.read_text() for log in logs]
        assert not [log for log in logs if "permanent" in log.read_text().lower()]

        options = "-p", str(node.cluster.member(1).nodetool_port), "--json"
        assert "rejected" not in CliRunner().invoke(doctor, options).output
        send(busy, "pump", ",unknown=1")
        assert until(has_all_readings)
        assert "Telegraf drops the values" in CliRunner().invoke(doctor, options).output
