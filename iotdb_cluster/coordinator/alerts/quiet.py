"""Recognizes the rounds of an alert that would find nothing to do. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from iotdb_cluster.alerts.spans import TIME_MAX
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import TrackerResponse
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.clock import Clock
from iotdb_cluster.coordinator.alerts.episodes import EpisodeStore
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import AlertRule, Table

QUIET_MS_MAX = tunable(6 * HOUR_MS, tests=(0,))  # for which rounds are skipped


class QuietPeriod:
    """The times in which only a change of rows, or of the `inputs`, can affect the episodes of an alert on values."""

    def __init__(self, node: NodeContext, alert: Table, search: DeviceSearch, store: EpisodeStore) -> None:
        self._node = node
        self._alert = alert
        self._search = search
        self._store = store
        self._inputs: object = None
        self._first = -TIME_MAX
        self.claims: Mapping[int, tuple[int, int, int]] = {}
        self.times = range(0)

    def end(self) -> None:
        self.times = range(0)

    def inputs(self, claims: Mapping[int, object]) -> object:
        """Return what a round depends on besides the time and the changes of rows. `claims` are by data group."""
        state = self._node.meta.state
        rule = state.tables.current(self._alert).alert
        return claims, state.members_changed, state.losses[-1:], rule and (rule.exemptions, rule.receivers)

    async def begin(self, inputs: object, rule: AlertRule, first: int, clock: Clock) -> None:
        """Begin a period after a complete round without changes, which has evaluated the readings from `first` on."""
        if any(mute.end > clock.now for mute in rule.exemptions if not mute.is_retirement):
            return  # its end can make an episode news
        ends = [clock.now + from_ms(QUIET_MS_MAX, self._node.settings.timestamp_precision)]
        ends.append(self._store.next_episode(rule.delay))
        ends += (retirement.start for retirement in rule.retirements if retirement.start > clock.now)
        if (next_row := await self._search.first_row_time(ALL_GROUPS, clock.last_read + 1, TIME_MAX)) is not None:
            ends.append(next_row - (clock.last_read - clock.now))
        self._inputs, self._first, self.times = inputs, first, range(clock.now, min(ends))

    def lasts(self, responses: Sequence[TrackerResponse], first: int, clock: Clock) -> bool:
        """Return whether a round can be skipped. `responses` are those of all data groups, in their order."""
        groups = self._node.meta.state.groups
        if clock.now not in self.times or len(groups) != len(responses):
            return False
        trackers = [response.tracker for response in responses if response.tracker and not response.is_receiving]
        if any(tracker.has_changes_within(first, self.times.start - 1) for tracker in trackers):
            return False
        self.claims = {group.id: tracker.claim for group, tracker in zip(groups, trackers, strict=False)}
        return self.holds(first)

    def holds(self, first: int) -> bool:
        """Return whether the meta state lets the period go on, if the trackers are as `lasts` has seen them."""
        return first >= self._first and self.inputs(self.claims) == self._inputs
