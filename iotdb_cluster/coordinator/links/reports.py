"""Combines the records of links and sites with what the nodes know about them, for listings, checks and metrics."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.link_messages import (
    EXPIRY_DELAYS,
    LINK_STATUS,
    SITE_CONTACTS,
    ExpiryDelay,
    LinkState,
    LinkStatus,
    SiteContact,
)
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.link_records import Link, Site
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.wording import count_of, rounded_duration
from iotdb_cluster.coordinator.links.site_completeness import is_from_the_future, proven_complete_until
from iotdb_cluster.meta import META_GROUP

COLLECT_TIMEOUT_MS = 1_000  # a node that does not respond within this time is left out
STATUS_TIMEOUT_MS = 3_000
IDLE_REPORT_MS = 30_000  # an idle edge reports this often, or once per interval if that is longer
MISSED_REPORTS_MAX = 3
HELD_TABLES_SHOWN_MAX = 5
_AT_EDGE = "see SHOW LINKS at the edge"


def tolerated_lag_ms(interval_ms: int) -> int:
    """Return the lag, or the time without contact, that a healthy link with this interval does not reach."""
    return MISSED_REPORTS_MAX * max(IDLE_REPORT_MS, interval_ms)


def lag_ms(now_ms: int, complete_until_ms: int | None) -> int | None:
    return None if complete_until_ms is None else max(0, now_ms - complete_until_ms)


class LinkReport(NamedTuple):
    """A link with its status. `expiry_delays_ms` has the age of the oldest expired row that is kept, by table id."""

    link: Link
    status: LinkStatus
    expiry_delays_ms: dict[int, int]

    @property
    def held_rows(self) -> int:
        return sum(table.held_rows for table in self.status.tables)


def link_reports(node: NodeContext, statuses: Iterable[LinkStatus], delays: Iterable[ExpiryDelay]) -> list[LinkReport]:
    """Return a report on each link that has one of these statuses."""
    links = node.meta.state.links
    reports = {link.id: LinkReport(link, status, {}) for status in statuses if (link := links.get(status.name))}
    for delay in sorted(delays, key=lambda delay: delay.delay_ms):
        if delay.link in reports:
            reports[delay.link].expiry_delays_ms[delay.table] = delay.delay_ms
    return list(reports.values())


async def collect_links(node: NodeContext) -> list[LinkReport]:
    """Return a report on each link. If the meta leader does not respond, it has only what the link's record says."""
    if not node.meta.state.links:
        return []
    try:
        statuses = await node.send_to_leader(META_GROUP, LINK_STATUS, None, node.patient_deadline(STATUS_TIMEOUT_MS))
    except CallerError as error:
        reason = f"the leader of the meta group, which runs the link, does not respond: {error.message}"
        statuses = [
            LinkStatus(link.name, LinkState.CONNECTING, link.proven_until_ms, None, 0, link.pause or reason, [])
            for link in node.meta.state.links.all()
        ]
    responses = await node.poll(node.registered, EXPIRY_DELAYS, COLLECT_TIMEOUT_MS)
    return link_reports(node, statuses, (delay for delays in responses.values() for delay in delays))


class SiteState(StrEnum):
    """The state of a site at its center."""

    CURRENT = "CURRENT"
    CATCHING_UP = "CATCHING_UP"  # the edge is connected, and has older changes to send
    HELD = "HELD"  # deletes wait for a decision
    WAITING = "WAITING"  # the edge has never connected
    SILENT = "SILENT"  # the edge has missed several reports
    FAILING = "FAILING"  # an error at either end needs a user's action


class SiteStatus(NamedTuple):
    """The state of a site. `problems` need a user's action, and `error_count` omits held deletes and silence."""

    site: Site
    state: SiteState
    contact_ms: int | None
    complete_until_ms: int | None
    interval_ms: int
    received_rows: int
    received_bytes: int
    problems: list[Finding]
    error_count: int

    @property
    def held_rows(self) -> int:
        return sum(table.held for table in self.site.tables)


def _site_failures(node: NodeContext, site: Site) -> list[Finding]:
    failures = []
    if site.user is None:
        failures.append(Finding.problem("its user was dropped", "run DROP SITE, and CREATE SITE with a new user"))
    if node.meta.state.tables.database(site.database) is None:
        failures.append(Finding.problem(f"its database '{site.database}' was dropped", "create it, or drop the site"))
    return failures


