"""Inserts without a privilege are audited, and an ended session cannot insert."""

from __future__ import annotations

import logging

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.rpc.handler import InsertKind, TextRow
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_denied_inserts_and_the_grant_that_allows_them_are_audited(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "iotdb_cluster.audit")
    with Trial(1, nodes=1, replication=1) as trial:
        trial.execute("CREATE USER evelyn 'opensesame'")
        client = SimulatedClient(trial.world, node_name(1), CLIENT_PORT, user="evelyn", password="opensesame")
        with pytest.raises(CallerError, match="No permissions"):
            trial.run(client.insert("root.a.d", "x", 1, 1.0))
        with pytest.raises(CallerError, match="No permissions"):
            trial.run(client.insert_several([("root.a.d", "x", 1, 1.0), ("root.a.e", "x", 1, 1.0)]))
        administrator = SqlSession(trial, tables=False)
        administrator("GRANT WRITE ON root.a.** TO USER evelyn WITH GRANT OPTION")
    events = [vars(record)["facts"] for record in caplog.records if record.name == "iotdb_cluster.audit"]
    denied = [(event["user"], event["call"]) for event in events if event["event"] == "denied"]
    assert denied == [("evelyn", "insertRecord"), ("evelyn", "insertRecords")]
    assert "option=True" in events[-1]["details"].split()


def test_ended_session_of_the_administrator_cannot_insert_strings(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        client = SqlSession(trial)
        monkeypatch.setattr(type(client.session), "has_ended", True)
        rows = [TextRow("root.a.d", ("x",), ["1"], 1)]
        with pytest.raises(CallerError, match="user root has a new password"):
            trial.run(client.service.handler.insert_text(client.session, rows, InsertKind.STRING_RECORD))
