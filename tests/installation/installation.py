"""The state of a run: the two clusters, what the operator has defined in them, and the model of their rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from itertools import chain
from random import Random

from tests.installation.cluster import Cluster
from tests.installation.copies import CopyModel
from tests.installation.firmware import Firmware
from tests.installation.forms import Forms
from tests.installation.inbox import Inbox
from tests.installation.interfaces import INTERFACES, Batch, Interface
from tests.installation.line import Line
from tests.installation.model import DOORS, SITES, TEMPS, Change, Insert, Key, Row, States, TableModel
from tests.installation.queries import Condition
from tests.installation.sessions import CLIENTS, Sessions, password_of, retry
from tests.installation.state import FIRST_NAMES, Backup, CenterModel, Definitions, Round
from tests.installation.subjects import Subject
from tests.installation.times import FILLED_BEFORE, HOUR, HOURS, Times, Windows, cutoff_before
from tests.installation.webhooks import Webhook
from tests.installation.wire import RequestFailed

HISTORY_HOURS = 6
LIVE_HOURS_MIN = 2
LINE_CHARS_MAX = 320
REPEATED_CORRECTION = "has already been applied"


class Installation:
    """An edge with the table `cold.rooms`, and a center that receives it as `fleet.rooms`."""

    def __init__(
        self,
        edge: Cluster,
        center: Cluster,
        seed: int,
        partitions: Sequence[Windows],
        webhook: Webhook,
        line: Line | None,
    ) -> None:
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
        self.sites = {unit: SITES[number % len(SITES)] for number, unit in enumerate(INTERFACES)}
        self.forms = Forms.draw(Random(f"forms:{seed}"), self.sites)
        self.times = Times(partitions)
        self.current_hour = HOURS.start(self.start_ms)
        self.defined = Definitions(self.current_hour - HISTORY_HOURS * HOUR)
        self.table = TableModel()
        self.rows: list[Row] = []  # as of the last check
        self.at_center = CenterModel(copies={"rooms": CopyModel(self.start_ms)})
        self.inbox = Inbox(webhook)
        self.backup: Backup | None = None
        self.restores = 0  # that have replaced the table
        self.damaged_node = 0  # only one disk is faulty, so that an intact copy survives the loss of another node
        self.round = Round(Subject.NONE, Subject.NONE, {}, 0)
        self._used_keys: set[Key] = set()

    def note(self, text: str) -> None:
        self.history.append(f"{(self.now_ms() - self.start_ms) / 1000:7.2f}  {text[:LINE_CHARS_MAX]}")

    @property
    def next_oldest_hour(self) -> int:
        """The first hour that stays after a shorter TTL or a purge."""
        return min(self.defined.oldest_hour + HOUR, self.current_hour - LIVE_HOURS_MIN * HOUR)

    @property
    def expected_rejections(self) -> int:
        """How often the steps have given the edge a reason to reject requests."""
        return len(self.edge.refusals.begun) + self.counts["bad_requests"]

    @contextmanager
    def in_round(self, changes: Subject, needs: Subject) -> Iterator[None]:
        """Begin a round. No row may arrive in the times that its steps can hide, expire or freeze."""
        writable_from = self.defined.oldest_hour - FILLED_BEFORE + HOUR * (Subject.TTL in changes)
        for view in self.defined.direct_views.values():
            if Subject.FROZEN in changes:
                writable_from = max(writable_from, view.end_of_frozen(self.next_oldest_hour + 1))
            elif Subject.CLOCKS in changes:
                writable_from = max(writable_from, view.frozen_before)
        with self.table.watch() as states:
            self.round = Round(changes, needs, states, writable_from)
            yield
        self.at_center.copies["rooms"].record(chain.from_iterable(states.values()))

    def snapshot(self, states: States) -> Backup:
        """Return what a backup or a copy of the disks has, if it has ended just now."""
        definitions = deepcopy(self.defined)
        definitions.unchecked_states = dict(self.round.states)
        definitions.trial_columns |= self.round.trial_columns
        return Backup(states, definitions)

    def record_range_delete(self, condition: Condition) -> None:
        """Record a delete by times and tags, which also selects rows that no query of the edge returns."""
        self.at_center.range_deletes.append(condition)
        self.defined.hidden = [row for row in self.defined.hidden if not condition.holds(row)]

    def new_row(self, rng: Random, unit: str, time: int) -> Row:
        """Return a reading at the first time from `time` on at which its unit has none."""
        while (time, unit) in self._used_keys:
            time += 1
        self._used_keys.add((time, unit))
        return Row(time, self.sites.get(unit, SITES[0]), unit, rng.choice(TEMPS), rng.choice(DOORS))

    def past_row(self, rng: Random, unit: str, low: int, end: int) -> Row:
        while ((time := self.times.row_time(rng, low, end)), unit) in self._used_keys:
            continue
        return self.new_row(rng, unit, time)

    def late_row(self, rng: Random, unit: str) -> Row:
        """Return a past reading. The oldest ones are more likely, because they depend on expired rows."""
        low = self.round.writable_from
        return self.past_row(rng, unit, low, min(self.start_ms, low + rng.choice((1, 7, 7)) * HOUR))

    def example(self, rng: Random) -> Row:
        """Return a row for a condition to select."""
        return rng.choice(self.rows or [self.new_row(rng, "session", self.start_ms)])

    # --- requests that the set-up and the steps share -----------------------------------------------------------------

    async def alter(self, rng: Random, statement: str) -> None:
        """Change a definition as any user who may, through any client."""
        await self.edge.execute(statement, rng.choice(("root", "engineer")), client=rng.choice(list(CLIENTS)))

    def _begin(self, change: Change) -> None:
        self.table.begin(change)
        times = [time for time, _ in change.written_keys(self.table.states)]
        for view in self.defined.direct_views.values():
            view.note_writes(times)

    async def change(self, rng: Random, change: Change, statement: str, user: str = "") -> None:
        """Change rows through any client, by default as any user who may change all."""
        self._begin(change)
        user = user or rng.choice(("root", "clerk"))
        client = rng.choice(list(CLIENTS))
        was_resent = await self.edge.execute(statement, user, repeated=REPEATED_CORRECTION, client=client)
        self.table.acknowledge(change, was_resent=was_resent)

    async def deliver(self, rows: Sequence[Row], user: str, interface: Interface, firmware: Firmware) -> int:
        """Send rows until they are acknowledged, and return the number of resends."""
        insert = Insert({row.key: row for row in rows})
        resends = -1

        async def attempt() -> bool:
            nonlocal resends
            resends += 1
            restores = self.restores
            batch = Batch(firmware.names(self.defined.names), rows, self.forms.json)
            with self.edge.refusals.checking(user, interface.write.__name__) as refusals:
                await interface.write(self.edge.login(interface.port, user), batch)
            if self.restores != restores:
                raise RequestFailed("the acknowledgement may be that of the lost table")
            return interface.port == "mqtt" and any(refusal.keeps_messages for refusal in refusals)

        self._begin(insert)
        if await retry(f"a write of {user}", attempt):
            self.round.waiting.append(insert)
        else:
            self.table.acknowledge(insert, was_resent=resends > 0)
        return resends

    async def replay(self, selection: str = "") -> None:
        (counts,) = await self.edge.records(f"REPLAY MQTT MESSAGES {selection}")
        self.note(f"root: REPLAY MQTT MESSAGES {selection} returns {counts}")
        self.counts["replayed"] += counts["replayed"]

    async def keep_from(self, rng: Random, hour: int) -> None:
        """Set a TTL that hides the rows before an hour."""
        self.defined.ttl_ms = self.now_ms() - cutoff_before(hour)
        await self.alter(rng, f"ALTER TABLE {{table}} SET PROPERTIES TTL={self.defined.ttl_ms}")
