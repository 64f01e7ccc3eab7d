"""The state of a run: the two clusters, what the operator has defined in them, and the model of their rows."""

from __future__ import annotations

from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random

from tests.installation.cluster import Cluster
from tests.installation.copies import CopyModel
from tests.installation.interfaces import insert_statement
from tests.installation.line import Line
from tests.installation.model import Change, Insert, Key, Row, States, TableModel
from tests.installation.presets import WEEK
from tests.installation.queries import ALL_ROWS, DOORS, HOUR, MATERIALIZED_VIEWS, MINUTE, TEMPS, Condition, Result
from tests.installation.sessions import Sessions, password_of, retry

SITES = ("north", "south", "east")
FIRST_NAMES = {"table": "cold.rooms", **{name: name for name in Row._fields[1:]}}
HISTORY_HOURS = 6
# Past rows lie at the start of their hour. A TTL that ends just after them hides no further row during a run.
FILLED_MS = 15 * MINUTE
LINE_CHARS_MAX = 260
FEW_DELETES = 3  # per day, at a center that holds deletes
ARCHIVE_WEEKS = 6
DOCUMENT_BYTES = 20_000  # a smaller file is verified whenever it is opened


@dataclass
class SideRows:
    """The content of a side table. One client changes it, so each row has one state."""

    oldest_age: int  # that has not expired
    live: dict[Key, Row] = field(default_factory=dict)
    expired: list[Row] = field(default_factory=list)
    held_from: int | None = None  # the number of rows that had expired when its view over HOLD was created


@dataclass
class Definitions:
    """Everything besides the table's rows that a full restore puts back."""

    oldest_hour: int  # the start of the first hour that has not expired
    names: dict[str, str] = field(default_factory=FIRST_NAMES.copy)
    temp_type: str = "INT32"
    customer_sites: set[str] = field(default_factory=lambda: {"north"})
    granted_tags: list[str] = field(default_factory=lambda: ["site"])  # the names in the customer's conditions
    second_site_tag: str = "site"  # the name in the table when the customer last got its second site
    expired: list[Row] = field(default_factory=list)  # the materialized views and the center keep these
    models: dict[str, str | None] = field(default_factory=dict)  # an attribute, by unit
    secrets: dict[str, str] = field(default_factory=dict)  # by unit; the others have chosen passwords
    secret_name: str = ""
    side_tables: dict[str, SideRows] = field(default_factory=dict)
    documents: Result = field(default_factory=list)


@dataclass
class Backup:
    states: States
    definitions: Definitions


@dataclass
class CenterModel:
    """What makes the center's table differ from the edge's."""

    own_rows: list[Row] = field(default_factory=list)  # loaded there, under the edge's name
    range_deletes: list[Condition] = field(default_factory=list)  # only these may remove such rows
    has_view_break: bool = False  # it may then keep any earlier row of a materialized view
    other_sites_rows: list[Row] = field(default_factory=list)
    own_view_rows: Result = field(default_factory=list)  # in its copy of the hourly view
    models: dict[str, str | None] = field(default_factory=dict)  # the edge's attributes at the last check
    copies: dict[str, CopyModel] = field(default_factory=dict)  # by table

    @property
    def has_lost(self) -> bool:
        return any(copy.has_lost for copy in self.copies.values())


@dataclass(eq=False)
class Refusal:
    """A time in which the operator has made valid writes fail, for one unit or for all."""

    unit: str = ""
    has_ended: bool = False


