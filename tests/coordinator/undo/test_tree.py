"""UNDO brings back the points, series and databases of the tree, with their declarations."""

import pytest

from tests.coordinator.undo.support import WEEK, compact_everything, listed, slip, tree_session
from tests.coordinator.views.support import refuses

BIG = 2**53 + 1  # a DOUBLE would round it
POINTS = [(0, BIG, 1.5, "a"), (1, None, 2.5, None), (WEEK, 7, None, "b")]


@pytest.fixture
def tree(trial):
    sql = tree_session(trial)
    sql("CREATE DATABASE root.plant")
    sql("CREATE TIMESERIES root.plant.d1.wh(energy) INT64 TAGS(unit=Wh) ATTRIBUTES(note=billed)")
    sql("CREATE TIMESERIES root.plant.d1.kw FLOAT")
    sql("CREATE TIMESERIES root.plant.d1.state STRING")
    sql(f"INSERT INTO root.plant.d1 (time, wh, kw, state) VALUES (0, {BIG}, 1.5, 'a'), (1, null, 2.5, null)")
    sql("FLUSH")
    sql(f"INSERT INTO root.plant.d1 (time, wh, state) VALUES ({WEEK}, 7, 'b')")
    sql("INSERT INTO root.plant.d2 (time, on_line) ALIGNED VALUES (3, true)")
    return sql


def contents(sql):
    devices = sql("SHOW DEVICES root.plant.**")
    return sql("SHOW TIMESERIES root.plant.**"), devices, sql("SELECT * FROM root.plant.** ALIGN BY DEVICE")


def test_each_delete_is_undone(trial, tree):
    before = contents(tree)
    for mistake in (
        "DELETE FROM root.plant.** WHERE time < 4",
        "DELETE FROM root.plant.d1.k*",
        "DELETE TIMESERIES root.plant.d1.energy",
        "DELETE TIMESERIES root.**",
        "DELETE DATABASE root.plant",
    ):
        number = slip(tree, mistake)
        assert contents(tree) != before
        trial.restart_all()
        compact_everything(trial)
        tree(f"UNDO {number}")
        assert contents(tree) == before, mistake


@pytest.mark.parametrize("mistake", ["DELETE TIMESERIES root.plant.d1.*", "DELETE DATABASE root.plant"])
def test_series_that_a_write_has_created_again_get_their_types_and_labels_back(tree, mistake):
    series = tree("SHOW TIMESERIES root.plant.d1.*")
    number = slip(tree, mistake)
    tree("INSERT INTO root.plant.d1 (time, wh, kw) VALUES (1, 5, 3.5), (2, 6.5, 20.1)")
    assert "in series such as root.plant.d1.wh_undo1" in tree.message(f"UNDO {number}")

    assert [row for row in tree("SHOW TIMESERIES root.plant.d1.*") if "undo" not in row[0]] == series
    assert tree("SELECT energy, kw, state, wh_undo1 FROM root.plant.d1") == [
        (BIG, 1.5, "a", None),
        (5, 3.5, None, None),
        (None, pytest.approx(20.1), None, 6.5),
        (7, None, "b", None),
    ]
    assert tree("SELECT on_line FROM root.plant.d2") == [(True,)]


def test_series_that_were_deleted_later_come_back_first(tree):
    points, series = slip(tree, "DELETE FROM root.plant.**"), slip(tree, "DELETE TIMESERIES root.plant.d1.kw")
    refuses(tree, f"UNDO {points}", f"first run UNDO {series}")
    assert tree("SELECT * FROM root.plant.d1 ALIGN BY DEVICE") == []
    tree(f"UNDO {series}")
    tree(f"UNDO {points}")
    assert tree("SELECT wh, kw, state FROM root.plant.d1") == [row[1:] for row in POINTS]


def test_a_delete_that_matches_nothing_is_not_listed(tree):
    refuses(tree, "DELETE TIMESERIES root.plant.none", "does not exist")
    assert listed(tree) == {}


def test_a_database_returns_with_its_ttl_and_templates(tree):
    tree("CREATE DEVICE TEMPLATE pump (rpm INT32)")
    tree("SET DEVICE TEMPLATE pump TO root.plant.pumps")
    tree("INSERT INTO root.plant.pumps.p1 (time, rpm) VALUES (1, 900)")
    tree(f"SET TTL TO root.plant {9_000 * WEEK}")
    before = contents(tree), tree("SHOW ALL TTL"), tree("SHOW PATHS SET DEVICE TEMPLATE pump")
    for mistake in ("DEACTIVATE DEVICE TEMPLATE pump FROM root.plant.pumps.p1", "DELETE DATABASE root.plant"):
        tree(f"UNDO {slip(tree, mistake)}")
        assert (contents(tree), tree("SHOW ALL TTL"), tree("SHOW PATHS SET DEVICE TEMPLATE pump")) == before


@pytest.mark.parametrize(
    ("delete", "times"),
    [
        ("DELETE FROM root.plant.d1.energy WHERE time < 4", [WEEK]),
        ("DELETE TIMESERIES root.plant.d1.energy", []),
        ("DELETE TIMESERIES root.plant.*.energy", []),
        ("DELETE TIMESERIES root.**.ener*", []),
    ],
)
def test_a_later_delete_by_alias_concerns_the_real_series(tree, delete, times):
    first = slip(tree, "DELETE FROM root.plant.d1.*")
    second = slip(tree, delete)
    refuses(tree, f"UNDO {first}", f"first run UNDO {second}")
    tree(f"PURGE UNDO {second}")
    tree(f"UNDO {first}")
    assert tree("SELECT wh FROM root.plant.d1") == [(wh,) for time, wh, *_ in POINTS if time in times]
    assert tree("SELECT kw FROM root.plant.d1") == [(1.5,), (2.5,)]


@pytest.mark.parametrize("path", ["root.plant.d3.s*", "root.plant.d*.energy"])
def test_a_delete_of_0_12_takes_a_partial_wildcard_for_a_name(trial, tree, path):
    tree("INSERT INTO root.plant.d3 (time, s1, s2) VALUES (1, 1, 2)")
    before = contents(tree)
    trial.execute(f"DELETE FROM {path} WHERE time < 4")
    assert contents(tree) == before
