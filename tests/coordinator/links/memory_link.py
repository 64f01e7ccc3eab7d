"""The real sender and receiver of a link, on nodes in memory. Times are exact, and a scenario costs milliseconds."""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import count, pairwise
from types import SimpleNamespace
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.transport.link_messages import AWAIT_LINK, AwaitLink, LinkOutcome
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.link_records import Link, LinkOptions, Site
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, unite
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.links import listings
from iotdb_cluster.coordinator.links.jobs import LinkJobs
from iotdb_cluster.coordinator.links.receiver import SiteReceiver
from iotdb_cluster.data import link_selections
from iotdb_cluster.data.link_tracking import TableChanges
from iotdb_cluster.links import messages
from iotdb_cluster.meta import META_GROUP, commands
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.layout import attribute_key
from tests.coordinator.links.memory_nodes import Cells, MemoryNode, link_rows
from tests.simulator.world import Simulation
from tests.support.link_rows import mapping_of

COLUMNS = TableColumn("meter", ClientType.STRING, Category.TAG), TableColumn("kw", ClientType.STRING, Category.FIELD)
MODEL = TableColumn("model", ClientType.STRING, Category.ATTRIBUTE)
DELETES_PER_DAY = 10
TURNS_MAX = 50_000  # of the event loop in one test


@dataclass
class Exchange:
    """A request with its time and size, and its response if it got one."""

    sent_ms: float
    request: messages.Request
    size: int
    response: messages.Response | None = None


