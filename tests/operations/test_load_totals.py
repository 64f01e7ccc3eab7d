"""The disk use and the rejected writes of the whole cluster, as the console shows them."""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import closing

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.write.table_interfaces import LineProtocol
from tests.support.http_calls import HttpCaller
from tests.support.mqtt_packets import Link, connect
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.store_contents import all_files
from tests.support.write_interfaces import Interface, Mqtt, Point, Records, Rest, SqlInsert, StringRecords, Target


def test_disk_use_is_reported_by_table_and_tree_database() -> None:
    with Trial(1) as trial:

        def sizes(kind: str) -> dict[tuple[str, str | None], int]:
            trial.simulation.run_until(1_000)
            return {(row["database"], row["table"]): row[kind] for row in trial.send_command(2, "load")["storage"]}

        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        for table, rows in (("small", 1), ("large", 500)):
            sql(f"CREATE TABLE {table} (v DOUBLE)")
            sql(f"INSERT INTO {table} VALUES " + ", ".join(f"({time}, {time**0.5})" for time in range(rows)))
        trial.execute("INSERT INTO root.a.d(timestamp, x) VALUES (1, 1)")
        assert all(sizes("memory_bytes").values())
        trial.execute("FLUSH")
        stored = sizes("file_bytes")
        assert not any(sizes("memory_bytes").values())
        assert stored["plant", "large"] > stored["plant", "small"] > 0
        stores = [machine.data.store for node in trial.nodes.values() for machine in node.context.machines.values()]
        assert sum(stored.values()) == sum(info.bytes for store in stores for _, info in all_files(store))
        sql("DROP TABLE large")
        assert set(sizes("file_bytes")) == {("plant", "small"), ("root.a", None)}


def test_rejected_inserts_of_all_nodes_are_added_up_with_the_latest_error() -> None:
    with Trial(1) as trial:
        trial.execute("INSERT INTO root.a.d(timestamp, x, y) VALUES (1, 1, 1)")
        for node, name in ((2, "x"), (3, "x"), (1, "y")):
            trial.simulation.run_until(10_000)
            with pytest.raises(CallerError) as failure:
                trial.execute(f"INSERT INTO root.a.d(timestamp, {name}) VALUES (2, 'text')", through=node)
        with pytest.raises(CallerError):
            trial.execute("SELEKT")
        (kind,) = trial.send_command(2, "load")["rejected_writes"]
        assert (kind["interface"], kind["requests"], kind["message"]) == ("SQL", 3, failure.value.message)


def rejected_requests(target: Target) -> Counter[str]:
    """Return the number of rejected requests of each interface."""
    with closing(HttpCaller(target.cluster.member(1).web_port)) as caller:
        kinds = caller.call("POST", "/console/overview", "{}")[1]["load"]["rejected_writes"]
    return sum((Counter({kind["interface"]: kind["requests"]}) for kind in kinds), Counter())


@pytest.mark.slow
def test_each_interface_counts_a_denied_write_once(target: Target) -> None:
    interfaces: dict[type[Interface], str] = {
        Records: "Session API",
        StringRecords: "Session API",
        SqlInsert: "SQL",
        Rest: "REST",
        Mqtt: "MQTT",
        LineProtocol: "Line protocol",
    }
    user, points = target.user(), [Point("root.plant.d", 1, 1.5)]
    before = rejected_requests(target)
    for interface, sender in itertools.product(interfaces, ("root", user)):
        with closing(interface(target, points, sender)) as request:
            request.send()
    assert rejected_requests(target) - before == Counter(interfaces.values())


@pytest.mark.slow
def test_invalid_lines_are_counted_once_per_request_on_every_route(target: Target) -> None:
    valid, invalid = b"m v=1 1", [b"m v=\nm w=", b"m v=2 2\nm v=", b'm v="text" 3']
    routes = [
        "/write?db=",
        "/api/v2/write?bucket=",
        "/api/v3/write_lp?db=",
        "/api/v3/write_lp?accept_partial=false&db=",
    ]
    before = rejected_requests(target)
    with closing(HttpCaller(target.cluster.member(1).web_port)) as caller:
        for route, body in itertools.product(routes, [valid, *invalid]):
            assert (caller.call("POST", f"{route}t&precision=ms", body)[0] == 204) == (body == valid)
        assert caller.call("POST", "/write?db=t", valid, who="")[0] == 401
    with closing(Link(target.mqtt_port, connect())) as link:
        assert link.acknowledged(valid, *invalid, b"{not JSON") == [0, 1, 2, 3, 4]
    expected = {"Line protocol": len(routes) * len(invalid) + 1, "MQTT": len(invalid) + 1}
    assert rejected_requests(target) - before == expected
