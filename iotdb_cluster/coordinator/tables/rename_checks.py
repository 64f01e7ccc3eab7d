"""Refuses a rename, or the reuse of a name, that would misdirect the writers, links or screens that use the name."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.coordinator.access.shared_views import REVEALED, is_shared
from iotdb_cluster.coordinator.read.node_listings import collect_listing
from iotdb_cluster.links.schemas import misdirected_tables
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.charts.definition import Chart, parse_chart
from iotdb_cluster.tables.errors import semantic_error

RULES_SHOWN_MAX = 5


async def check_names(node: NodeContext, session: Session, table: Table, change: changes.AnyChange) -> None:
    """Raise CallerError with every harm that a change of a table's names would do. FORCE skips this check."""
    state = node.meta.state
    harms: list[str] = []
    match change:
        case changes.RenameTable(new_name=name) if state.tables.get(table.database, name) is None:
            harms += await _split_data(node, session, table, "the table")
            harms += _misdirected_links(state, table, name)
            if any(_shared_charts(state, table.database, name)):
                harms.append(f"the link of a shared screen charts '{name}', and would read this table")
            if await is_shared(state, structs.replace(table, name=name)):
                harms.append(f"a grant with WHERE names '{name}', and would reveal {REVEALED}")
        case changes.RenameColumn(column=old, new_name=name) if old in table.by_name and name not in table.by_name:
            column = table.by_name[old]
            if column.category is Category.FIELD:
                harms += await _split_data(node, session, table, f"'{old}'")
            harms += _displaced_label(table, name, column.id)
            if any(name in _charted_columns(chart) for chart in _shared_charts(state, table.database, table.name)):
                harms.append(f"the link of a shared screen charts '{name}', and would read this column")
        case changes.AddColumns(columns=columns):
            harms += [harm for column in columns for harm in _displaced_label(table, column.name, None)]
    if harms:
        advice = "To go ahead, update what uses the name, and end the statement with FORCE"
        raise semantic_error(f"'{table.full_name}' is unchanged, because {'; and '.join(harms)}. {advice}")


async def _has_tablet_senders(node: NodeContext, session: Session, table: Table) -> bool:
    """Return whether another open session has sent tablets to a table."""
    if not (table.is_base_table and node.meta.state.features.tablet_senders):
        return False
    senders = await collect_listing(node, messages.TABLET_SENDERS, table.id, node.write_deadline())
    own = (node.id, session.id) if table.id in session.tablet_tables else None
    return any(sender != own for sender in senders)


async def _split_data(node: NodeContext, session: Session, table: Table, renamed: str) -> list[str]:
    state = node.meta.state
    rules = [
        rule.name for rule in state.mqtt_rules.all() if (rule.database, rule.table) == (table.database, table.name)
    ]
    writers = [f"the MQTT rule '{name}'" for name in rules[:RULES_SHOWN_MAX]]
    if len(rules) > RULES_SHOWN_MAX:
        writers.append("further rules")
    if table.line_source is not None or table.spelling is not None:
        writers.append("line protocol")
    if not writers and await _has_tablet_senders(node, session, table):
        writers.append("the tablets of other open sessions")
    harm = f"whose senders would create {renamed} again under its old name, or be rejected"
    return [f"it is written by {' and '.join(writers)}, {harm}"] if writers else []


def _displaced_label(table: Table, name: str, column_id: int | None) -> Iterator[str]:
    label = table.by_written_name.get(name) or table.renamed_labels.get(name)
    if label is not None and name not in table.by_name and label.id != column_id:
        yield f"'{name}' stands for '{label.name}' in writes, so senders that still use it would write the wrong column"


def _misdirected_links(state: MetaState, table: Table, name: str) -> Iterator[str]:
    renamed = structs.replace(table, name=name)
    for link in state.links.all():
        tables = [renamed if other.id == table.id else other for other in linked_tables(state.tables, link)]
        if table.id in misdirected_tables(tables, link):
            yield f"the link '{link.name}' would go on sending it under its first name, not to the center's '{name}'"


def _shared_charts(state: MetaState, database: str, table: str) -> Iterator[Chart]:
    for screen in state.screens.all():
        for chart in map(parse_chart, screen.charts if screen.token_hash else ()):
            if chart.table is not None and (chart.table.database, chart.table.table.lower()) == (database, table):
                yield chart


def _charted_columns(chart: Chart) -> set[str]:
    return {name.lower() for name in (*chart.field_names, *chart.filters(), chart.by or "")}
