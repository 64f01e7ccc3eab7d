"""The calls that report on links and sites, and that wait for them."""

from __future__ import annotations

from enum import StrEnum
from types import NoneType

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.common.link_records import SiteReport
from iotdb_cluster.common.time_ranges import Intervals


class LinkState(StrEnum):
    """The state of a link, or of one of its tables."""

    CURRENT = "CURRENT"  # the center has all but the latest changes
    CATCHING_UP = "CATCHING_UP"  # new rows are sent, and older ones are being compared
    HELD = "HELD"  # the center holds deletes
    CONNECTING = "CONNECTING"  # not connected; `error` has the reason, if an attempt has failed
    FAILING = "FAILING"  # an error that needs a user's action
    PAUSED = "PAUSED"
    DROPPED = "DROPPED"  # the table no longer exists at the edge


class LinkedTableStatus(PeerMessage, frozen=True):
    """The state of one table of a link. `name` is the center's, and the counters are those of the present leader.

    The center has all changes before the wall-clock time `complete_until_ms`, but may lack rows in `unsent`.
    `repaired_rows` and `surplus_rows` are the findings of the last verification.
    """

    table: int
    name: str
    state: LinkState
    complete_until_ms: int | None
    unsent: Intervals
    held_rows: int
    sent_rows: int
    sent_bytes: int
    repaired_rows: int
    surplus_rows: int
    error: str | None
    hold_advice: str | None = None  # why the edge holds `held_rows` back, unless the center does


class LinkStatus(PeerMessage, frozen=True):
    """The state of a link, which is the worst of its tables'. `contact_ms` is the time of the last response."""

    name: str
    state: LinkState
    complete_until_ms: int | None
    contact_ms: int | None
    sent_bytes: int
    error: str | None
    tables: list[LinkedTableStatus]


class TableVerification(PeerMessage, frozen=True):
    """The result of comparing one table with the center's copy.

    * `rows` of the edge were compared, and `repaired` of them were missing or different at the center.
    * `surplus` rows or values exist only at the center, although the edge should still have them.
    * `kept` rows differ before the last break, where the center's values stay.
    * The times in `changing` were not compared, because rows were being written there.
    """

    name: str
    rows: int
    repaired: int
    surplus: int
    kept: int
    changing: Intervals
    error: str | None


class AwaitLink(PeerMessage, frozen=True):
    """A request to send all earlier changes, then to verify the times in `verified` if given, and to wait briefly.

    Repetitions have the same random `ticket`. Work whose ticket is no longer repeated is abandoned.
    """

    link: int
    ticket: str
    verified: Intervals | None


class LinkOutcome(PeerMessage, frozen=True):
    """The outcome so far of `AwaitLink`. `error` says why the link cannot finish at present."""

    is_done: bool
    error: str | None
    tables: list[TableVerification]


class SiteContact(PeerMessage, frozen=True):
    """The last request of a site that one node has received, and the totals since the node started.

    `contact_ms` is 0 without such a request. `has_waiting_edge` is set while another edge tries to connect as the site.
    """

    site: str
    contact_ms: int
    report: SiteReport
    received_rows: int
    received_bytes: int
    has_waiting_edge: bool = False


class ExpiryDelay(PeerMessage, frozen=True):
    """How long ago the oldest rows of a table expired that one group keeps for a link. Both are given by id."""

    link: int
    table: int
    delay_ms: int


class SettleSite(PeerMessage, frozen=True):
    """A request for the time in ms for which a site's writes through this node may still take effect.

    The node first applies the connection `number`, so that it starts no more writes for earlier ones.
    """

    site: str
    number: int


LINK_STATUS = PeerMethod("link status", NoneType, list[LinkStatus], read=True)
AWAIT_LINK = PeerMethod("await link", AwaitLink, LinkOutcome)
SITE_CONTACTS = PeerMethod("site contacts", NoneType, list[SiteContact])
SETTLE_SITE = PeerMethod("settle site", SettleSite, float, read=True)
EXPIRY_DELAYS = PeerMethod("expiry delays", NoneType, list[ExpiryDelay])
