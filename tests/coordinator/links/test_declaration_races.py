"""A change at the center during or after a declaration makes the edge declare again, and loses no row."""

from collections.abc import Callable
from typing import Any

import pytest

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.links.messages import Compare, Declare
from iotdb_cluster.meta import commands
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, TableColumn
from tests.coordinator.links.memory_link import MemoryLink

CHANGES = {
    "drop the table": changes.DropTable("plant", table="meters"),
    "drop the field": changes.DropColumn("plant", table="meters", column="kw"),
    "rename the field": changes.RenameColumn("plant", table="meters", column="kw", new_name="power"),
    "add a field": changes.AddColumns(
        "plant", table="meters", columns=(TableColumn("other", ClientType.INT32, Category.FIELD),)
    ),
}


def change_center(link: MemoryLink, name: str) -> None:
    """Change the center's table, and remove the stored values that its catalog no longer has."""
    rows = link.rows(link.center)
    link.center.apply(commands.ChangeTables.of(CHANGES[name]))
    if "the field" in name:
        for row in rows.values():
            row.pop("kw", None)


def before_call(owner: object, method: str, number: int, action: Callable[[], None]) -> list[None]:
    """Run an action before a call of a coroutine method. Return a list that has an item for each call."""
    original, calls = getattr(owner, method), []

    async def call(*arguments: Any) -> Any:
        calls.append(None)
        if len(calls) == number:
            action()
        return await original(*arguments)

    setattr(owner, method, call)
    return calls


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(("method", "number"), [("settle", 1), ("has_rows", 1), ("has_rows", 2), ("read", 1)])
def test_all_rows_arrive_whenever_the_table_changes(link: MemoryLink, method: str, number: int, change: str) -> None:
    link.insert(range(5))
    calls = before_call(link.center.store, method, number, lambda: change_center(link, change))
    link.start()
    link.wait(15)
    assert len(calls) >= number
    link.assert_equal()
    assert "kw" in link.center.state.tables.get("plant", "meters").by_name


@pytest.mark.parametrize("change", CHANGES)
def test_only_a_change_of_the_sent_columns_needs_a_new_declaration(current: MemoryLink, change: str) -> None:
    change_center(current, change)
    current.insert([30])
    current.wait(15)
    is_harmless = change == "add a field"
    assert (not current.sent(Declare), not current.sent(Compare)) == (is_harmless, is_harmless)
    current.assert_equal()


def test_an_internal_error_is_shown_and_the_link_recovers(
    current: MemoryLink, caplog: pytest.LogCaptureFixture
) -> None:
    current.intercept = lambda _: KeyError("planted")
    current.insert([30])
    assert current.flush().error == "internal error: KeyError('planted')"
    assert current.show()["state"] == "FAILING"
    assert "planted" in caplog.text
    caplog.clear()
    current.intercept = lambda _: None
    current.assert_equal()
