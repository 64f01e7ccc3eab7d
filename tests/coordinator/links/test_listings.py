"""SHOW LINKS and SHOW SITES for each combination of the states of a connection, its tables and held deletes."""

from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from iotdb_cluster.cluster.transport.link_messages import EXPIRY_DELAYS, LINK_STATUS, ExpiryDelay
from iotdb_cluster.common.link_records import LinkOptions
from iotdb_cluster.coordinator.links import listings, reports
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.meta import commands
from iotdb_cluster.tables import changes
from tests.coordinator.links.memory_link import MemoryLink

CONNECTIONS = {
    "PAUSED": {"is_connected": True},
    "FAILING": {"error": "refused", "is_error_lasting": True},
    "CONNECTING": {"error": "cut"},
    None: {"is_connected": True},
}
TABLES = {  # the worst first
    "FAILING": {"error": "stopped", "held_rows": 3},
    "HELD": {"held_rows": 2, "hold_advice": "decide"},
    "CATCHING_UP": {"unsent": ((1, 1),)},
    "CURRENT": {"is_catching_up": False},
}


def rows_of(link: MemoryLink) -> list[dict[str, Any]]:
    result = link.simulation.run(listings.links_result(link.edge))
    columns = (column.tolist() for column in link.simulation.run(result.fetch(9)).columns)
    rows = ([cell.decode() if isinstance(cell, bytes) else cell for cell in row] for row in zip(*columns, strict=True))
    return [dict(zip(result.header.columns, row, strict=True)) for row in rows]


def serve(link: MemoryLink, method: Any, response: Any) -> None:
    async def handler(*_: object) -> Any:
        return response

    link.edge.serve(method, handler)


@pytest.mark.parametrize("connection", CONNECTIONS)
def test_the_connection_decides_the_state_and_otherwise_the_worst_table(link: MemoryLink, connection: str) -> None:
    link.create("earlier")
    link.create("dropped")
    link.start()
    link.flush()
    link.edge.apply(commands.ChangeTables.of(changes.DropTable("plant", table="dropped")))
    link.edge.apply(commands.PauseLink("center", "paused" if connection == "PAUSED" else None))
    tables, now_ms = [link.table("earlier"), link.table()], link.edge.clock.wall_ms()
    delays = [(link.record.id, 7), (link.record.id, 5), (link.record.id + 1, 9)]
    serve(link, EXPIRY_DELAYS, [ExpiryDelay(link_id, tables[0].id, delay_ms) for link_id, delay_ms in delays])

    for states in product(TABLES, repeat=2):
        progress = LinkProgress(link.record, complete_until_ms=now_ms - 10, **CONNECTIONS[connection])
        for table, state in zip(tables, states, strict=True):
            for name, value in TABLES[state].items():
                setattr(progress.table(table.id), name, value)
        status = progress.status(link.record, tables)
        assert status.state.value == (connection or min(states, key=list(TABLES).index))
        serve(link, LINK_STATUS, [status])
        (report,) = link.simulation.run(reports.collect_links(link.edge))
        assert report.held_rows == sum(TABLES[state].get("held_rows", 0) for state in states)

        dropped, *rows = rows_of(link)
        assert (dropped["table_name"], dropped["state"], dropped["complete_until"]) == ("dropped", "DROPPED", None)
        link_error = "paused" if connection == "PAUSED" else progress.error
        for row, table, state, delay_ms in zip(rows, tables, states, (7, None), strict=True):
            fields = TABLES[state]
            assert (row["table_name"], row["state"], row["expiry_delay_ms"]) == (
                table.name,
                connection or state,
                delay_ms,
            )
            assert row["error"] == (fields.get("error") or link_error or fields.get("hold_advice"))
            assert (row["held_deletes"], bool(row["unsent"])) == (fields.get("held_rows", 0), "unsent" in fields)
            assert (row["complete_until"], row["lag_ms"]) == (now_ms - 10, 10)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (LinkOptions(interval_ms=2_000), "interval=2s"),
        (
            LinkOptions(interval_ms=1_001, max_rate=5, since=0),
            "interval=1001ms, max_rate=5, since=1970-01-01T00:00:00Z",
        ),
        (LinkOptions(interval_ms=999, ca_file="it's"), "interval=999ms, ca_file='it''s'"),
    ],
)
def test_only_the_options_that_are_set_are_listed(options: LinkOptions, text: str) -> None:
    assert listings.options_text(options, "ms") == text


@pytest.mark.parametrize("held", [(), (0,), (0, 1), (1, 2, 3)])
@pytest.mark.parametrize("unproven", [None, 0, 1])
def test_a_site_names_its_first_held_deletes_and_says_if_they_are_unproven(
    link: MemoryLink, held: tuple[int, ...], unproven: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reports, "HELD_TABLES_SHOWN_MAX", 2)
    for name in "nop":
        link.create(name)
    link.start()
    link.flush()
    tables = tuple(
        replace(table, held=(index + 2) * (index in held), is_unproven=index == unproven, horizon=index * 10)
        for index, table in enumerate(link.site.tables)
    )
    site = replace(link.site, tables=tables)
    monkeypatch.setattr(link.center.state.sites, "all", lambda: [site])
    row = link.show(listings.sites_result)
    assert (row["held_deletes"], row["horizon"]) == (sum(index + 2 for index in held), 30)
    assert (row["state"] == "HELD") == bool(held) == bool(row["error"])
    if held:
        shown = [f"{index + 2} rows of '{tables[index].name}'" for index in held[:2]] + ["..."] * (len(held) > 2)
        is_unproven = unproven in held
        assert (f"lacks {', '.join(shown)} in" if is_unproven else f"deleted {', '.join(shown)}, which") in row["error"]
