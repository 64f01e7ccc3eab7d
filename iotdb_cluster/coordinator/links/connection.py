"""An edge's connection to its center: the numbering of connections, and requests that outlast a cut line."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from msgspec import UNSET, structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Pacer
from iotdb_cluster.common.link_records import Connection, Link
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.coordinator.links.bundles import Bundler
from iotdb_cluster.coordinator.links.center_clock import CenterClock
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import (
    HIGHEST_VERSION,
    Compare,
    MalformedMessage,
    Oversized,
    Reason,
    Refusal,
    Repair,
    Request,
    Response,
    Welcome,
)
from iotdb_cluster.links.request_sizes import RequestSizes
from iotdb_cluster.links.slices import Extent
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.channels import Channel, ChannelError, RequestTooLarge

HELLO_TIMEOUT_MS = 15_000
RESPONSE_TIMEOUT_MS = 90_000
REQUEST_OVERHEAD_BYTES = 600  # of HTTP, TLS and TCP
REPETITIONS_MAX = 8  # of a request, each on a new connection; after that, the link starts again from its trackers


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
    """Sends the requests of one sender. If the line fails, it opens the next connection and repeats the request.

    Before each attempt to connect again, it awaits `pause` with the error and the number of answered requests.
    """

    def __init__(
        self,
        node: NodeContext,
        progress: LinkProgress,
        channel: Channel,
        sizes: RequestSizes,
        pause: Callable[[ChannelError, int], Awaitable[None]],
    ) -> None:
        self._node = node
        self._clock = node.world.clock
        self._progress = progress
        self._channel = channel
        self._pause = pause
        self._pacer = Pacer(self._clock)
        self._connection: Connection | None = None
        self.precision = node.settings.timestamp_precision
        self.time_factor = 1  # converts this cluster's timestamps to the center's
        self.version = HIGHEST_VERSION  # of the messages
        self.has_level_12 = False  # whether the center knows reference tables and private tags
        self.opened_ms = self._clock.monotonic_ms()
        self.sizes = sizes
        self.bundler = Bundler(sizes, self._send_bundle)
        self.center_clock = CenterClock(self._clock)
        self._answered_requests = 0  # other than `Hello`
        # Writes of earlier connections may take effect until this monotonic time. The sender clears it once it has
        # put everything that they could have overwritten back into its backlog.
        self.settled_ms: float | None = None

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

    async def open(self) -> None:
        """Open the sender's first connection."""
        await self._open_next(may_be_writing=True)

    async def renew(self) -> None:
        """Replace a connection whose requests have all been answered."""
        try:
            await self._open_next(may_be_writing=False)
        except ChannelError as error:
            await self._reconnect(error, may_be_writing=False)

    async def _reconnect(self, error: ChannelError, *, may_be_writing: bool) -> None:
        """Try to connect until that succeeds, or an error is lasting."""
        while not error.is_lasting:
            await self._channel.close()
            await self._pause(error, self._answered_requests)
            try:
                return await self._open_next(may_be_writing=may_be_writing)
            except ChannelError as next_error:
                error = next_error
        raise error

    async def _open_next(self, *, may_be_writing: bool) -> None:
        node = self._node
        await node.meta.barrier(node.write_deadline())
        if not self._record().offered:
            token = node.world.random.randbytes(8).hex()
            await node.meta.propose(commands.OfferConnection(self._progress.link.id, token), node.write_deadline())
        if not (link := self._record()).offered:
            raise LinkSuperseded
        if self._connection not in (None, link.accepted):  # the work in progress belongs to another history
            raise LinkSuperseded
        precision = node.settings.timestamp_precision
        hello = messages.Hello(
            HIGHEST_VERSION,
            link.identity,
            link.accepted,
            link.offered,
            precision,
            wants_site_tag=True,
            has_level_12=True,
        )
        try:
            response, elapsed_ms = await self._post(messages.encode(hello, messages.VERSION_1), HELLO_TIMEOUT_MS)
            welcome = _expected_response(hello, response, Welcome)
        except TableRefused as refused:
            reason = f"{refused}. If it is the only one that is running, use ALTER LINK {sql_name(link.name)} RESUME"
            await node.meta.propose(commands.RetireIdentity(link.id, link.offered, reason), node.write_deadline())
            raise LinkSuperseded from None
        if welcome.connection.token != link.offered or PER_MS[welcome.precision] < PER_MS[precision]:
            raise ChannelError("the center has accepted another connection than the offered one", is_lasting=True)
        if welcome.version < hello.version:
            raise ChannelError("the center runs a release before 0.7.0: upgrade it", is_lasting=True)
        if welcome.version > hello.version:
            raise ChannelError("the center has chosen a version of messages that was not offered", is_lasting=True)
        # Of two leaders that offered the same token, only one may use it.
        site_tag = welcome.site_tag or UNSET
        confirmation = commands.ConfirmConnection(link.id, welcome.connection, site_tag)
        if not await node.meta.propose(confirmation, node.write_deadline()):
            raise LinkSuperseded
        if self._connection is not None and welcome.precision != self.precision:
            raise LinkSuperseded  # the declarations and the work in progress depend on it
        self._connection = welcome.connection
        self.precision = welcome.precision
        self.has_level_12 = welcome.has_level_12
        self.time_factor = PER_MS[welcome.precision] // PER_MS[precision]
        self.opened_ms = self._clock.monotonic_ms()
        if may_be_writing and welcome.settle_ms:
            self.settled_ms = max(self.settled_ms or 0.0, self.opened_ms + welcome.settle_ms)
        self.sizes.record_connection(elapsed_ms)
        self._progress.record_connection()

    # --- requests -----------------------------------------------------------------------------------------------------

    async def request[T: Response](self, request: Request, expected: type[T]) -> tuple[T, int]:
        """Return the response to a request, and the request's size. Raises ChannelError or TableRefused.

        The request may take effect more than once. Only a step of `bundler` may send `Compare` and `Repair`.
        After RequestTooLarge, the connection is still usable.
        """
        if isinstance(request, Compare | Repair):
            response, size = await self.bundler.request(request)
        else:
            response, size = await self._deliver(request)
        return _expected_response(request, response, expected), size

    async def _send_bundle(self, requests: Sequence[Compare | Repair]) -> Sequence[Response]:
        if len(requests) == 1:
            response, _ = await self._deliver(requests[0])
            return [response]
        bundled, _ = await self.request(messages.Bundle(self.token, tuple(requests)), messages.Bundled)
        if not 0 < len(bundled.responses) <= len(requests):
            raise ChannelError("the center has responded to other requests", is_lasting=True)
        return bundled.responses

    async def _deliver(self, request: Request) -> tuple[Response, int]:
        """Send a request, over as many connections as it takes."""
        repetitions = 0
        while True:
            body = messages.encode(structs.replace(request, token=self.token), self.version)
            try:
                response, elapsed_ms = await self._post(body, RESPONSE_TIMEOUT_MS)
            except RequestTooLarge:
                self.sizes.record_refusal(len(body))
                raise
            except ChannelError as error:
                if error.is_lasting or repetitions == REPETITIONS_MAX:
                    raise
                repetitions += 1
                self.sizes.record_cut(len(body))
                await self._reconnect(error, may_be_writing=_may_write(request))
                if len(body) > self.sizes.limit_bytes and _is_divisible(request):
                    raise RequestTooLarge(str(error)) from None
            else:
                self._answered_requests += 1
                self.sizes.record_response(len(body), elapsed_ms)
                return response, len(body)

    async def _post(self, body: bytes, timeout_ms: float) -> tuple[Response, float]:
        """Send a request once, within the rate limit. Return the response, and the time in ms that it took."""
        if (rate := self._progress.link.options.max_rate) is not None:
            await self._pacer.wait(len(body) + REQUEST_OVERHEAD_BYTES, rate)
        began_ms = self._clock.monotonic_ms()
        try:
            response = messages.decode_response(await self._channel.post(body, timeout_ms))
        except MalformedMessage as error:
            raise ChannelError(f"cannot read the center's response, because {error}: check the link's URL") from None
        self._progress.contact_ms = self._clock.wall_ms()
        self._progress.sent_bytes += len(body)
        if isinstance(response, Welcome | messages.Appended) and response.now_ms is not None:
            self.center_clock.record(response.now_ms)
        if isinstance(response, Refusal) and response.reason is Reason.LOST_ROWS:
            self._progress.clear_completeness(self._progress.tables.values())
        return response, self._clock.monotonic_ms() - began_ms


