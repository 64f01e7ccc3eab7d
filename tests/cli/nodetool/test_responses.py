"""The commands accept the responses of other releases, and those of a cluster that is being created."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest
from click.testing import CliRunner, Result

from iotdb_cluster.cli.client import admin_client
from iotdb_cluster.cli.doctor import doctor
from iotdb_cluster.cli.nodetool.commands import main as nodetool
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, REFUSED, CommandFailed


def run(monkeypatch: pytest.MonkeyPatch, words: str, response: dict[str, Any]) -> Result:
    monkeypatch.setattr(admin_client, "send_admin_request", lambda *_: response)
    return CliRunner().invoke(nodetool, words.split())


@pytest.mark.parametrize(
    "response", [{"nodes": [["a:1:2:3", "on"]]}, {"nodes": [["a:1:2:3", "on", 7]], "warnings": [], "new": None}]
)
def test_json_output_has_exactly_the_fields_of_an_older_or_newer_node(
    monkeypatch: pytest.MonkeyPatch, response: dict[str, Any]
) -> None:
    assert run(monkeypatch, "--json status", response).output == json.dumps(response, sort_keys=True) + "\n"
    assert run(monkeypatch, "status", response).output.split()[2:] == ["a:1:2:3", "->", "on"]


def test_response_of_the_wrong_shape_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, "ring", {"nodes": 3})
    assert result.exit_code == BAD_ARGUMENTS
    assert "invalid response to ring" in result.output


@pytest.mark.parametrize(
    ("words", "exit_code"),
    [("status", DONE), ("force-meta", REFUSED), ("force-group 1", REFUSED), ("backup /b", REFUSED)],
)
def test_nodetool_says_that_the_cluster_is_being_created(
    monkeypatch: pytest.MonkeyPatch, words: str, exit_code: int
) -> None:
    result = run(monkeypatch, words, {"forming": True, "waits_for": "node 2"})
    assert result.output == "The cluster is being created.\nThis node is waiting for node 2.\n"
    assert result.exit_code == exit_code


def test_doctor_says_that_the_cluster_is_being_created(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "send_admin_request", lambda *_: {"forming": True})
    with pytest.raises(CommandFailed, match=r"^the cluster is being created$"):
        doctor.main([], standalone_mode=False)


def test_clients_of_the_nodetool_port_start_without_the_libraries_of_the_server() -> None:
    modules = ", ".join(f"iotdb_cluster.cli.{name}" for name in ("nodetool.commands", "doctor", "top"))
    loaded = subprocess.check_output([sys.executable, "-c", f"import sys, {modules}; print(*sys.modules)"], text=True)
    assert not {"asyncio", "numpy"} & set(loaded.split())
