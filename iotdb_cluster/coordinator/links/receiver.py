"""Receives the requests of sites at a center: accepts their connections, and records their contacts."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec import structs

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.link_messages import SITE_CONTACTS, SiteContact
from iotdb_cluster.common.errors import CallerError, Status, incomplete_restore_error
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.link_records import Site, SiteReport, TableVersions
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.settling import SiteWrites
from iotdb_cluster.coordinator.links.site_completeness import (
    changed_tables,
    versions_after_loss,
    versions_with_new_tables,
)
from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import (
    HIGHEST_VERSION,
    Hello,
    MalformedMessage,
    Reason,
    Refusal,
    Request,
    Response,
    Welcome,
)
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.offload import run_by_cost

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.links.site_tables import SiteTables

logger = logging.getLogger(__name__)

CONTACT_RECORD_MS = 60_000  # between the records of a site's contacts in the meta group
PROBLEMS_RECORD_MS = 5_000  # the same if its problems have changed
WAITING_EDGE_MS = 300_000  # a refused edge is shown for this long; it tries again every minute
INLINE_REQUEST_BYTES_MAX = MIB
BUNDLE_MS = 2_000  # after this, the remaining requests of a bundle have to be sent again
_UNKNOWN_EDGE = (
    "the center has since had a connection of this site that this edge does not know: this edge was rolled back, "
    "copied or replaced"
)


def _new_edge_text(site: Site) -> str:
    return (
        f"the site '{site.name}' has had another edge or link. If this one replaces it, run ALTER SITE "
        f"{sql_name(site.name)} ACCEPT NEW EDGE at the center. Otherwise, give this edge its own user and site"
    )


@dataclass(slots=True)
class _Traffic:
    """The requests of one site to this node. `report` is None until one of them has had a report."""

    created_ms: int
    contact_ms: int = 0
    report: SiteReport | None = None
    report_ms: int = 0
    rows: int = 0
    bytes: int = 0
    refused_identity: str = ""  # of the last edge that was refused for lacking approval
    refused_ms: int = 0

    def has_waiting_edge(self, site: Site, now_ms: int) -> bool:
        """Return whether the refused edge is still trying to connect, and would be refused again."""
        is_recent = self.refused_identity != "" and now_ms - self.refused_ms < WAITING_EDGE_MS
        return is_recent and site.awaits_approval(self.refused_identity, None)

    def latest_report(self, site: Site) -> SiteReport:
        """Return this node's report, unless another node has recorded a later one."""
        is_replaced = self.report_ms < (site.contact_ms or 0) <= self.contact_ms
        return site.report if self.report is None or is_replaced else self.report


