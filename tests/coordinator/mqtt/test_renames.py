"""Rules and lines follow renamed tags, and other renames need FORCE and lose no message."""

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import MetaState
from tests.coordinator.mqtt.fleet import T0, TABLE_FORMATS, Fleet
from tests.support.line_protocol import send
from tests.support.simulated_cluster import Trial


def rename(fleet: Fleet, old: str, new: str) -> None:
    fleet.sql(f"ALTER TABLE {fleet.table} RENAME COLUMN {old} TO {new}")


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_writers_follow_renamed_tags(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.publish({"a": 0.5})
    rename(fleet, "site", "place")
    rename(fleet, "place", "town")
    rename(fleet, "unit", "machine")
    assert fleet.publish({"t": 1, "a": 1.5}, {"t": 2, "a": 2.5, "c": 1.5}) == ["stored", "kept"]
    assert fleet.publish({"t": 3, "a": 3.5, "b": 1.5}, user="root") == ["stored"]
    assert fleet.send(fleet.message({"a": 9.5}, unit="other")) == ["kept"]
    assert fleet.rows("town, machine, a") == [("north", fleet.name, offset + 0.5) for offset in range(4)]
    table = trial.state().tables.get(fleet.name, "rooms")
    assert len(table.tags) == 2
    assert MetaState.load(trial.state().dump()).tables.current(table) == table

    fleet.sql(f"DROP TABLE {fleet.table}")  # the grant now names a tag that the messages seem to lack
    assert fleet.publish({"a": 4.5}) == ["kept"]


def test_lines_can_use_the_old_name_the_new_one_or_both(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    rename(fleet, "site", "place")
    tags = "site=a", "place=b", "site=c,place=c", "Site=d", "site=e,place=f"
    lines = [f"rooms,{each},unit={fleet.name} a=1 {T0 + offset}" for offset, each in enumerate(tags)]
    assert fleet.send((f"{fleet.name}/x", "\n".join(lines))) == ["kept"]
    assert fleet.send(*((f"{fleet.name}/x", line) for line in lines)) == ["stored"] * 4 + ["kept"]
    assert fleet.rows("place") == [("a",), ("b",), ("c",), ("d",)]
    fleet.add_field("site", "TAG FORCE")
    assert fleet.replay() == (2, 0, 0)
    assert fleet.rows("site, place")[4:] == [("e", "f")]


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_a_value_with_an_earlier_name_goes_where_it_went_before(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.add_field("model", "ATTRIBUTE")
    rename(fleet, "site", "place")
    rename(fleet, "model", "kind")
    assert fleet.publish({"a": 1.5, "model": "A1", "site": "roof"}, user="root") == ["stored"]
    assert fleet.publish({"t": 1, "a": 2.5, "model": "A2"}) == ["stored"]
    assert fleet.rows("place, kind, site__field") == [("north", "A2", "roof"), ("north", "A2", None)]
    assert len(fleet.sql(f"DESC {fleet.table}")) == 6


def test_a_renamed_attribute_takes_only_one_text_from_a_line(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    fleet.add_field("model", "ATTRIBUTE")
    rename(fleet, "model", "kind")
    assert send(trial, 1, 'rooms model="A1",kind="A2"', fleet.name) == [1]
    assert fleet.publish({"model": 7.5}, user="root") == ["stored"]
    assert fleet.rows("kind, model__field") == [(None, 7.5)]


def test_a_rule_with_both_names_of_a_tag_waits_for_the_second_column(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    rename(fleet, "site", "unit2")
    topic = f"{fleet.name}/{{site}}/{{unit2}}"
    fleet.sql(f"CREATE OR REPLACE MQTT RULE {fleet.name} TOPIC '{topic}' INTO {fleet.table} WITH (time='ts')")
    assert fleet.publish({"a": 1.5}, user="root") == ["kept"]
    fleet.add_field("site", "TAG FORCE")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("site, unit2") == [("north", fleet.name)]


def test_a_rule_follows_a_tag_that_takes_the_name_of_another(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    rename(fleet, "site", "place")
    rename(fleet, "unit", "site FORCE")
    assert fleet.publish({"a": 1.5}) == ["stored"]
    assert fleet.rows("place, site") == [("north", fleet.name)]


@pytest.mark.parametrize("form", TABLE_FORMATS)
@pytest.mark.parametrize("change", ["RENAME TO halls", "RENAME COLUMN a TO b"])
def test_a_renamed_table_or_field_is_created_again_or_waited_for(trial: Trial, form: str, change: str) -> None:
    fleet = Fleet(trial, form)
    fleet.publish({"a": 0.5})
    with pytest.raises(CallerError, match=f"rule '{fleet.name}'" if form == "rule" else "line protocol"):
        fleet.sql(f"ALTER TABLE {fleet.table} {change}")
    assert fleet.rows("a") == [(0.5,)]
    fleet.sql(f"ALTER TABLE {fleet.table} {change} FORCE")
    assert fleet.publish({"t": 1, "a": 1.5}) == ["kept"]
    assert fleet.publish({"t": 2, "a": 2.5}, user="root") == ["stored"]
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("a")[-2:] == [(1.5,), (2.5,)]
