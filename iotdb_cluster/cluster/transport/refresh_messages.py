"""The calls that maintain materialized views and alerts."""

from __future__ import annotations

from types import NoneType

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.data.change_tracking import ChangeTracker

type RefreshTicket = tuple[int, int, int]  # a leader's node and start number, and the refreshes that it had begun


class ReadTracker(PeerMessage, frozen=True):
    """A request for a data group's change tracker. `view` is the id of the view's hidden database."""

    group: int
    view: int


class TrackerResponse(PeerMessage, frozen=True):
    """The summary of a group's tracker, if it has one. While it `is_receiving` slots, it may lack their changes."""

    tracker: ChangeTracker | None
    is_receiving: bool


class CheckTrackers(PeerMessage, frozen=True):
    """A request for the trackers that may have changed since their `claims`, which are by view. Since level 12."""

    group: int
    claims: dict[int, tuple[int, int, int]]


class RefreshFailure(PeerMessage, frozen=True):
    """The error of a refresh. A failure that `is_lasting` needs a user's action."""

    message: str
    is_lasting: bool
    may_quote_rows: bool = False

    @property
    def is_stopped(self) -> bool:
        """Whether a definition, a privilege or the cluster's mode kept the query from running at all."""
        return self.is_lasting and not self.may_quote_rows


class AwaitRefresh(PeerMessage, frozen=True):
    """A request to refresh a view now, and to wait briefly for that. A repetition has the last response's `ticket`."""

    database: str
    table: int
    ticket: RefreshTicket | None


class RefreshOutcome(PeerMessage, frozen=True, omit_defaults=True):
    """The outcome so far of the refreshes that began after `ticket` was issued.

    If `is_first_failure`, the refresh before the failed one did not fail. Releases before 0.9.0 never set it.
    """

    ticket: RefreshTicket
    is_current: bool
    failure: RefreshFailure | None
    is_first_failure: bool = False


class UnjudgedDevices(PeerMessage, frozen=True):
    """The devices whose latest values an alert cannot judge. The `reason` can quote tags and values."""

    count: int
    reason: str


class DerivedTableStatus(PeerMessage, frozen=True):
    """The state of a materialized view or an alert. It reflects all changes that are older than `lag_ms`."""

    table: int
    state: str
    lag_ms: int
    failure: RefreshFailure | None
    unjudged: UnjudgedDevices | None = None


READ_TRACKER = PeerMethod("read tracker", ReadTracker, TrackerResponse, read=True)
CHECK_TRACKERS = PeerMethod("check trackers", CheckTrackers, list[int], read=True)
AWAIT_REFRESH = PeerMethod("await refresh", AwaitRefresh, RefreshOutcome)
DERIVED_TABLE_STATUS = PeerMethod("rollup status", NoneType, list[DerivedTableStatus], read=True)
