"""After an undo, an alert repeats no message, and a link has no break."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.alerts.harness import HOUR, MINUTE, AlertTrial
from tests.coordinator.undo.support import slip
from tests.support.linked_clusters import LinkedClusters
from tests.support.linked_meters import assert_equal, center_rows, create_meters, insert


def excursion(trial: AlertTrial, unit: str, age_ms: int) -> None:
    trial.write(unit, (age_ms, 4), (age_ms - 10 * MINUTE, 5), (age_ms - 20 * MINUTE, -20))


@pytest.mark.slow
@pytest.mark.parametrize("mistake", ["DELETE FROM rooms", "UPDATE rooms SET temp = -30", "DELETE DEVICES FROM rooms"])
def test_episodes_that_come_back_are_not_told_again(mistake: str) -> None:
    with AlertTrial() as trial:
        trial.sql("CREATE ALERT warm ON rooms WHEN temp > -15 FOR 5m NOTIFY hook")
        for hours in (9, 7, 5):
            excursion(trial, "f1", hours * HOUR)
        told = [("f1", "ended")] * 3
        trial.until_told(*told)
        episodes = trial.sql("SELECT * FROM warm ORDER BY 1")
        number = slip(trial.sql, mistake)
        trial.wait(MINUTE)
        assert trial.sql("SELECT * FROM warm") == []
        trial.restart_all()

        trial.sql(f"UNDO {number}")
        assert trial.sql("SELECT * FROM warm ORDER BY 1") == episodes
        trial.wait(MINUTE)
        assert trial.told() == told
        excursion(trial, "f1", 8 * HOUR)  # a late upload for the same times is still news
        trial.until_told(*told, ("f1", "ended"))


@pytest.mark.slow
def test_an_upload_just_before_the_mistake_is_told_after_its_undo() -> None:
    with AlertTrial() as trial:
        excursion(trial, "f1", 9 * HOUR)  # history, which is never told
        trial.sql("CREATE ALERT warm ON rooms WHEN temp > -15 FOR 5m NOTIFY hook")
        excursion(trial, "f2", 9 * HOUR)
        number = slip(trial.sql, "DELETE FROM rooms")
        trial.wait(MINUTE)
        assert trial.told() == []
        trial.sql(f"UNDO {number}")
        trial.wait(MINUTE)
        assert trial.told() == [("f2", "ended")]


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as clusters:
        create_meters(clusters.edge)
        insert(clusters.edge, range(6))
        clusters.link()
        clusters.flush()
        yield clusters


@pytest.mark.parametrize(
    "mistake", ["DELETE FROM meters WHERE meter = 'a'", "ALTER TABLE meters DROP COLUMN kw", "DROP TABLE meters"]
)
def test_the_center_of_a_later_link_is_a_new_reader(mistake: str) -> None:
    with LinkedClusters() as pair:
        create_meters(pair.edge)
        insert(pair.edge, range(6))
        rows = pair.edge("SELECT * FROM meters ORDER BY 1, 2")
        pair.edge(mistake)
        (record,) = pair.edge.records("SHOW UNDO")
        pair.link()
        with pytest.raises(CallerError, match=r"the center of the link center could not read.*DROP LINK center"):
            pair.edge(f"UNDO {record['Number']} FORCE")
        pair.edge("DROP LINK center")
        pair.edge(f"UNDO {record['Number']}")
        assert pair.edge("SELECT * FROM meters ORDER BY 1, 2") == rows


def replace_with_interim(pair: LinkedClusters, what: str, time: int) -> int:
    """Drop the table or a column, let a new one reach the center, and return the number of the drop."""
    pair.edge("DROP TABLE meters" if what == "table" else f"ALTER TABLE meters DROP COLUMN {what}")
    number = max(record["Number"] for record in pair.edge.records("SHOW UNDO"))
    if what == "table":
        create_meters(pair.edge)
    else:
        pair.edge(f"ALTER TABLE meters ADD COLUMN {what} {'DOUBLE' if what == 'kw' else 'INT32'}")
    insert(pair.edge, [time], 2.0)
    pair.flush()
    return number


@pytest.mark.parametrize("dropped", [["table"], ["kw"], ["table", "table"], ["kw", "state"], ["kw", "table"]])
def test_a_delete_after_the_merge_reaches_the_center(pair: LinkedClusters, dropped: list[str]) -> None:
    numbers = [replace_with_interim(pair, what, 10 + index) for index, what in enumerate(dropped)]
    for number in reversed(numbers):
        pair.edge(f"UNDO {number}")
        pair.flush()
    pair.edge("DELETE FROM meters WHERE meter = 'a'")
    assert_equal(pair, 6 + len(dropped))
    assert pair.center.records("SHOW SITES")[0]["state"] != "FAILING"


@pytest.mark.parametrize("what", ["table", "kw"])
def test_an_earlier_break_still_protects_its_rows(pair: LinkedClusters, what: str) -> None:
    replace_with_interim(pair, "table", 10)
    pair.edge("PURGE UNDO")
    pair.wait(5_000)
    insert(pair.edge, [pair.now_ms])
    pair.flush()
    pair.wait(5_000)
    pair.edge(f"UNDO {replace_with_interim(pair, what, pair.now_ms)}")
    pair.edge("DELETE FROM meters")
    pair.flush()
    assert sorted({row[0] for row in center_rows(pair)}) == [*range(6), 10]


def test_a_table_that_is_back_without_the_interim_rows_keeps_the_break(pair: LinkedClusters) -> None:
    first = replace_with_interim(pair, "table", 10)
    pair.edge("DROP TABLE meters")
    pair.edge(f"PURGE UNDO {first + 1}")
    pair.edge(f"UNDO {first}")
    pair.edge("DELETE FROM meters WHERE time = 10")
    pair.flush()
    assert len(center_rows(pair)) == 14
