"""The slow-query, tracing and audit logs: complete records on one line, without passwords."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.support.simulated_cluster import Trial


@pytest.fixture
def logged(caplog: pytest.LogCaptureFixture) -> Any:
    """A function that returns the structured fields of the records sent to a named logger."""
    caplog.set_level(logging.INFO)

    def found(name: str) -> list[dict[str, Any]]:
        return [
            record.facts
            for record in caplog.records
            if record.name == f"iotdb_cluster.{name}" and "facts" in vars(record)
        ]

    return found


def test_slow_query_and_tracing_logs_record_query_details(logged: Any, caplog: pytest.LogCaptureFixture) -> None:
    with Trial(1, slow_query_threshold_ms=1) as trial:
        for row in range(3):
            trial.execute(f"INSERT INTO root.a.d(timestamp, x) VALUES ({row}, 1)")
        query = "SELECT x FROM root.a.d" + " " * 2_000
        trial.run(trial.client(1).query(query))
        (slow,) = logged("slow_sql")
        assert (slow["rows"], slow["user"], slow["statement"]) == (3, "root", "SELECT x FROM root.a.d ...")
        assert slow["client"].startswith("client:")
        assert slow["ms"] >= 1
        assert "SELECT x FROM root.a.d ..." in caplog.text

        trial.execute("TRACING ON")
        trial.run(trial.client(1).query("SELECT count(x) FROM root.a.d"))
        facts = logged("tracing")
        assert {"MatchSeries", "Aggregate"} <= facts[0]["stages"].keys()
        nodes = {entry["node"]: entry["calls"] for entry in facts if "node" in entry}
        assert nodes.keys() <= set(trial.numbers)
        assert {"read schema", "points"} <= set().union(*nodes.values())

        trial.run(trial.client(1).query("SELECT x FROM root.a.d WHERE x > 0"))
        assert "Scan" in [entry for entry in logged("tracing") if "stages" in entry][-1]["stages"]


def test_audit_log_records_logins_denials_and_administration_without_passwords(
    logged: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with Trial(2, nodes=1, replication=1) as trial:
        trial.execute("CREATE USER evelyn 'opensesame'")
        trial.execute("INSERT INTO root.a.d(timestamp, x) VALUES (1, 1)")
        trial.send_command(1, "pause")
        evelyn = SimulatedClient(trial.world, node_name(1), CLIENT_PORT, user="evelyn", password="opensesame")
        with pytest.raises(CallerError, match="No permissions"):
            trial.run(evelyn.execute("DELETE STORAGE GROUP root.a"))
        stranger = SimulatedClient(trial.world, node_name(1), CLIENT_PORT, user="evelyn\nroot", password="guessed")
        with pytest.raises(CallerError):
            trial.run(stranger.execute("FLUSH"))
        events = [(entry["event"], entry["user"], entry.get("outcome") or entry["reason"]) for entry in logged("audit")]
        assert [entry for entry in events if entry[0] == "administration"] == [
            ("administration", "root", "done"),
            ("administration", "nodetool", "failed: no membership change is in progress"),
        ]
        assert ("denied", "evelyn", "No permissions for this operation DELETE_STORAGE_GROUP") in events
        assert {
            ("login", "root", "accepted"),
            ("login", "evelyn", "accepted"),
            ("login", "evelyn\nroot", "refused"),
        } <= set(events)
        lines = [record.getMessage() for record in caplog.records if record.name == "iotdb_cluster.audit"]
        assert all("\n" not in line for line in lines)
        assert "opensesame" not in caplog.text
        trial.nodes[1].context.settings.audit_log = False
        count = len(lines)
        trial.execute("CREATE USER robert 'opensesame'")
        assert len(logged("audit")) == count
