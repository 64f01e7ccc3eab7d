"""Describes the rows that a center keeps although its edge has deleted them, or has other values in them."""

from __future__ import annotations

from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.link_records import Link, TableCopy
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.meta import MetaState


def kept_findings(link: Link, copy: TableCopy, table_name: str) -> list[Finding]:
    name = sql_name(link.name)
    otherwise = f"or run ALTER LINK {name} ACCEPT GAPS to keep them"
    findings = []
    if copy.kept_deletes:
        what = f"the center keeps rows of '{table_name}' from before a break, in the time range of an edge's DELETE"
        # Only the times are recorded, in which the center can also have rows that no statement selected.
        advice = f"repeat the edge's DELETE for its site at the center, and run VERIFY LINK {name}"
        findings.append(Finding.problem(what, f"{advice}; run ALTER LINK {name} ACCEPT GAPS to keep any other rows"))
    if copy.kept_values:
        what = f"the center keeps values of '{table_name}' from before a break, which differ from the edge's"
        advice = f"run ALTER LINK {name} OVERWRITE TABLE {sql_name(table_name)} if the edge is right"
        findings.append(Finding.problem(what, f"{advice}, {otherwise}"))
    return findings


def kept_rows(state: MetaState, link: Link) -> dict[int, list[Finding]]:
    """Return the warnings for each existing table of a link that has any, by id."""
    return {
        copy.table: kept_findings(link, copy, table.name)
        for copy in link.copies or ()
        if (copy.kept_deletes or copy.kept_values) and (table := state.tables.by_id(link.database, copy.table))
    }