class SiteReceiver:
    """Handles the requests of all sites on one node of a center."""

    def __init__(self, services: LinkServices) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._writes = SiteWrites(self._node)
        self._tables: SiteTables | None = None
        self._traffic: dict[str, _Traffic] = {}
        self._node.calls.serve(SITE_CONTACTS, self._serve_contacts)

    def site_of(self, session: Session) -> Site:
        """Return the site of a session's user. Raises CallerError if it has none."""
        state = self._node.meta.state
        site = state.sites.of_user(session.user)
        if site is None and state.restoring:  # it brings back the accounts before the sites
            raise incomplete_restore_error()
        if site is None or session.has_ended:
            text = f"the user {session.user} belongs to no site: run CREATE SITE at the center"
            raise CallerError(Status.NO_PERMISSION, text)
        return site

    async def receive(self, session: Session, body: bytes) -> bytes:
        """Return the response to a request of an authenticated user. Raises CallerError if that is no site's."""
        try:
            await self._node.meta.barrier(self._node.write_deadline())
        except CallerError as error:
            return _encoded_refusal(Reason.UNAVAILABLE, error.message)
        site = self.site_of(session)
        try:
            cost = len(body) / INLINE_REQUEST_BYTES_MAX
            request = await run_by_cost(self._node.world.workers, cost, messages.decode_request, body)
            version = messages.version_of(body)
            return messages.encode(await self._respond(site, request, version, len(body)), version)
        except MalformedMessage as error:
            text = f"the center cannot read the request, because {error}: upgrade the center before its edges"
            return _encoded_refusal(Reason.INCOMPATIBLE, text)
        except CallerError as error:
            logger.info("a request of site %s failed: %s", site.name, error.message)
            return _encoded_refusal(Reason.UNAVAILABLE, error.message)

    async def _respond(self, site: Site, request: Request, version: int, size: int) -> Response:
        state = self._node.meta.state
        if state.restoring or state.read_only:
            return Refusal(Reason.UNAVAILABLE, "the center is read-only or being restored")
        if isinstance(request, Hello):
            return await self._accept(site, request)
        if version > HIGHEST_VERSION:
            return Refusal(Reason.UNAVAILABLE, f"some nodes of the center cannot read messages of version {version}")
        if self._tables is None:
            module = await self._services.load("site_tables")
            self._tables = self._tables or module.SiteTables(self._services, self._writes, self._count_rows)
        current = self._connected(site.name, request.token)
        if isinstance(request, messages.Bundle):
            response = await self._respond_to_bundle(self._tables, current, request, version)
        else:
            response = await self._tables.respond(current, request, version)
        # An edge releases what is acknowledged, so a connection that was replaced meanwhile must get no such response.
        site = current()
        await self._record_contact(site, request, size)
        if (lost := await self._check_versions(site, request)) is not None:
            text = f"the center may have lost rows of the table '{lost}', which the link is going to send again"
            return Refusal(Reason.LOST_ROWS if version >= messages.VERSION_2 else Reason.UNAVAILABLE, text)
        if isinstance(response, messages.Appended) and _asks_for_time(request):
            return structs.replace(response, now_ms=self._stated_time_ms(version))
        return response

    async def _respond_to_bundle(
        self, tables: SiteTables, current: Callable[[], Site], bundle: messages.Bundle, version: int
    ) -> Response:
        patience = self._node.deadline(BUNDLE_MS)
        responses = []
        for request in bundle.requests:
            responses.append(await tables.respond(current, structs.replace(request, token=bundle.token), version))
            if patience.passed:
                break
        return messages.Bundled(tuple(responses))

    async def _check_versions(self, site: Site, request: Request) -> str | None:
        """Record the versions of a site's tables. If the request has a report, return any table that has changed."""
        node = self._node
        catalog = node.meta.state.tables
        report = request.report if isinstance(request, messages.Append) else None
        if not (report or isinstance(request, messages.Declare)):
            return None
        changed = changed_tables(catalog, site) if report else []
        if report and changed:
            versions = versions_after_loss(catalog, site, report, node.world.clock.wall_ms())
        else:
            versions = versions_with_new_tables(catalog, site)
        if versions != (site.versions or TableVersions()):
            await node.meta.propose(
                commands.RecordTableVersions(site.name, request.token, versions), node.write_deadline()
            )
        return next(iter(changed), None)

    def _stated_time_ms(self, version: int) -> int | None:
        return self._node.world.clock.wall_ms() if version >= messages.VERSION_2 else None

    def _connected(self, name: str, token: str) -> Callable[[], Site]:
        """Return a function that returns the site's present record, or raises once the connection is replaced."""

        def current() -> Site:
            site = self._node.meta.state.sites.get(name)
            if site is None or site.connection is None or site.connection.token != token:
                raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the center has closed this connection")
            return site

        current()
        return current

    async def _accept(self, site: Site, hello: Hello) -> Response:
        node = self._node
        precision = node.settings.timestamp_precision
        if PER_MS[precision] < PER_MS[hello.precision]:
            text = f"the edge's timestamp_precision is {hello.precision}, and the center's only {precision}"
            return Refusal(Reason.INCOMPATIBLE, f"{text}: use a center with the same or a finer precision")
        command = commands.AcceptConnection(site.name, hello.identity, hello.previous, hello.token)
        if not await node.meta.propose(command, node.write_deadline()):
            # A new edge lacked only its approval, which may have been given since.
            if node.meta.state.sites.named(site.name).is_new_edge(hello.identity, hello.previous):
                traffic = self._traffic_of(site)
                traffic.refused_identity = hello.identity
                traffic.refused_ms = node.world.clock.wall_ms()
                return Refusal(Reason.INCOMPATIBLE, _new_edge_text(site))
            logger.warning("site %s: refused a connection of a rolled back, copied or replaced edge", site.name)
            return Refusal(Reason.UNKNOWN_EDGE, _UNKNOWN_EDGE)
        connection = self._connected(site.name, hello.token)().connection
        if connection is None:
            return Refusal(Reason.UNAVAILABLE, "the center has closed this connection")
        settle_ms = await self._writes.delay_ms(site.name, connection.number) if connection.number > 1 else 0
        version = min(hello.version, HIGHEST_VERSION)
        site_tag = site.tag if hello.wants_site_tag else None
        now_ms = self._stated_time_ms(version)
        has_level_12 = hello.has_level_12 and self._node.meta.state.features.reference_tables
        return Welcome(version, connection, precision, settle_ms, now_ms, site_tag, has_level_12)

    def _traffic_of(self, site: Site) -> _Traffic:
        traffic = self._traffic.get(site.name)
        if traffic is None or traffic.created_ms != site.created_ms:
            self._traffic = {
                name: item for name, item in self._traffic.items() if self._node.meta.state.sites.get(name)
            }
            traffic = self._traffic[site.name] = _Traffic(site.created_ms)
        return traffic

    def _count_rows(self, site: Site, rows: int) -> None:
        self._traffic_of(site).rows += rows

    async def _record_contact(self, site: Site, request: Request, size: int) -> None:
        node = self._node
        traffic = self._traffic_of(site)
        traffic.contact_ms = node.world.clock.wall_ms()
        traffic.bytes += size
        if not isinstance(request, messages.Append) or (report := request.report) is None:
            return
        traffic.report = report
        traffic.report_ms = traffic.contact_ms
        is_withdrawn = report.complete_until_ms is None and site.report.complete_until_ms is not None
        pause_ms = CONTACT_RECORD_MS if report.problems == site.report.problems else PROBLEMS_RECORD_MS
        if is_withdrawn or not 0 <= traffic.contact_ms - (site.contact_ms or 0) < pause_ms:
            command = commands.RecordSiteContact(site.name, request.token, traffic.contact_ms, report)
            await node.meta.propose(command, node.write_deadline())

    def contacts(self) -> list[SiteContact]:
        """Return the last contact of each site that has sent requests to this node."""
        now_ms = self._node.world.clock.wall_ms()
        return [
            SiteContact(
                site.name,
                traffic.contact_ms,
                traffic.latest_report(site),
                traffic.rows,
                traffic.bytes,
                traffic.has_waiting_edge(site, now_ms),
            )
            for site in self._node.meta.state.sites.all()
            if (traffic := self._traffic.get(site.name)) is not None and traffic.created_ms == site.created_ms
        ]

    async def _serve_contacts(self, _request: None, _deadline: Deadline) -> list[SiteContact]:
        return self.contacts()


def _asks_for_time(request: Request) -> bool:
    """Return whether the response states the center's time. The frequent ones to plain rows stay small."""
    return isinstance(request, messages.Append) and (
        request.report is not None or not any(batch.rows for batch in request.batches)
    )


def _encoded_refusal(reason: Reason, message: str) -> bytes:
    """Return a refusal that an edge of any release can read."""
    return messages.encode(Refusal(reason, message), messages.VERSION_1)