class Installation:
    """An edge with the table `cold.rooms`, and a center that receives it as `fleet.rooms`."""

    def __init__(self, edge: Cluster, center: Cluster, seed: int, units: list[str], line: Line | None) -> None:
        self.line = line  # in the simulation
        self.now_ms = edge.world.clock.wall_ms
        self.start_ms = self.now_ms()
        self.history: list[str] = []
        self.counts: Counter[str] = Counter()
        self.edge = Sessions(edge, Random(f"edge:{seed}"), lambda: self.defined.names, self.note)
        self.edge.password_of = lambda user: self.defined.secrets.get(user) or password_of(user)
        self.center = Sessions(
            center,
            Random(f"center:{seed}"),
            lambda: FIRST_NAMES | {"table": "fleet.rooms"},
            lambda text: self.note(f"at the center, {text}"),
        )
        self.sites = {unit: SITES[number % len(SITES)] for number, unit in enumerate(units)}
        self.current_hour = self.start_ms - self.start_ms % HOUR
        self.defined = Definitions(self.current_hour - HISTORY_HOURS * HOUR)
        self.table = TableModel()
        self.rows: list[Row] = []  # as of the last check
        self.at_center = CenterModel(copies={"rooms": CopyModel(self.start_ms)})
        self.backup: Backup | None = None
        self.restores = 0  # that have replaced the table
        self.refusals: list[Refusal] = []
        self.waiting: list[Insert] = []  # acknowledged by MQTT during a refusal, so due only after the next replay
        self.renames: list[tuple[str, str]] = []  # of this round: the statements that undo and repeat each
        self.damaged_node = 0  # only one disk is faulty, so that an intact copy survives the loss of another node
        self._used_times: set[int] = set()

    def note(self, text: str) -> None:
        self.history.append(f"{(self.now_ms() - self.start_ms) / 1000:7.2f}  {text[:LINE_CHARS_MAX]}")

    def new_row(self, rng: Random, unit: str, time: int) -> Row:
        """Return a reading at the first time from `time` on that no other has."""
        while time in self._used_times:
            time += 1
        self._used_times.add(time)
        return Row(time, self.sites.get(unit, SITES[0]), unit, rng.choice(TEMPS), rng.choice(DOORS))

    def late_time(self, rng: Random) -> int:
        """Return a past time, but none in the oldest hour, which the present round can hide or expire."""
        return rng.randrange(self.defined.oldest_hour + HOUR, self.current_hour, HOUR) + rng.randrange(FILLED_MS)

    def example(self, rng: Random) -> Row:
        """Return a row for a condition to select."""
        return rng.choice(self.rows or [self.new_row(rng, "none", self.start_ms)])

    @contextmanager
    def refusing(self, unit: str = "") -> Iterator[None]:
        refusal = Refusal(unit)
        self.refusals.append(refusal)
        yield
        refusal.has_ended = True

    # --- statements that the set-up and the steps share ---------------------------------------------------------------

    async def change(self, change: Change, statement: str, user: str = "root") -> None:
        self.table.begin(change)
        self.table.acknowledge(change, was_resent=await self.edge.execute(statement, user))

    async def insert(self, rows: list[Row]) -> None:
        await self.change(Insert({row.key: row for row in rows}), insert_statement(rows))

    async def create_user(self, user: str) -> None:
        self.defined.secrets.pop(user, None)
        await self.edge.execute(f"CREATE USER {user} '{password_of(user)}'", repeated="already exists")

    async def issue_secrets(self) -> None:
        """Give all devices new secrets, which they use from their next connection on."""

        async def attempt() -> None:
            await self.drop_unused_secrets()  # the result of an earlier attempt may be lost
            name = f"s{self.now_ms():x}"
            rows = await self.edge.query_once(f"CREATE SECRET {name} FOR USER {', '.join(self.sites)}")
            self.defined.secrets = {row["User"]: row["Secret"] for row in rows}
            self.defined.secret_name = name
            self.note(f"the devices have the secrets {name}")

        await retry("CREATE SECRET", attempt)

    async def drop_unused_secrets(self) -> None:
        units = ", ".join(self.sites)
        names = {
            row["Name"] for row in await self.edge.records(f"SHOW SECRETS FOR USER {units}") if row["Kind"] == "secret"
        }
        for name in sorted(names - {self.defined.secret_name}):
            await self.edge.execute(f"DROP SECRET IF EXISTS {name} FOR USER {units}")

    async def replay(self) -> None:
        (counts,) = await self.edge.records("REPLAY MQTT MESSAGES")
        self.note(f"root: REPLAY MQTT MESSAGES returns {counts}")
        self.counts["replayed"] += counts["replayed"]

    async def keep_from(self, hour: int) -> None:
        """Set a TTL that hides the rows before an hour."""
        cutoff = hour - HOUR + FILLED_MS + MINUTE
        await self.edge.execute(f"ALTER TABLE {{table}} SET PROPERTIES TTL={self.now_ms() - cutoff}")

    async def define_views(self) -> None:
        await self.edge.execute(f"CREATE OR REPLACE VIEW cold.saved AS {ALL_ROWS.sql}")
        for name, query in MATERIALIZED_VIEWS.items():
            await self.edge.execute(f"CREATE OR REPLACE MATERIALIZED VIEW cold.{name} AS {query.sql}")

    async def admit_devices(self) -> None:
        """Define the grant and the MQTT rule of the devices, with the present names."""
        await self.edge.execute("GRANT INSERT ON TABLE {table} WHERE {unit} = current_user TO ROLE devices")
        await self.edge.execute(
            "CREATE OR REPLACE MQTT RULE rooms TOPIC 'json/{{{site}}}/{{{unit}}}' INTO {table} WITH (time='t')"
        )

    async def set_up(self, rng: Random, *, holds_deletes: bool) -> None:
        options = "tag='origin'" + f", deletes_per_day={FEW_DELETES}" * holds_deletes
        await self.center.until_serving()
        await self.center.execute(f"CREATE USER gateway '{password_of('gateway')}'")
        await self.center.execute(f"CREATE SITE depot USER gateway INTO DATABASE fleet WITH ({options})")
        await self.set_up_edge(rng)

    async def _fill_archive(self, rng: Random) -> None:
        """Write a table that no client reads before the end of the run, so that damage to it stays unnoticed."""
        await self.edge.execute("CREATE DATABASE IF NOT EXISTS archive")
        await self.edge.execute("CREATE TABLE IF NOT EXISTS archive.documents (content TEXT)")
        for age in range(1, ARCHIVE_WEEKS + 1):
            document = (self.current_hour - age * WEEK, b64encode(rng.randbytes(DOCUMENT_BYTES)).decode())
            self.defined.documents.append(document)
            await self.edge.execute(f"INSERT INTO archive.documents (time, content) VALUES {document}")

    async def set_up_edge(self, rng: Random) -> None:
        edge = self.edge
        await edge.until_serving()
        await edge.execute("CREATE DATABASE IF NOT EXISTS cold")
        await edge.execute(
            "CREATE TABLE IF NOT EXISTS {table} (site TAG, unit TAG, model ATTRIBUTE, temp INT32, door STRING)"
        )
        await self.keep_from(self.defined.oldest_hour)
        await edge.nodetool("erase-expired")
        await self.define_views()

        await edge.execute("CREATE ROLE devices", repeated="already")
        await self.admit_devices()
        if edge.cluster.machines is None:  # real processes begin with the previous release, which has no secrets
            for unit in self.sites:
                await self.create_user(unit)
                await edge.execute(f"GRANT ROLE devices TO {unit}", repeated="already")
        else:
            await edge.execute(f"CREATE USERS {', '.join(self.sites)} WITH ROLE devices")
            await self.issue_secrets()
        await self.create_user("acme")
        await edge.execute("GRANT ALL ON DATABASE cold WHERE site = 'north' TO USER acme")

        hours = range(self.defined.oldest_hour, self.current_hour, HOUR)
        units = list(self.sites) * rng.choice((1, 3, 8))
        await self.insert(
            [self.new_row(rng, unit, hour + rng.randrange(FILLED_MS)) for hour in hours for unit in units]
        )
        await self._fill_archive(rng)
        await edge.execute("FLUSH")
        host, port = self.center.cluster.address(self.center.cluster.members[0], "web")
        login = f"USER gateway PASSWORD '{password_of('gateway')}'"
        await edge.execute(f"CREATE LINK IF NOT EXISTS up FOR DATABASE cold TO 'http://{host}:{port}' {login}")
