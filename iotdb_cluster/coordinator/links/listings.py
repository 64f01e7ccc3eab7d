"""The results of SHOW LINKS, SHOW SITES and VERIFY LINK."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.link_messages import LinkedTableStatus, TableVerification
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.link_addresses import without_password
from iotdb_cluster.common.link_records import LinkOptions
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.time_ranges import Intervals, unite
from iotdb_cluster.coordinator.buffered_result import BufferedResult
from iotdb_cluster.coordinator.links.kept_rows import kept_rows
from iotdb_cluster.coordinator.links.reports import LinkReport, collect_links, collect_sites, lag_ms
from iotdb_cluster.coordinator.tables.results import rows_result
from iotdb_cluster.coordinator.views.health import RANGES_SHOWN_MAX, time_text
from iotdb_cluster.tables.information_schema import Row

NOT_COMPARED_MS_MAX = 300_000  # in a table that is being written, a verification has to skip the latest minutes
_LINK_TITLES = (
    "link table_name state lag_ms:INT64 complete_until:TIMESTAMP unsent gaps held_deletes:INT64 expiry_delay_ms:INT64 "
    "sent_rows:INT64 sent_bytes:INT64 last_contact:TIMESTAMP last_verified:TIMESTAMP error database url user options"
)
_SITE_TITLES = (
    "site state lag_ms:INT64 complete_until:TIMESTAMP last_contact:TIMESTAMP held_deletes:INT64 horizon:TIMESTAMP "
    "received_rows:INT64 received_bytes:INT64 error database user tag deletes_per_day:INT64"
)
_VERIFICATION_TITLES = "table_name result rows:INT64 repaired:INT64 surplus:INT64 kept:INT64 not_compared error"


def ranges_text(ranges: Intervals, precision: str) -> str | None:
    """Describe the first few time ranges, whose ends are exclusive and may be open. Return None for no ranges."""

    def describe(low: int, high: int) -> str:
        if high == INT64_MAX:
            return "all times" if low == INT64_MIN else f"from {time_text(low, precision)}"
        start = "before" if low == INT64_MIN else f"{time_text(low, precision)} to"
        return f"{start} {time_text(high + 1, precision)}"

    more = f" and {len(ranges) - RANGES_SHOWN_MAX} more ranges" if len(ranges) > RANGES_SHOWN_MAX else ""
    return ", ".join(describe(*times) for times in ranges[:RANGES_SHOWN_MAX]) + more or None


def options_text(options: LinkOptions, precision: str) -> str:
    """Return the options of a link as in CREATE LINK, without the login of its proxy."""
    seconds, rest_ms = divmod(options.interval_ms, 1000)
    values = {
        "interval": f"{options.interval_ms}ms" if rest_ms else f"{seconds}s",
        "max_rate": options.max_rate,
        "since": None if options.since == INT64_MIN else time_text(options.since, precision),
        "ca_file": options.ca_file and quote_string(options.ca_file),
        "proxy": options.proxy and f"'{without_password(options.proxy)}'",
    }
    return ", ".join(f"{name}={value}" for name, value in values.items() if value is not None)


def _timestamp(node: NodeContext, time_ms: int | None) -> int | None:
    """Convert a wall-clock time to the cluster's precision. An edge may report any number."""
    return (
        None if time_ms is None else max(INT64_MIN, min(time_ms * PER_MS[node.settings.timestamp_precision], INT64_MAX))
    )


def _link_rows(node: NodeContext, report: LinkReport) -> Iterator[Row]:
    """Yield a row of SHOW LINKS for each table of a link, or one for the whole link if no table has a status."""
    link, status, delays_ms = report
    precision = node.settings.timestamp_precision
    now_ms = node.world.clock.wall_ms()
    gaps = dict(link.gaps)
    kept = kept_rows(node.meta.state, link)

    whole = LinkedTableStatus(0, "", status.state, status.complete_until_ms, (), 0, 0, status.sent_bytes, 0, 0, None)
    for table in sorted(status.tables, key=lambda table: table.name) or [whole]:
        # Warnings share the column `error`, so only the most urgent text is shown: an error, then a held delete, then
        # the rows that the center has kept.
        copy = link.copy_of(table.table)
        warning = table.hold_advice
        if warning is None and table.table in kept:
            times = ranges_text(unite([copy.kept_deletes, copy.kept_values]), precision)
            warning = "; ".join([*(item.sentence for item in kept[table.table]), f"affected: {times}"])

        yield (
            link.name,
            table.name or None,
            table.state.value,
            lag_ms(now_ms, table.complete_until_ms),
            _timestamp(node, table.complete_until_ms),
            ranges_text(table.unsent, precision),
            ranges_text(gaps.get(table.table, ()), precision),
            table.held_rows,
            delays_ms.get(table.table),
            table.sent_rows,
            table.sent_bytes,
            _timestamp(node, status.contact_ms),
            _timestamp(node, link.verified_ms),
            table.error or status.error or warning,
            link.database,
            link.url,
            link.user,
            options_text(link.options, precision),
        )


async def links_result(node: NodeContext) -> BufferedResult:
    rows = [row for report in await collect_links(node) for row in _link_rows(node, report)]
    return rows_result(_LINK_TITLES, rows)


async def sites_result(node: NodeContext) -> BufferedResult:
    rows = []
    for status in await collect_sites(node):
        site = status.site
        rows.append(
            (
                site.name,
                status.state.value,
                lag_ms(node.world.clock.wall_ms(), status.complete_until_ms),
                _timestamp(node, status.complete_until_ms),
                _timestamp(node, status.contact_ms),
                status.held_rows,
                max((table.horizon for table in site.tables if table.horizon > INT64_MIN), default=None),
                status.received_rows,
                status.received_bytes,
                "; ".join(problem.sentence for problem in status.problems) or None,
                site.database,
                site.user,
                site.tag,
                site.deletes_per_day,
            )
        )
    return rows_result(_SITE_TITLES, rows)


def _verdict(table: TableVerification, precision: str) -> str:
    if table.error is not None:
        return "FAILED"
    if table.surplus or table.kept:
        return "DIFFERENT"
    skipped = sum(high - low + 1 for low, high in table.changing)
    if skipped > (NOT_COMPARED_MS_MAX * PER_MS[precision] if table.rows else 0):
        return "INCOMPLETE"
    return "REPAIRED" if table.repaired else "EQUAL"


def verification_result(tables: Sequence[TableVerification], precision: str) -> BufferedResult:
    rows = [
        (
            table.name,
            _verdict(table, precision),
            table.rows,
            table.repaired,
            table.surplus,
            table.kept,
            ranges_text(table.changing, precision),
            table.error,
        )
        for table in sorted(tables, key=lambda table: table.name)
    ]
    return rows_result(_VERIFICATION_TITLES, rows)
