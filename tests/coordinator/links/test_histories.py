"""Which definitions make a link compare a whole table, or distrust the missing rows of a view."""

import pytest
from msgspec.structs import replace

from iotdb_cluster.common.link_records import Link, LinkedTable
from iotdb_cluster.coordinator.links.histories import history_of, view_sources
from iotdb_cluster.coordinator.links.linked_table import tracked_table
from iotdb_cluster.tables.catalog import Table, TreeSource
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

LINK = Link("center", "plant", None, "https://center.test", "gateway", "secret")
SUMS = "CREATE OR REPLACE MATERIALIZED VIEW {} AS SELECT date_bin(1h, time) AS time, sum({}) AS v FROM {} GROUP BY 1"
NAMES = "meters", "hourly", "daily", "grid", "of_grid"


def test_each_statement_affects_exactly_the_tables_that_depend_on_it() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql, tree, anna = SqlSession(trial), SqlSession(trial, tables=False), SqlSession(trial, user="anna")
        tree("CREATE DATABASE root.grid.a")
        for statement in (
            "CREATE DATABASE plant",
            "CREATE TABLE meters (k TAG, v DOUBLE)",
            "CREATE VIEW grid (k TAG, v DOUBLE FIELD) AS root.grid.**",
            "CREATE USER anna 'secret12'",
            "GRANT ALL ON DATABASE plant TO USER anna",
            SUMS.format("hourly", "v", "meters"),
            SUMS.format("daily", "v", "hourly"),
        ):
            sql(statement)
        anna(SUMS.format("of_grid", "v", "grid"))

        def facts() -> dict[str, tuple[object, object]]:
            state = trial.state()
            tables = {name: state.tables.get("plant", name) for name in NAMES}
            return {
                name: (tracked_table(state, LINK, item), view_sources(state, item)) for name, item in tables.items()
            }

        state = trial.state()
        chains = [[item.name for item in state.tables.tables_below(state.tables.get("plant", name))] for name in NAMES]
        assert chains == [[], ["meters"], ["meters", "hourly"], [], ["grid"]]
        assert [tracked.is_buffered for tracked, _ in facts().values()] == [name != "grid" for name in NAMES]

        # Each statement has the tables whose rows must be compared, and the views that may have lost rows.
        for session, statement, compared, distrusted in (
            (sql, "ALTER TABLE meters ADD COLUMN w DOUBLE", "", ""),
            (sql, SUMS.format("daily", "2 * v", "hourly"), "", "daily"),
            (sql, SUMS.format("hourly", "w", "meters"), "", "hourly daily"),
            (sql, "ALTER VIEW grid ADD COLUMN w DOUBLE FIELD", "grid", "of_grid"),
            (tree, "CREATE DATABASE root.other", "", ""),
            (tree, "CREATE DATABASE root.grid.b", "grid", "of_grid"),
            (tree, "GRANT READ_DATA ON root.grid.a.** TO USER anna", "", "of_grid"),
            (sql, SUMS.format("of_grid", "v", "grid"), "", "of_grid"),
            (tree, "GRANT READ_DATA ON root.grid.b.** TO USER anna", "", ""),
            (tree, "DROP DATABASE root.grid.a", "grid", "of_grid"),
        ):
            before = facts()
            session(statement)
            after = facts()
            changed = [" ".join(name for name in NAMES if before[name][part] != after[name][part]) for part in (0, 1)]
            assert changed == [compared, distrusted], statement


@pytest.mark.parametrize("view", [None, TreeSource("root.grid")])
def test_a_recreated_column_changes_only_the_history_of_its_own_tree_view(view: TreeSource | None) -> None:
    table = Table("plant", "meters", (), 1, view=view)
    original, own, other = (
        history_of(replace(LINK, tables=(LinkedTable(1, "a", breaks=first), LinkedTable(2, "b", breaks=second))), table)
        for first, second in ((0, 0), (1, 0), (0, 1))
    )
    assert (own != original, other != original) == (view is not None, False)
