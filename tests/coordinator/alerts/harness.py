"""A simulated cluster whose messages are recorded, with a table of cold rooms."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from iotdb_cluster.runtime.world import World
from tests.simulator.checked_node import CheckedNode
from tests.simulator.nodes import node_name
from tests.support.recorded_messages import RecordingMessenger
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

HOOK = "https://hooks.example/s3cret"
SECOND = 1_000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR


class AlertTrial(Trial):
    """A cluster with the table `plant.rooms` and the receiver `hook`. `sql` is a session of the administrator."""

    def __init__(self, seed: int = 1, nodes: int = 1, **changes: Any) -> None:
        self.messenger = RecordingMessenger()
        super().__init__(seed, nodes, **{"replication": min(nodes, 3), **changes})
        self.sql = SqlSession(self)
        self.sql("CREATE DATABASE plant")
        self.sql(
            "CREATE TABLE rooms (site TAG, unit TAG, max_temp ATTRIBUTE, temp DOUBLE, load INT32, door BOOLEAN, "
            "mode STRING)"
        )
        self.sql(f"CREATE RECEIVER hook URL '{HOOK}'")

    def add(self, number: int) -> None:
        async def main(world: World) -> None:
            node = self.nodes[number] = CheckedNode(replace(world, messenger=self.messenger), self.settings(number))
            await node.run()

        self.simulation.add_node(node_name(number), main)

    @property
    def leader(self) -> int:
        self.until(lambda: any(node.context.meta.leads for node in self.built()))
        return next(node.context.id for node in self.built() if node.context.meta.leads)

    @property
    def now(self) -> int:
        return self.nodes[self.leader].context.world.clock.wall_ms()

    def wait(self, duration_ms: float) -> None:
        self.simulation.run_until(duration_ms)

    def write(
        self, unit: str, *readings: tuple[int, float], site: str = "north", sql: SqlSession | None = None
    ) -> None:
        """Insert temperatures of one device, each with its age in ms."""
        now = self.now
        rows = ", ".join(f"({now - age_ms}, '{site}', '{unit}', {temp})" for age_ms, temp in readings)
        (sql or self.sql)(f"INSERT INTO rooms (time, site, unit, temp) VALUES {rows}")

    def told(self, url: str = HOOK) -> list[tuple[str, str]]:
        """Return the unit and the state of each episode that a webhook has got."""
        return [(episode["tags"]["unit"], episode["state"]) for episode in self.messenger.episodes(url)]

    def until_told(self, *expected: tuple[str, str], within_ms: float = 30 * SECOND, url: str = HOOK) -> None:
        """Wait for as many episodes as are expected, and compare them."""
        self.poll(lambda: len(self.told(url)) >= len(expected), within_ms)
        assert self.told(url) == list(expected)
