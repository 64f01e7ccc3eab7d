"""The calls with which a link's sender reads a data group's trackers and buffered rows."""

from __future__ import annotations

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod, WithBuffers
from iotdb_cluster.data.link_tracking import TableChanges, TrackedTable


class ReadLinkTrackers(PeerMessage, frozen=True):
    """A request for the changes of a link's tables since their last claim."""

    group: int
    link: int
    tables: tuple[TrackedTable, ...]


class GroupPending(PeerMessage, frozen=True):
    """One group's changes since the last claim, by table id. While it `is_receiving` slots, it may lack theirs.

    The group `is_current` if it has a tracker for the requested version of each table.
    """

    pending: dict[int, TableChanges]
    is_current: bool
    is_receiving: bool


class ReadBuffer(PeerMessage, frozen=True):
    """A request for a link's rows after a log index. The replica then buffers new rows for another `keep_ms`."""

    group: int
    link: int
    after: int | None
    keep_ms: float


class EncodedRows(WithBuffers, frozen=True):
    """A `BufferedRows` for another node. It has one buffer of encoded blocks for each of the `databases`."""

    end: int
    is_gap: bool
    databases: list[int]
    has_more: bool


class AwaitBuffer(PeerMessage, frozen=True):
    """A request to wait until many rows follow a log index. The response is False if `wait_ms` pass first."""

    group: int
    link: int
    after: int
    wait_ms: float


READ_LINK_TRACKERS = PeerMethod("read link trackers", ReadLinkTrackers, GroupPending, read=True)
READ_BUFFER = PeerMethod("read link buffer", ReadBuffer, EncodedRows, read=True)
AWAIT_BUFFER = PeerMethod("await link buffer", AwaitBuffer, bool, read=True)