class MemoryLink:
    """An edge, a center and the channel between them.

    `intercept` may return an error or a response in place of the center's, or a function that alters the center's.
    """

    def __init__(self, simulation: Simulation, precision: str) -> None:
        self.simulation = simulation
        turns = count()
        simulation.check_turn = lambda: check(next(turns) < TURNS_MAX, "the link never rests")
        self.edge = MemoryNode(replace(simulation.world("edge"), open_channel=lambda _: self), "ms")
        self.center = MemoryNode(simulation.world("center"), precision)
        self.jobs = LinkJobs(self.edge.services)
        self.receiver = SiteReceiver(self.center.services)
        self.session = SimpleNamespace(user="gateway", has_ended=False)
        self.exchanges: list[Exchange] = []
        self.intercept: Callable[[messages.Request], Any] = lambda _: None
        self.round_trip_ms = 10
        self.center.apply(commands.CreateUser("gateway", "hash"))
        self.center.apply(commands.CreateSite(Site("north", "gateway", "plant", "site", DELETES_PER_DAY), False))
        self.edge.apply(commands.ChangeTables.of(changes.CreateDatabase("plant")))
        self.create("meters")

    def start(self, **options: Any) -> None:
        link = Link("center", "plant", None, "https://center.test", "gateway", "secret", LinkOptions(**options))
        self.edge.apply(commands.CreateLink(structs.replace(link, created_ms=self.edge.clock.wall_ms()), False))

    def restart_sender(self) -> None:
        for job in self.edge.jobs.values():
            job.cancel()
        self.wait(0.001)

    def wait(self, seconds: float) -> None:
        self.simulation.run(self.edge.start_jobs())
        self.simulation.run_until(1000 * seconds)

    async def post(self, body: bytes, _: float) -> bytes:
        request = messages.decode_request(body)
        if messages.version_of(body) == messages.VERSION_1:
            assert not isinstance(request, messages.Bundle)
            assert getattr(request, "scope", None) is None
        else:
            assert not isinstance(request, messages.Hello)
        self.exchanges.append(exchange := Exchange(self.simulation.now_ms, request, len(body)))
        await asyncio.sleep(self.round_trip_ms / 1000)
        if (outcome := self.intercept(request)) is None or callable(outcome):
            response = await asyncio.shield(self.receiver.receive(self.session, body))
            assert messages.version_of(response) <= messages.version_of(body)
            outcome = (outcome or (lambda unchanged: unchanged))(messages.decode_response(response))
        if isinstance(outcome, Exception):
            raise outcome
        exchange.response = outcome
        return outcome if isinstance(outcome, bytes) else messages.encode(outcome)

    async def close(self) -> None: ...

    def respond_to(self, kind: type, *outcomes: object) -> None:
        """Intercept the next requests of a kind, one for each outcome."""
        remaining = iter(outcomes)
        self.intercept = lambda request: next(remaining, None) if isinstance(request, kind) else None

    def sent(self, kind: type) -> list:
        return [item.request for item in self.exchanges if isinstance(item.request, kind)]

    def pauses_s(self, kind: type) -> list[int]:
        """Return the rounded times between the requests of a kind."""
        times_ms = [item.sent_ms for item in self.exchanges if isinstance(item.request, kind)]
        return [round((later - earlier) / 1000) for earlier, later in pairwise(times_ms)]

    # --- statements ---------------------------------------------------------------------------------------------------

    def create(self, name: str, *columns: TableColumn) -> None:
        self.edge.apply(commands.ChangeTables.of(changes.CreateTable("plant", name, COLUMNS + columns)))

    def table(self, name: str = "meters") -> Table:
        return self.edge.state.tables.get("plant", name)

    def insert(self, times: Iterable[int], kw: bytes = b"1", meters: str = "a", name: str = "meters") -> None:
        table, group = self.table(name), self.edge.group
        cells = {(meter, time): {"kw": kw} for time in times for meter in meters}
        self.edge.store.put(table.id, cells)
        block = link_rows(mapping_of(table), cells).tablet(mapping_of(table))
        group.log.append((self.edge.state.table_storage(table.storage_path).id, block))
        if tracked := group.tracked.get(table.id):
            written = tuple(link_selections.written_cells([block], tracked.outdated_before))
            changed = unite([((time, time),) for _, time in cells])
            group.pending[table.id] |= TableChanges(changed=changed, selections=written)

    def lose_buffer(self) -> None:
        self.edge.group.buffered_from = len(self.edge.group.log)

    def delete(self, low: int, high: int, meter: str = "", name: str = "meters", *, is_recorded: bool = True) -> None:
        table, stored = self.table(name), self.rows(self.edge, name)
        for key in [key for key in stored if low <= key[1] <= high and meter in ("", key[0])]:
            del stored[key]
        pattern = PathPattern((*table.storage_path.split("."), f"v{meter}" if meter else "*", "*"))
        selected = TableChanges(selections=(link_selections.deleted_series([pattern], low, high),))
        self.edge.group.pending[table.id] |= selected if is_recorded else TableChanges(deleted=((low, high),))

    def set_model(self, name: str, meter: str, model: bytes | None) -> None:
        table = self.table(name)
        self.rows(self.edge, name, True)[meter, 0] = {"model": model} if model else {}
        values = {attribute_key(table.by_name["model"]): {f"{table.storage_path}.v{meter}": model}}
        removed = tuple(link_selections.changed_attributes(values, removes=True))
        self.edge.group.pending[table.id] |= TableChanges((), (), (), True, False, not model, removed)

    def decide(self, *, accepts: bool) -> None:
        self.center.apply(commands.DecideDeletes("north", accepts, 0))

    async def ask(self, ticket: str, verified: Intervals | None = None) -> LinkOutcome:
        request = AwaitLink(self.record.id, ticket, verified)
        return await self.edge.send_to_leader(META_GROUP, AWAIT_LINK, request, self.edge.write_deadline())

    def flush(self, verified: Intervals | None = None) -> LinkOutcome:
        for _ in range(100):
            outcome = self.simulation.run(self.ask("ticket", verified))
            if outcome.is_done or outcome.error:
                assert outcome.is_done == (outcome.error is None)
                return outcome
        raise AssertionError("the link does not finish")

    def verify(self, times: Intervals = ALL_TIME) -> tuple[int, ...]:
        """Return the compared, repaired, surplus and kept rows of all tables."""
        counts = [(table.rows, table.repaired, table.surplus, table.kept) for table in self.flush(times).tables]
        return tuple(map(sum, zip(*counts, strict=True)))

    # --- observations -------------------------------------------------------------------------------------------------

    @property
    def record(self) -> Link:
        return self.edge.state.links.named("center")

    @property
    def site(self) -> Site:
        return self.center.state.sites.named("north")

    def rows(self, node: MemoryNode, name: str = "meters", of_attributes: bool = False) -> Cells:
        table = node.state.tables.get("plant", name)
        return node.store.cells[table and table.id, of_attributes]

    def differences(self, name: str = "meters", of_attributes: bool = False) -> set[tuple[str, int]]:
        unit = 1 if self.center.settings.timestamp_precision == "ms" else 1000
        edge, center = (self.rows(node, name, of_attributes) for node in (self.edge, self.center))
        center = {(meter, time / unit): row for (meter, time), row in center.items()}
        return {key for key in edge | center if edge.get(key, {}) != center.get(key, {})}

    def assert_equal(self) -> None:
        """Flush the link, and check the rows, the trackers and both statuses. Then forget the exchanges."""
        began_ms = self.edge.clock.wall_ms()
        assert self.flush().error is None
        for table in self.edge.state.tables.tables("plant"):
            assert not self.differences(table.name) | self.differences(table.name, True)
        assert not any(self.edge.group.claimed.values())
        for status in (self.show(), self.show(listings.sites_result)):
            assert (status["state"], status["error"], status["held_deletes"]) == ("CURRENT", None, 0)
            assert began_ms <= status["complete_until"]
            assert status.get("unsent") is None
        self.exchanges.clear()

    def show(self, listing: Callable = listings.links_result) -> dict[str, Any]:
        """Return the first row of SHOW LINKS, or of a listing at the center."""
        result = self.simulation.run(listing(self.edge if listing is listings.links_result else self.center))
        row = (column.tolist()[0] for column in self.simulation.run(result.fetch(1)).columns)
        cells = (cell.decode() if isinstance(cell, bytes) else cell for cell in row)
        return dict(zip(result.header.columns, cells, strict=True))
