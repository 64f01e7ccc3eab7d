"""The nodetool port responds to any input, and the node keeps running."""

from __future__ import annotations

import asyncio
import itertools
import json
from typing import Any

import pytest

from iotdb_cluster.common.errors import InvariantViolation
from tests.simulator.nodes import node_name, nodetool_port
from tests.support.simulated_cluster import Trial

COMMANDS = [
    "backup", "checkup", "content", "digest", "force-group", "force-meta", "groups", "header", "health", "host",
    "hottest", "job", "load", "meta-digest", "migration", "partition", "pause", "placement", "rebalance",
    "remove-node", "restore", "resume", "ring", "set-replication", "snapshots", "status",
]  # fmt: skip
ARGUMENTS = [
    "accept_loss", "all", "by", "directory", "dry_run", "end", "group", "metadata", "path", "replication", "start",
    "target",
]  # fmt: skip
VALUES = ["1", "-1", "9223372036854775807", '""', '"x"', '"root..a\\u0000"', "null", "1e999", "[1]", '{"a": 1}']
LINES = [
    b"",
    b"[" * 5_000,
    b'{"command": "header", "x": ' + b"[" * 5_000,
    b"1" * 5_000,
    b'{"command": "partition", "path": "root.a", "start": 1' + b"0" * 40 + b', "end": 2}',
    b'{"command": ["header"]}',
    b'{"command": "\xff"}',
    b'"header"',
]


class RawNodetoolTrial(Trial):
    def send_line(self, line: bytes) -> dict[str, Any]:
        """Send a raw line to the nodetool port of node 1 and return the response."""
        ended: asyncio.Future[bytes] = self.run(self._future())

        class Client(asyncio.Protocol):
            received = b""

            def data_received(self, data: bytes) -> None:
                self.received += data

            def connection_lost(self, _error: Exception | None) -> None:
                ended.set_result(self.received)

        async def exchange() -> bytes:
            name = node_name(1)
            transport, _ = await self.world.network.connect(name, nodetool_port(name), Client, 5_000)
            transport.write(line + b"\n")  # type: ignore[attr-defined]
            return await ended

        return dict(json.loads(self.run(exchange(), 120_000)))

    async def _future(self) -> asyncio.Future[bytes]:
        return asyncio.get_running_loop().create_future()


@pytest.mark.slow
def test_malformed_nodetool_request_returns_an_error_without_stopping_the_node() -> None:
    with RawNodetoolTrial(1, nodes=1, replication=1) as trial:
        trial.execute("SET STORAGE GROUP TO root.x")
        for line in LINES:
            assert "318: expected a line of JSON" in trial.send_line(line)["error"], line
        assert "`$.group`" in trial.send_line(b'{"command": "header", "group": [1]}')["error"]
        assert "start and an end" in trial.send_line(b'{"command": "partition", "path": "root.x"}')["error"]
        for start, end in itertools.product((-(1 << 63), -1, 0, (1 << 63) - 1), repeat=2):
            response = trial.send_command(1, "partition", path="root.x.d", start=start, end=end)
            assert response.get("known") or "318: the range has" in response["error"], response
        for command, argument, value in itertools.product(COMMANDS, ARGUMENTS, VALUES):
            response = trial.send_line(f'{{"command": "{command}", "{argument}": {value}}}'.encode())
            assert "internal error" not in response.get("error", ""), (command, argument, value, response)
        assert trial.send_line(b'{"command": "health"}')["serving"]


def test_nodetool_error_fails_a_simulation_only_for_an_invariant_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    errors, ended = [KeyError("x"), InvariantViolation("slots 5 and 6")], []

    def fails(*_: object) -> None:
        raise errors[0]

    with RawNodetoolTrial(2, nodes=1, replication=1) as trial:
        trial.simulation.expected = lambda _, error: ended.append(str(error)) is None
        monkeypatch.setattr(type(trial.state()), "database_of", fails)
        while errors:
            assert not ended
            assert "internal error" in trial.send_line(b'{"command": "partition", "path": "root.x"}')["error"]
            trial.simulation.run_until(500)
            errors.pop(0)
        assert ended == ["slots 5 and 6"]
