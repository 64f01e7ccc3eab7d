"""An edge's connection to its center: the numbering of connections, and requests within the rate limit."""

from __future__ import annotations

from typing import TypeVar

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Pacer
from iotdb_cluster.common.link_records import Connection, Link
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.coordinator.links.versions import highest_version
from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import MalformedMessage, Oversized, Reason, Refusal, Request, Response, Welcome
from iotdb_cluster.links.slices import Extent
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.channels import Channel, ChannelError

HELLO_TIMEOUT_MS = 15_000
RESPONSE_TIMEOUT_MS = 90_000
REQUEST_OVERHEAD_BYTES = 600  # of HTTP, TLS and TCP

T = TypeVar("T", bound=Response)


class LinkSuperseded(Exception):
    """Raised if the leader or a link's connection has changed. The next connection repeats the unreleased work."""


class TableRefused(Exception):
    """Raised if the center refuses a request for a reason that concerns only its table."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(refusal.message)
        self.reason = refusal.reason


class SliceTooLarge(Exception):
    """Raised if either end has too many rows in a slice, which the edge then divides by their `extent`."""

    def __init__(self, extent: Extent) -> None:
        super().__init__()
        self.extent = extent


class CenterConnection:
    """Sends the requests of one link. `time_factor` converts this cluster's timestamps to the center's."""

    def __init__(self, node: NodeContext, progress: LinkProgress, channel: Channel) -> None:
        self._node = node
        self._clock = node.world.clock
        self._progress = progress
        self._channel = channel
        self._pacer = Pacer(self._clock)
        self._connection: Connection | None = None
        self.precision = node.settings.timestamp_precision
        self.time_factor = 1
        self.version = messages.VERSION_1  # of the messages; it does not change after the first `open`
        self.opened_ms = self._clock.monotonic_ms()

    @property
    def token(self) -> str:
        return "" if self._connection is None else self._connection.token

    def _record(self) -> Link:
        link = self._node.meta.state.links.by_id(self._progress.link.id)
        if link is None or link.pause is not None or not self._node.meta.leads:
            raise LinkSuperseded
        return link

    def link(self) -> Link:
        """Return the link's present record. Raises LinkSuperseded unless this is still its connection."""
        if (link := self._record()).accepted != self._connection:
            raise LinkSuperseded
        return link

    async def confirm(self) -> Link:
        """Like `link`, after a barrier. Call it between reading rows and sending them."""
        await self._node.meta.barrier(self._node.write_deadline())
        return self.link()

    async def open(self) -> int:
        """Open the link's next connection. Return the time in ms for which writes of earlier ones may take effect."""
        node = self._node
        await node.meta.barrier(node.write_deadline())
        if not self._record().offered:
            token = node.world.random.randbytes(8).hex()
            await node.meta.propose(commands.OfferConnection(self._progress.link.id, token), node.write_deadline())
        if not (link := self._record()).offered:
            raise LinkSuperseded
        precision = node.settings.timestamp_precision
        hello = messages.Hello(highest_version(node), link.identity, link.accepted, link.offered, precision)
        try:
            welcome, _ = await self.request(hello, Welcome)
        except TableRefused as refused:
            reason = f"{refused}. If it is the only one that is running, use ALTER LINK {link.name} RESUME"
            await node.meta.propose(commands.RetireIdentity(link.id, link.offered, reason), node.write_deadline())
            raise LinkSuperseded from None
        if welcome.connection.token != link.offered or PER_MS[welcome.precision] < PER_MS[precision]:
            raise ChannelError("the center has accepted another connection than the offered one", is_lasting=True)
        if not messages.VERSION_1 <= welcome.version <= hello.version:
            raise ChannelError("the center has chosen a version of messages that was not offered", is_lasting=True)
        # Of two leaders that offered the same token, only one may use it.
        if not await node.meta.propose(commands.ConfirmConnection(link.id, welcome.connection), node.write_deadline()):
            raise LinkSuperseded
        if self._connection is not None and (welcome.version, welcome.precision) != (self.version, self.precision):
            raise LinkSuperseded  # the declarations and the work in progress depend on both
        self._connection = welcome.connection
        self.version = welcome.version
        self.precision = welcome.precision
        self.time_factor = PER_MS[welcome.precision] // PER_MS[precision]
        self.opened_ms = self._clock.monotonic_ms()
        return welcome.settle_ms

    async def request(self, request: Request, expected: type[T]) -> tuple[T, int]:
        """Return the response to a request, and the request's size. Raises ChannelError or TableRefused."""
        is_hello = isinstance(request, messages.Hello)
        body = messages.encode(request, messages.VERSION_1 if is_hello else self.version)
        if (rate := self._progress.link.options.max_rate) is not None:
            await self._pacer.wait(len(body) + REQUEST_OVERHEAD_BYTES, rate)
        timeout_ms = HELLO_TIMEOUT_MS if is_hello else RESPONSE_TIMEOUT_MS
        try:
            response = messages.decode_response(await self._channel.post(body, timeout_ms))
        except MalformedMessage as error:
            raise ChannelError(f"cannot read the center's response, because {error}: check the link's URL") from None
        self._progress.contact_ms = self._clock.wall_ms()
        self._progress.sent_bytes += len(body)
        if isinstance(response, Oversized) and isinstance(request, messages.Compare | messages.Repair):
            raise SliceTooLarge(response.extent)
        if isinstance(response, expected):
            return response, len(body)
        if not isinstance(response, Refusal):
            raise ChannelError(f"the center has responded to {type(request).__name__} with {type(response).__name__}")
        if response.reason in (Reason.UNAVAILABLE, Reason.INCOMPATIBLE) or is_hello != (
            response.reason is Reason.UNKNOWN_EDGE
        ):
            raise ChannelError(response.message, is_lasting=response.reason is Reason.INCOMPATIBLE)
        raise TableRefused(response)
