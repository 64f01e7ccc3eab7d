"""Combines the records of links and sites with what the nodes know about them, for listings, checks and metrics."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.link_messages import (
    LINK_STATUS,
    SITE_CONTACTS,
    LinkState,
    LinkStatus,
    SiteContact,
)
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.link_records import Link, Site, sql_name
from iotdb_cluster.common.wording import count_of, rounded_duration
from iotdb_cluster.meta import META_GROUP

COLLECT_TIMEOUT_MS = 1_000  # a node that does not respond within this time is left out
IDLE_REPORT_MS = 30_000  # an idle edge reports this often, or once per interval if that is longer
MISSED_REPORTS_MAX = 3
HELD_TABLES_SHOWN_MAX = 5


def tolerated_lag_ms(interval_ms: int) -> int:
    """Return the lag, or the time without contact, that a healthy link with this interval does not reach."""
    return MISSED_REPORTS_MAX * max(IDLE_REPORT_MS, interval_ms)


def lag_ms(now_ms: int, complete_until_ms: int | None) -> int | None:
    return None if complete_until_ms is None else max(0, now_ms - complete_until_ms)


def link_statuses(node: NodeContext, reported: Iterable[LinkStatus]) -> list[tuple[Link, LinkStatus]]:
    """Pair each link with its status. One that the sender has not `reported` yet gets the status of its record."""
    by_name = {status.name: status for status in reported}
    pairs = []
    for link in node.meta.state.links.all():
        state = LinkState.CONNECTING if link.pause is None else LinkState.PAUSED
        recorded = LinkStatus(link.name, state, link.complete_until_ms, None, 0, link.pause, [])
        pairs.append((link, by_name.get(link.name, recorded)))
    return pairs


async def collect_links(node: NodeContext) -> list[tuple[Link, LinkStatus]]:
    """Ask the meta leader for the status of all links. If it does not respond, that is their error."""
    if not node.meta.state.links:
        return []
    try:
        reported = await node.send_to_leader(META_GROUP, LINK_STATUS, None, node.patient_deadline(COLLECT_TIMEOUT_MS))
    except CallerError as error:
        reason = f"the node that runs the link does not respond: {error.message}"
        reported = [
            LinkStatus(link.name, LinkState.CONNECTING, link.complete_until_ms, None, 0, reason, [])
            for link in node.meta.state.links.all()
            if link.pause is None
        ]
    return link_statuses(node, reported)


class SiteState(StrEnum):
    """The state of a site at its center."""

    CURRENT = "CURRENT"
    CATCHING_UP = "CATCHING_UP"  # the edge is connected, and has older changes to send
    HELD = "HELD"  # deletes wait for a decision
    WAITING = "WAITING"  # the edge has never connected
    SILENT = "SILENT"  # the edge has missed several reports
    FAILING = "FAILING"  # an error at either end needs a user's action


class SiteStatus(NamedTuple):
    """The state of a site. `problems` say what needs a user's action, and which."""

    site: Site
    state: SiteState
    contact_ms: int | None
    complete_until_ms: int | None
    interval_ms: int
    received_rows: int
    received_bytes: int
    problems: list[str]

    @property
    def held_rows(self) -> int:
        return sum(table.held for table in self.site.tables)


def _site_failures(node: NodeContext, site: Site) -> list[str]:
    failures = []
    if site.user is None:
        failures.append("its user was dropped: run DROP SITE, and CREATE SITE with a new user")
    if node.meta.state.tables.database(site.database) is None:
        failures.append(f"the database '{site.database}' was dropped: create it again, or drop the site")
    return failures


def _held_deletes(site: Site) -> list[str]:
    held = [f"{count_of(table.held, 'rows')} of '{table.name}'" for table in site.tables if table.held]
    shown = ", ".join(held[:HELD_TABLES_SHOWN_MAX] + ["..."] * (len(held) > HELD_TABLES_SHOWN_MAX))
    advice = f"run ALTER SITE {sql_name(site.name)} ACCEPT DELETES, or REJECT DELETES to keep them"
    return [f"the edge has deleted {shown}, which exceeds deletes_per_day: {advice}"] if held else []


def _site_status(node: NodeContext, site: Site, contacts: list[SiteContact]) -> SiteStatus:
    contact_ms = site.contact_ms
    report = site.report
    for contact in contacts:
        if contact_ms is None or contact.contact_ms >= contact_ms:
            contact_ms = contact.contact_ms
            report = contact.report
    now_ms = node.world.clock.wall_ms()
    tolerated_ms = tolerated_lag_ms(report.interval_ms)
    failures = _site_failures(node, site)
    held = _held_deletes(site)
    problems = [*failures, *held, *(f"the edge reports: {problem}" for problem in report.problems)]
    if failures:
        state = SiteState.FAILING
    elif contact_ms is None:
        state = SiteState.WAITING
    elif now_ms - contact_ms > tolerated_ms:
        state = SiteState.SILENT
        problems.insert(0, f"no contact for {rounded_duration(now_ms - contact_ms)}: see SHOW LINKS at the edge")
    elif problems:
        state = SiteState.HELD if held else SiteState.FAILING
    elif report.complete_until_ms is None or contact_ms - report.complete_until_ms > tolerated_ms:
        state = SiteState.CATCHING_UP
    else:
        state = SiteState.CURRENT
    rows = sum(contact.received_rows for contact in contacts)
    size = sum(contact.received_bytes for contact in contacts)
    return SiteStatus(site, state, contact_ms, report.complete_until_ms, report.interval_ms, rows, size, problems)


def site_statuses(node: NodeContext, contacts: Iterable[SiteContact]) -> list[SiteStatus]:
    """Return the status of each site, from its record and the contacts that nodes have had with it since."""
    by_site: dict[str, list[SiteContact]] = {}
    for contact in contacts:
        by_site.setdefault(contact.site, []).append(contact)
    return [
        # An earlier contact was with a dropped site of the same name.
        _site_status(node, site, [item for item in by_site.get(site.name, ()) if item.contact_ms >= site.created_ms])
        for site in node.meta.state.sites.all()
    ]


async def collect_sites(node: NodeContext) -> list[SiteStatus]:
    """Return the status of each site, with the contacts of all reachable nodes."""
    if not node.meta.state.sites:
        return []
    responses = await node.poll(node.registered, SITE_CONTACTS, COLLECT_TIMEOUT_MS)
    return site_statuses(node, (contact for contacts in responses.values() for contact in contacts))