def _held_deletes(site: Site) -> list[Finding]:
    held = [f"{count_of(table.held, 'rows')} of '{table.name}'" for table in site.tables if table.held]
    if not held:
        return []
    shown = ", ".join(held[:HELD_TABLES_SHOWN_MAX] + ["..."] * (len(held) > HELD_TABLES_SHOWN_MAX))
    advice = f"run ALTER SITE {sql_name(site.name)} ACCEPT DELETES, or REJECT DELETES to keep them"
    if any(table.held and table.is_unproven for table in site.tables):
        what = f"its edge lacks {shown} in the times of a delete, but has no record of which rows that selected"
        return [Finding.problem(what, advice)]
    return [Finding.problem(f"its edge has deleted {shown}, which exceeds deletes_per_day", advice)]


def _waiting_edge(site: Site, contacts: list[SiteContact]) -> list[Finding]:
    if not any(contact.has_waiting_edge for contact in contacts):
        return []
    advice = (
        f"if it replaces the earlier one, run ALTER SITE {sql_name(site.name)} ACCEPT NEW EDGE; otherwise give it its "
        "own user and site"
    )
    return [Finding.problem("another edge or link logs in with its user, and is refused", advice)]


def _site_status(node: NodeContext, site: Site, contacts: list[SiteContact]) -> SiteStatus:
    """Return the state and the problems of a site, according to its latest contact with any node."""
    # The meta group records only some contacts, and an edge may send to any node, so a node may know a later one.
    contact_ms = site.contact_ms
    report = site.report
    waiting = _waiting_edge(site, contacts)
    # An earlier contact was with a dropped site of the same name.
    contacts = [contact for contact in contacts if contact.contact_ms >= site.created_ms]
    for contact in contacts:
        if contact_ms is None or contact.contact_ms >= contact_ms:
            contact_ms = contact.contact_ms
            report = contact.report

    now_ms = node.world.clock.wall_ms()
    tolerated_ms = tolerated_lag_ms(report.interval_ms)
    failures = _site_failures(node, site)
    if is_from_the_future(report, contact_ms):
        failures.append(Finding.problem("its edge's clock is ahead of the center's", "correct the wrong one"))
    complete_until_ms = proven_complete_until(node.meta.state.tables, site, report, contact_ms)
    held = _held_deletes(site)
    problems = [
        *failures,
        *waiting,
        *held,
        *(Finding.problem(f"its edge reports {text!r}", _AT_EDGE) for text in report.problems),
    ]

    # A failure that the center sees comes first, because it may be the cause of silence. Silence comes before the
    # edge's own problems, since its last report may no longer hold. The lag is measured at the last contact, so that
    # the pause between two reports does not count.
    if failures:
        state = SiteState.FAILING
    elif contact_ms is None:
        state = SiteState.WAITING
    elif now_ms - contact_ms > tolerated_ms:
        state = SiteState.SILENT
        problems.insert(0, Finding.problem(f"no contact for {rounded_duration(now_ms - contact_ms)}", _AT_EDGE))
    elif problems:
        state = SiteState.HELD if held else SiteState.FAILING
    elif complete_until_ms is None or contact_ms - complete_until_ms > tolerated_ms:
        state = SiteState.CATCHING_UP
    else:
        state = SiteState.CURRENT

    rows = sum(contact.received_rows for contact in contacts)
    size = sum(contact.received_bytes for contact in contacts)
    times = contact_ms, complete_until_ms, report.interval_ms
    return SiteStatus(site, state, *times, rows, size, problems, len(failures) + len(waiting) + len(report.problems))


def site_statuses(node: NodeContext, contacts: Iterable[SiteContact]) -> list[SiteStatus]:
    """Return the status of each site, from its record and the contacts that nodes have had with it since."""
    by_site: dict[str, list[SiteContact]] = {}
    for contact in contacts:
        by_site.setdefault(contact.site, []).append(contact)
    return [_site_status(node, site, by_site.get(site.name, [])) for site in node.meta.state.sites.all()]


async def collect_sites(node: NodeContext) -> list[SiteStatus]:
    """Return the status of each site, with the contacts of all reachable nodes."""
    if not node.meta.state.sites:
        return []
    responses = await node.poll(node.registered, SITE_CONTACTS, COLLECT_TIMEOUT_MS)
    return site_statuses(node, (contact for contacts in responses.values() for contact in contacts))
