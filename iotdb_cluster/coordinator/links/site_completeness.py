"""Decides whether a center can rely on the time up to which an edge has reported its site as complete."""

from __future__ import annotations

from iotdb_cluster.common.link_records import Site, SiteReport, TableVersions
from iotdb_cluster.links.schemas import copy_version
from iotdb_cluster.meta.table_catalog import TableCatalog

CLOCK_DIFFERENCE_MS_MAX = 300_000  # between an edge and its center, above which that is reported


def _present_versions(catalog: TableCatalog, site: Site) -> dict[str, str]:
    tables = (catalog.get(site.database, record.name) for record in site.tables)
    return {table.name: copy_version(site, table) for table in tables if table is not None}


def changed_tables(catalog: TableCatalog, site: Site) -> list[str]:
    """Return the tables that may have lost rows of a site, and of which its edge has not been told."""
    present = _present_versions(catalog, site)
    return [
        name for name, version in (site.versions or TableVersions()).by_name.items() if present.get(name) != version
    ]


def versions_with_new_tables(catalog: TableCatalog, site: Site) -> TableVersions:
    """Return a site's recorded versions, and the present ones of the tables that have none."""
    recorded = site.versions or TableVersions()
    return TableVersions(dict(sorted((_present_versions(catalog, site) | recorded.by_name).items())), recorded.told_ms)


def versions_after_loss(catalog: TableCatalog, site: Site, report: SiteReport, now_ms: int) -> TableVersions:
    """Return the versions to record when an edge's report is refused because tables have changed."""
    told_ms = min(max(now_ms, report.complete_until_ms or 0), now_ms + CLOCK_DIFFERENCE_MS_MAX)
    return TableVersions(_present_versions(catalog, site), told_ms)


def is_from_the_future(report: SiteReport, contact_ms: int | None) -> bool:
    return (report.complete_until_ms or 0) > (contact_ms or 0) + CLOCK_DIFFERENCE_MS_MAX


def proven_complete_until(catalog: TableCatalog, site: Site, report: SiteReport, contact_ms: int | None) -> int | None:
    """Return the time before which the center has all changes of a site, or None if that is not known."""
    if report.complete_until_ms is None or contact_ms is None or is_from_the_future(report, contact_ms):
        return None
    told_ms = (site.versions or TableVersions()).told_ms
    # An edge of release 0.6.0 repeats its earlier time while it sends the lost rows again.
    # The second bound ignores a time that was recorded while the center's clock was wrong.
    is_outdated = report.complete_until_ms <= told_ms <= contact_ms + CLOCK_DIFFERENCE_MS_MAX
    if is_outdated or not site.history or changed_tables(catalog, site):
        return None
    return min(report.complete_until_ms, contact_ms)