def _may_write(request: Request) -> bool:
    match request:
        case messages.Bundle(requests=requests):
            return any(map(_may_write, requests))
        case messages.Append(batches=batches):
            return any(batch.rows for batch in batches)
    return not isinstance(request, Compare)


def _is_divisible(request: Request) -> bool:
    """Return whether the caller of a request handles RequestTooLarge."""
    match request:
        case messages.Declare(tables=tables):
            return len(tables) > 1
        case messages.Append(batches=batches):
            return len(batches) > 1 or _may_write(request)
        case Repair(rows=rows):
            return rows is not None
    return isinstance(request, messages.Bundle)


def _expected_response[T: Response](request: Request, response: Response, expected: type[T]) -> T:
    """Return a response of the expected type, or raise the error that any other one stands for."""
    if isinstance(response, Oversized) and isinstance(request, Compare | Repair):
        raise SliceTooLarge(response.extent)
    if isinstance(response, expected):
        return response
    if not isinstance(response, Refusal):
        raise ChannelError(f"the center has responded to {type(request).__name__} with {type(response).__name__}")
    is_misplaced = isinstance(request, messages.Hello) != (response.reason is Reason.UNKNOWN_EDGE)
    if is_misplaced or response.reason in (Reason.UNAVAILABLE, Reason.INCOMPATIBLE, Reason.LOST_ROWS):
        raise ChannelError(response.message, is_lasting=response.reason is Reason.INCOMPATIBLE)
    raise TableRefused(response)
