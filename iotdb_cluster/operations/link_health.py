"""Reports the state of links and sites to `iotdb doctor`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.link_messages import LinkState
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.wording import count_of, rounded_duration
from iotdb_cluster.coordinator.links.kept_rows import kept_rows
from iotdb_cluster.coordinator.links.reports import (
    LinkReport,
    SiteState,
    SiteStatus,
    collect_links,
    collect_sites,
    lag_ms,
    tolerated_lag_ms,
)
from iotdb_cluster.links.schemas import misdirected_tables
from iotdb_cluster.meta.links import linked_tables

TABLES_SHOWN_MAX = 5


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - TABLES_SHOWN_MAX} more tables" if len(names) > TABLES_SHOWN_MAX else ""
    return ", ".join(names[:TABLES_SHOWN_MAX]) + more


def _connection_findings(now_ms: int, report: LinkReport) -> Iterator[Finding]:
    link = report.link
    status = report.status
    subject = f"the link '{link.name}'"
    behind_ms = now_ms - (status.complete_until_ms or link.created_ms)
    is_late = behind_ms > tolerated_lag_ms(link.options.interval_ms)
    if link.pause is not None:
        yield Finding.problem(f"{subject} is paused", link.pause)
    elif status.error is not None:
        what = f"{subject} is {rounded_duration(behind_ms)} behind, and cannot send"
        yield Finding(is_late or status.state is LinkState.FAILING, what, printable(status.error))
    elif is_late and status.state in (LinkState.CATCHING_UP, LinkState.CONNECTING):
        what = f"{subject} is {rounded_duration(behind_ms)} behind, and is catching up"
        remedy = "link fewer tables, or only aggregates" if link.options.max_rate is None else "raise its max_rate"
        yield Finding.advice(what, f"SHOW LINKS has the unsent times; if they do not shrink, {remedy}")


def _table_findings(report: LinkReport) -> Iterator[Finding]:
    link = report.link
    tables = report.status.tables
    subject = f"the link '{link.name}'"
    name = sql_name(link.name)
    if stopped := [table for table in tables if table.error is not None]:
        what = f"{subject} cannot send {_listed([table.name for table in stopped])}"
        yield Finding.problem(what, printable(stopped[0].error or ""))
    if held := [table.name for table in tables if table.held_rows]:
        what = f"the center of {subject} holds the deletion of {count_of(report.held_rows, 'rows')} of {_listed(held)}"
        decision = "run ALTER SITE with ACCEPT DELETES or REJECT DELETES there"
        yield Finding.problem(
            what, "; ".join(sorted({item.hold_advice or decision for item in tables if item.held_rows}))
        )
    if gaps := [table.name for table in tables if table.table in dict(link.gaps)]:
        what = f"rows of {_listed(gaps)} expired before {subject} could send them"
        yield Finding.problem(
            what, f"SHOW LINKS has the times; to clear this warning, run ALTER LINK {name} ACCEPT GAPS"
        )
    if delayed := [table.name for table in tables if table.table in report.expiry_delays_ms]:
        delay = rounded_duration(max(report.expiry_delays_ms.values()))
        what = f"rows of {_listed(delayed)} expired up to {delay} ago, and are kept until {subject} sends them"
        yield Finding.advice(what, "let the link catch up; they are erased after 30 days, or when disk space is short")
    if surplus := [table.name for table in tables if table.surplus_rows]:
        what = f"the center of {subject} has rows or values in {_listed(surplus)} that this edge lacks"
        yield Finding.problem(what, f"find out which end is right, correct the other, and run VERIFY LINK {name}")
    if dropped := [table.name for table in tables if table.state is LinkState.DROPPED]:
        what = f"{subject} no longer sends {_listed(dropped)}, which this edge has dropped"
        yield Finding.advice(what, "the center keeps the rows: delete them there if they are not needed")


def _site_findings(now_ms: int, status: SiteStatus) -> Iterator[Finding]:
    subject = f"the site '{status.site.name}'"
    for problem in status.problems:
        yield problem._replace(what=f"{subject}: {printable(problem.what)}")
    if status.state is SiteState.WAITING:
        yield Finding.advice(f"{subject} has never connected", "run CREATE LINK at its edge, or see SHOW LINKS there")
    elif status.state is SiteState.CATCHING_UP:
        behind = rounded_duration(now_ms - (status.complete_until_ms or status.site.created_ms))
        yield Finding.advice(f"{subject} is {behind} behind", "SHOW LINKS at its edge has the unsent times")


async def check_links(node: NodeContext) -> nodetool.LinkCheckup:
    """Return the state of all links and sites of the cluster, and their findings."""
    links = await collect_links(node)
    sites = await collect_sites(node)
    now_ms = node.world.clock.wall_ms()
    findings = [
        *(finding for item in links for finding in (*_connection_findings(now_ms, item), *_table_findings(item))),
        *(finding for status in sites for finding in _site_findings(now_ms, status)),
    ]
    for link in node.meta.state.links.all():
        findings += misdirected_tables(linked_tables(node.meta.state.tables, link), link).values()
        findings += (item for of_table in kept_rows(node.meta.state, link).values() for item in of_table)

    def row(name: str, state: str, complete_until_ms: int | None, held_rows: int) -> nodetool.LinkEnd:
        return nodetool.LinkEnd(name, state, lag_ms(now_ms, complete_until_ms), complete_until_ms, held_rows)

    return nodetool.LinkCheckup(
        [row(item.link.name, item.status.state.value, item.status.complete_until_ms, item.held_rows) for item in links],
        [row(item.site.name, item.state.value, item.complete_until_ms, item.held_rows) for item in sites],
        [finding.at("") for finding in findings],
    )
