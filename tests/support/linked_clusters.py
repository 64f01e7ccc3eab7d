"""A simulated edge and center for scripted tests of links.

with LinkedClusters() as pair:
    pair.edge("CREATE TABLE meters (meter TAG, kw DOUBLE)")
    pair.link()
    pair.wan.is_cut = True
    pair.edge("INSERT INTO meters VALUES (1, 'a', 2.0)")
    pair.wait(60_000)
    pair.wan.is_cut = False
    pair.flush()
    assert pair.center("SELECT * FROM meters") == [(1, "north", "a", 2.0)]

`pair.run(...)` runs the accidents of `SimulatedCluster`: `back_up`, `restore`, `roll_back`, `wipe`, `grow`, `shrink`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Self

from iotdb_cluster.links import messages
from tests.simulator.world import Simulation
from tests.support.link_ends import Record, SimulatedCluster
from tests.support.simulated_wan import Fate, SimulatedWan

LIMIT_MS = 300_000
WEEK_MS = 604_800_000
PASSWORD = "secret-123456"


class ScriptedCluster(SimulatedCluster):
    """A cluster that executes a statement when it is called, and returns the rows as tuples."""

    def __call__(self, statement: str, *, tables: bool = True) -> list[tuple[Any, ...]]:
        return [tuple(record.values()) for record in self.records(statement, tables=tables)]

    def records(self, statement: str, *, tables: bool = True) -> list[Record]:
        """Execute a statement, and return its rows as dicts by column name."""
        return self.simulation.run(self.execute(statement, tables=tables), LIMIT_MS)

    def restart(self) -> None:
        """Cut the power of all nodes, and wait until they serve again."""
        for name in self.members:
            self.crash(name)
            self.start(name)
        self.simulation.run(self.until_serving(), LIMIT_MS)


class LinkedClusters:
    """An `edge` with the database `plant`, and a `center` with the site `north` in the database `fleet`.

    `edge_settings` and `center_settings` override those of the nodes. `site_options` is the list after WITH.
    """

    def __init__(
        self,
        seed: int = 1,
        *,
        edge_nodes: int = 1,
        center_nodes: int = 1,
        edge_settings: dict[str, Any] | None = None,
        center_settings: dict[str, Any] | None = None,
        site_options: str = "tag='site'",
    ) -> None:
        self.simulation = Simulation(seed)
        common = {"partition_interval_ms": WEEK_MS}
        self.center = ScriptedCluster(self.simulation, 51, center_nodes, "fleet", **common | (center_settings or {}))
        self.wan = SimulatedWan(self.center)
        self.edge = self.add_edge(1, edge_nodes, **common | (edge_settings or {}))
        self.run(self.center.until_serving())
        self.add_site("north", site_options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.simulation.close()

    def add_edge(self, first: int, nodes: int = 1, **settings: Any) -> ScriptedCluster:
        """Start an edge whose nodes are numbered from `first` on, which must be below 50."""
        edge = ScriptedCluster(self.simulation, first, nodes, "plant", **settings)
        edge.open_channel = self.wan.open_channel
        self.run(edge.until_serving())
        edge("CREATE DATABASE plant")
        return edge

    def add_site(self, name: str, options: str = "tag='site'") -> None:
        self.center(f"CREATE USER {name}_gw '{PASSWORD}'")
        self.center(f"CREATE SITE {name} USER {name}_gw INTO DATABASE fleet WITH ({options})")

    def link(
        self, options: str = "", scope: str = "DATABASE plant", site: str = "north", edge: ScriptedCluster | None = None
    ) -> None:
        """Create the link `center` at an edge."""
        login = f"USER {site}_gw PASSWORD '{PASSWORD}'"
        suffix = f" WITH ({options})" if options else ""
        (edge or self.edge)(f"CREATE LINK center FOR {scope} TO 'https://center.test' {login}{suffix}")

    def accept_new_edge(self, site: str = "north") -> None:
        """Let the next link with a new identity take over a site."""
        self.center(f"ALTER SITE {site} ACCEPT NEW EDGE")

    def flush(self) -> None:
        self.edge("FLUSH LINK center")

    def next_request(self, kind: type[messages.Request], fate: Fate) -> None:
        """Give the next request of a kind this fate, and deliver all others. An `Append` counts only if it has rows."""

        def fate_of(body: bytes) -> Fate:
            request = messages.decode_request(body)
            if not isinstance(request, kind) or (isinstance(request, messages.Append) and not request.batches):
                return Fate.DELIVERED
            self.wan.fate_of = lambda _: Fate.DELIVERED
            return fate

        self.wan.fate_of = fate_of

    def requests(self) -> list[messages.Request]:
        """Return all requests that were sent so far, including lost ones."""
        return [messages.decode_request(request.body) for request in self.wan.requests]

    # --- time ---------------------------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """The wall-clock time at the edge."""
        return self.simulation.nodes[self.edge.members[0]].clock.wall_ms()

    def advance_clocks(self, duration_ms: int) -> None:
        """Set all wall clocks forward, which costs no CPU time."""
        for node in self.simulation.nodes.values():
            node.clock.jump(duration_ms)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self.simulation.run(work, LIMIT_MS)

    def wait(self, until: float | Callable[[], bool], limit_ms: float = 60_000) -> None:
        """Run for some virtual milliseconds, or until a condition holds. The condition must not run statements."""
        self.simulation.run_until(until, limit_ms)
