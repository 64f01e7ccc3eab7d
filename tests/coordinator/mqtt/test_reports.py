"""The reports on rules, rejections and quotas add up the messages of all nodes, in the cluster's precision."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.mqtt import keeper
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable, decode_content, encode_content
from tests.coordinator.mqtt.fleet import Fleet
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1, timestamp_precision="us") as trial:
        yield trial


def test_listings_have_the_totals_and_the_latest_error(trial: Trial) -> None:
    fleet = Fleet(trial, "rule", is_timed=False)
    clock = trial.nodes[1].context.world.clock
    assert fleet.sql("SHOW MQTT RULES")[-1][5:] == (0, 0, None, None, 0, 0, 0, 0, 0, 0)
    events = []
    fates = ["kept", "kept", "dropped", "kept", "kept", *["dropped"] * 5]
    for step, (site, fate) in enumerate(zip("aabbbccddb", fates, strict=True)):
        topic, payload = fleet.message({"b": step}, site=site)
        payload = payload if fate == "kept" else payload[:-1]
        began_ms = clock.wall_ms()
        with patch.object(keeper, "PAYLOAD_SHARE", 0):  # there is no room for the unreadable ones
            assert fleet.send((topic, payload), node=1 + step % 2) == [fate]
        events.append((topic, fate == "kept", payload, range(1000 * began_ms, 1000 * (clock.wall_ms() + 1))))
        trial.simulation.run_until(2)

    rows = [row for row in fleet.sql("SHOW MQTT REJECTIONS") if row[1] == fleet.name]
    assert [row[0].split("/")[1] for row in rows] == list("badc")
    for topic, _, messages, last_time, sender, _, sample, waiting in rows:
        own = [event for event in events if event[0] == topic]
        kept = [event for event in own if event[1]]
        *_, payload, times = (kept or own)[-1]
        assert (messages, waiting, sample, sender) == (len(own), len(kept), payload, f"{fleet.name} at test")
        assert last_time in times
    counts = fleet.sql("SHOW MQTT RULES")[-1]
    assert (counts[6], counts[12], counts[7] in events[-1][3]) == (fates.count("dropped"), fates.count("kept"), True)

    fleet.add_field("b")
    assert fleet.replay() == (4, 0, 0)
    assert [time in events[int(step)][3] for time, step in fleet.rows("time, b")] == [True] * 4


def test_an_unreadable_payload_hides_no_sample_for_a_rule(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    for payload in '{"a": 1.5}', "{":
        fleet.send((fleet.name, payload))
    assert [row[6:] for row in fleet.sql("SHOW MQTT REJECTIONS") if row[0] == fleet.name] == [('{"a": 1.5}', 2)]


def test_doctor_lists_frequent_causes_and_quotas_that_are_half_used(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    number = trial.leader(0)
    node = trial.nodes[number]
    own = node.coordinator.mqtt.keeper
    fleet.sql("DISCARD MQTT MESSAGES")
    fleet.publish(*({field: 1.5, "t": time} for time, field in enumerate("bcccdd")), node=number)
    used = 0
    columns = "bytes, content, user_name, account, address, topic, sample, error"
    for size, content, *texts in fleet.sql(f'SELECT {columns} FROM "system/mqtt".kept_messages'):
        assert size == keeper.ROW_BYTES + encode_content(decode_content(content))[1] + len("".join(texts))
        used += size

    def check(*beginnings: str) -> None:
        for (_, text, _), beginning in zip(trial.run(own.findings()), beginnings, strict=True):
            assert text.startswith(beginning)

    for shown, last in (3, "1 MQTT"), (2, "more MQTT"):
        with patch.object(keeper, "CAUSES_SHOWN_MAX", shown):
            check("3 MQTT", "2 MQTT", last)
    with patch.object(KeptTable, "select", side_effect=OutcomeUnknown("no quorum")):
        for key, owner in ("mqtt_kept_bytes_max", "all users"), ("mqtt_kept_account_bytes_max", f"user {fleet.name}"):
            with patch.object(node.context.settings, key, 2 * used + 1):
                check("6 MQTT")
            with patch.object(node.context.settings, key, 2 * used):
                check("6 MQTT", f"the kept MQTT messages of {owner} use 50%")
        assert "any kept MQTT messages" in fleet.sql.warnings(f"DROP USER {fleet.name}")[0]


def test_a_message_without_room_is_acknowledged_only_if_its_sender_can_store_others(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    user, message = f"{fleet.name}b", fleet.message({"b": 1.5})
    fleet.add_user(user)
    fleet.sql(f"CREATE VIEW {fleet.name}.saved AS SELECT * FROM {fleet.table}")
    for grant, creates, can_store in (
        ("READ_DATA ON root.a.**", True, False),
        ("WRITE_DATA ON root.a.**", False, True),
        ("CREATE ON DATABASE other", True, False),
        ("INSERT ON DATABASE other", True, False),
        ("INSERT, CREATE ON DATABASE other", True, True),
        ("INSERT, CREATE ON DATABASE other", False, False),
        (f"INSERT ON {fleet.name}.saved", True, False),
        (f"INSERT ON {fleet.table}", False, True),
    ):
        sql = SqlSession(trial, tables="root." not in grant)
        sql(f"GRANT {grant} TO USER {user}")
        with (
            patch.object(keeper, "CONTENT_BYTES_MAX", 1),
            patch.object(trial.nodes[1].context.settings, "auto_create_schema", creates),
        ):
            assert fleet.send(message, user=user) == ["dropped" if can_store else "unacknowledged"], grant
        sql(f"REVOKE {grant} FROM USER {user}")
