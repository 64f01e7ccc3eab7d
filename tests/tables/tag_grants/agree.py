"""On all ports, a limited user must get what an unlimited one gets from a copy with only the granted devices.

    python -m tests.tables.tag_grants.agree [--statements N] [--seed S] [--first-round R]

Two customers run each statement in turn, on a node with its caches on. Every second round has drawn thresholds. A round
ends with a comparison of all stored rows, and a REVOKE. The last line of output is a JSON object.

A copy has only those views with joins or window functions that its devices suffice for. The others must be refused.
"""

import argparse
import json
import random
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import cycle, islice, product
from pathlib import Path
from typing import NamedTuple

from tests.simulator.thresholds import draw_thresholds
from tests.support.postgres_port import PostgresNode, postgres_node
from tests.support.write_interfaces import PASSWORD, reserved_port
from tests.table_sql.agree import literal
from tests.table_sql.combined_queries import CombinedQueries
from tests.table_sql.random_queries import COLUMNS, Queries, random_rows, same_rows
from tests.tables.tag_grants.mixed_views import RELATIONS, definitions, harmless, random_facts, refreshes
from tests.tables.tag_grants.ports import ALL_OR_NOTHING, WRITERS, Ports, Response, Writer

ROUND_STATEMENTS = 250
VIEWS_PER_STEP = 4
KEYS = {"enable_mqtt_service": "true", "partition_interval": 60 * 86_400}  # the generated rows span three partitions
WRITTEN_FROM_MS = 1_700_000_000_000  # MQTT rules refuse times near 1970
WRITTEN_DEVICES = list(product(("north", "south", "*", "north.vu1"), ("u1", "u2", "it's")))
HasDevice = Callable[[str | None, str | None], bool]
# The conditions of the users `north` and `south`, who share no device, each with the same test in Python.
GRANTS: list[tuple[tuple[list[str], HasDevice], ...]] = [
    (
        (["unit IN ('u1', 'it''s')"], lambda _, unit: unit in ("u1", "it's")),
        (
            ["unit = 'u2' AND site IN (current_user, '*', '')"],
            lambda site, unit: unit == "u2" and site in ("south", "*", ""),
        ),
    ),
    (
        (["site = current_user", "site = ''"], lambda site, _: site in ("north", "")),
        (["site IN ('south', '*')"], lambda site, _: site in ("south", "*")),
    ),
    (
        (["site = 'north'", "unit = 'u1'"], lambda site, unit: site == "north" or unit == "u1"),
        (
            ["site = 'south' AND unit IN ('u2', 'it''s')", "site = '*' AND unit = 'u2'"],
            lambda *tags: tags in (("south", "u2"), ("south", "it's"), ("*", "u2")),
        ),
    ),
]
UNLIMITED = ["true"]
LISTINGS = (
    *("SHOW TABLES DETAILS", "SHOW DATABASES", "DESC m DETAILS", "SHOW CREATE VIEW totals", "TABLE absent"),
    *("SHOW DEVICES FROM m", "SHOW DEVICES FROM n OFFSET 1 LIMIT 2", "COUNT DEVICES FROM m", "TABLE totals"),
    *(f"TABLE information_schema.{name}" for name in ("tables", "columns", "views", "queries", "statements")),
)
CATALOG_QUERIES = (
    "SELECT table_name, privilege_type FROM information_schema.table_privileges WHERE table_name !~ 'totals|saved'",
    "SELECT relname, reltuples, relpages, has_table_privilege(oid, 'SELECT') FROM pg_class WHERE relname !~ '_'",
    "SELECT datname, has_database_privilege(datname, 'CONNECT') FROM pg_database",
    "SELECT * FROM totals",
)
TAG_TESTS = ("site = 'north'", "site = '*'", "unit = 'u2'", "unit IS NULL", "model = 'A1'", "upper(site) LIKE 'S%'")


class Customer(NamedTuple):
    """A limited user of the shared database, and an unlimited user of a copy."""

    limited: Ports
    unlimited: Ports
    has_device: HasDevice
    conditions: list[str]


def database_script(
    name: str,
    tables: dict[str, list[tuple]],
    facts: dict[str, list[tuple]],
    has_device: HasDevice,
    conditions: list[str],
) -> Iterator[str]:
    yield from (f"CREATE DATABASE {name}", f"USE {name}")
    for table, rows in tables.items():
        yield f"CREATE TABLE {table} ({COLUMNS})"
        if kept := [f"({', '.join(map(literal, row))})" for row in rows if has_device(*row[1:3])]:
            yield f"INSERT INTO {table} VALUES {', '.join(kept)}"
    yield "CREATE VIEW totals AS SELECT unit, count(*) AS n, max(d) AS d FROM m GROUP BY unit"
    for relation, statement in definitions(conditions):
        yield statement
        if kept := [f"({', '.join(map(literal, row))})" for *tags, row in facts.get(relation, ()) if has_device(*tags)]:
            yield f"INSERT INTO {relation} VALUES {', '.join(kept)}"
    yield f"CREATE MQTT RULE {name} TOPIC 'rule/{name}/{{site}}/{{unit}}' INTO m WITH (time='t', time_unit='ms')"


class Round(ExitStack):
    """A shared database and its copies on one node. `counts` has the compared responses by port and outcome."""

    def __init__(self, node: PostgresNode, mqtt_port: int, rng: random.Random, number: int) -> None:
        super().__init__()
        self.counts = Counter[str]()
        self._rng = rng
        self._queries = Queries(rng)
        self._writers = cycle(WRITERS)
        self._time = WRITTEN_FROM_MS
        self._customers: list[Customer] = []
        tables = {"m": random_rows(rng, 400), "n": random_rows(rng, 100)}
        facts = random_facts(rng)
        shared = database_script("cold_all", tables, facts, lambda *_: True, UNLIMITED)
        node.execute(*shared, "CREATE TABLE prices (product TAG)")
        self._node, self._relations = node, cycle(RELATIONS)
        for user, (conditions, has_device) in zip(("north", "south"), GRANTS[number % len(GRANTS)], strict=True):
            copy = f"cold_{user}"
            node.execute(
                *database_script(copy, tables, facts, has_device, conditions),
                *(f"CREATE USER {name} '{PASSWORD}'" for name in (user, copy)),
                *(f"GRANT ALL ON DATABASE cold_all WHERE {condition} TO USER {user}" for condition in conditions),
                f"GRANT SELECT, INSERT, DELETE ON DATABASE {copy} TO USER {copy}",
            )
            ports = [self.enter_context(Ports(node, mqtt_port, *each)) for each in ((user, "cold_all"), (copy, copy))]
            as_user = [condition.replace("current_user", literal(user)) for condition in conditions]
            self._customers.append(Customer(*ports, has_device, as_user))
        self._root = self.enter_context(Ports(node, mqtt_port, "root", "cold_all"))
        self._foreign = self._foreign_rows()
        assert self._foreign

    def run(self, count: int) -> None:
        steps = self._query, self._postgres_query, self._write, self._query, self._listing, self._query, self._change
        for number, step in zip(range(count), cycle((*steps, self._read_view))):
            if number == count // 3:
                assert not self._root.thrift("FLUSH").error
            step()
        self._compare(Ports.thrift, "TABLE m")
        self._refresh_views()
        for name in RELATIONS:
            self._compare_relation(Ports.thrift, name, "*")
        assert same_rows(self._foreign_rows(), self._foreign), "rows outside all grants have changed"
        self._check_reports()
        self._revoke()

    def _foreign_rows(self) -> list[tuple]:
        rows = self._root.thrift("TABLE m").rows
        return [row for row in rows if not any(customer.has_device(*row[1:3]) for customer in self._customers)]

    def _compare(self, port: Callable[..., Response], *statement: object) -> None:
        for limited, unlimited, *_ in self._customers:
            self._check_equal(port, statement, *(port(user, *statement) for user in (limited, unlimited)))

    def _check_equal(self, port: Callable[..., Response], statement: object, *responses: Response) -> None:
        got, expected = map(_comparable, responses)
        is_same = got._replace(rows=()) == expected._replace(rows=()) and same_rows(got.rows, expected.rows)
        assert is_same, f"{port.__name__}: {statement}\nexpected {responses[1]}\ngot {responses[0]}"
        self.counts[f"{port.__name__} {'error' if got.error else 'rows' if got.rows else 'no rows'}"] += 1

    def _refresh_views(self) -> None:
        self._node.execute("USE cold_all", *refreshes(UNLIMITED))
        for customer in self._customers:
            self._node.execute(f"USE {customer.unlimited.database}", *refreshes(customer.conditions))

    def _read_view(self) -> None:
        pick = self._rng.choice
        table, (old, new) = pick(("terms", "sites", "units")), self._rng.sample(range(1, 10), 2)
        copies = [each.unlimited.database for each in self._customers if harmless(each.conditions, table)]
        self._node.execute(
            *(f"UPDATE {database}.{table} SET price = {new} WHERE price = {old}" for database in ("cold_all", *copies))
        )
        self._refresh_views()
        for name in islice(self._relations, VIEWS_PER_STEP):
            port = pick((Ports.thrift, Ports.prepared, Ports.rest, Ports.postgres))
            self._compare_relation(port, name, pick(("*", "*", "count(*) AS n")))

    def _compare_relation(self, port: Callable[..., Response], name: str, columns: str) -> None:
        query = f"SELECT {columns} FROM {name}"
        for limited, unlimited, _, conditions in self._customers:
            got = port(limited, query)
            if covering := harmless(conditions, name):
                self._check_equal(port, query, got, port(unlimited, f"{query} WHERE {' OR '.join(covering)}"))
                self.counts["views with rows"] += bool(got.rows)
            else:
                assert "No permissions" in got.error, f"{port.__name__}, {conditions}: {query}\ngot {got}"
                self.counts["views refused"] += 1

    def _query(self) -> None:
        pick = self._rng.choice
        text = pick((self._queries, CombinedQueries(self._rng))).query()
        self._compare(
            pick((Ports.thrift, Ports.prepared, Ports.rest)), text + pick(("", "", "", " /*+ NO_PUSHDOWN */"))
        )

    def _postgres_query(self) -> None:
        pick = self._rng.choice
        site = pick(("north", "south", "*", ""))
        test = pick(TAG_TESTS).replace("%", "%%")
        statements = (
            (pick(CATALOG_QUERIES),),
            (f"SELECT * FROM m WHERE site = %s OR {test}", [site]),
            ("SELECT unit, count(*), max(time), sum(d) FROM m WHERE site <> %s GROUP BY ROLLUP (unit)", [site]),
            (f"SELECT DISTINCT ON (site, unit) * FROM m WHERE site >= %s AND {test} ORDER BY 2, 3, 1 DESC", [site]),
            ("SELECT count(*) FROM n WHERE EXISTS (SELECT 1 FROM m WHERE m.i = n.i AND m.site = %s)", [site]),
            ("SELECT site::int FROM m WHERE site = %s", [site]),
        )
        self._compare(Ports.postgres, *pick(statements))

    def _listing(self) -> None:
        pick = self._rng.choice
        failing = f"CAST(CASE WHEN site = {literal(pick(('north', 'south', '*')))} THEN site END AS INT32) = 1"
        statements = (
            *(pick(LISTINGS), pick(LISTINGS)),
            f"{pick(('SHOW', 'COUNT'))} DEVICES FROM m WHERE {pick((pick(TAG_TESTS), failing))}",
            f"SELECT count(*) FROM m WHERE {failing}",
            f"EXPLAIN SELECT {self._queries.aggregate(False)} FROM n WHERE {pick(TAG_TESTS)}",
        )
        self._compare(pick((Ports.thrift, Ports.rest)), pick(statements))

    def _change(self) -> None:
        pick = self._rng.choice
        low = self._queries.time()
        times = f"time >= {low} AND time < {low + 300_000_000}"
        changes = (
            (Ports.rest, f"UPDATE m SET d = d + 1, s = NULL WHERE {times} AND {self._queries.test()}"),
            (Ports.rest, f"UPDATE m SET l = (SELECT count(*) FROM m) WHERE {times}"),
            (Ports.rest, f"UPDATE m SET model = '{pick(('A1', 'B2'))}' WHERE {pick(TAG_TESTS)}"),
            (Ports.rest, f"DELETE FROM m WHERE i = {self._rng.randint(-20, 20)}"),
            (Ports.rest, f"INSERT INTO m(time, site, unit, i) SELECT time, site, unit, i FROM n WHERE {times}"),
            # Thrift leaves out the count of a range delete, which a busy node abandons.
            (Ports.thrift, f"DELETE FROM m WHERE {times}{pick(('', f' AND {pick(TAG_TESTS)}'))}"),
            (Ports.thrift, f"DELETE DEVICES FROM m WHERE {' AND '.join(self._rng.sample(TAG_TESTS, 2))}"),
        )
        self._compare(*pick(changes))

    def _write(self) -> None:
        writer = next(self._writers)
        strays = self._rng.randrange(2)
        for number, customer in enumerate(self._customers):
            own = [device for device in WRITTEN_DEVICES if customer.has_device(*device)]
            others = [device for device in WRITTEN_DEVICES if device not in own]
            devices = self._rng.choices(own, k=self._rng.randint(1, 6)) + self._rng.sample(
                others, 2 * (number == strays)
            )
            self._rng.shuffle(devices)
            self._write_devices(writer, customer, devices)
        self._compare(Ports.thrift, f"SELECT * FROM m WHERE time >= {WRITTEN_FROM_MS}")

    def _write_devices(self, writer: Writer, customer: Customer, devices: list[tuple[str, str]]) -> None:
        readings = [(self._time + index, *device, index + 0.5) for index, device in enumerate(devices)]
        self._time += len(readings)
        granted = [reading for reading in readings if customer.has_device(*reading[1:3])]
        error = writer(customer.limited, readings)
        assert error == "" if granted == readings else "No permissions" in error, (writer, readings, error)
        if not (error and writer in ALL_OR_NOTHING):
            assert writer(customer.unlimited, granted) == ""
        self.counts[f"{writer.__name__} {'rejected' if error else 'stored'}"] += 1

    def _check_reports(self) -> None:
        """Check that each refused write was counted, and that a customer sees no other user's connection."""
        refused = sum(count for name, count in self.counts.items() if name.endswith("rejected"))
        counted = re.findall(
            r'^iotdb_rejected_writes_total{.*"permission".*} (\d+)', self._root.metrics(), re.MULTILINE
        )
        assert sum(map(int, counted)) == refused + self.counts["mqtt_rule rejected"], counted  # it sends two messages
        users = self._customers[0].limited.thrift("SELECT DISTINCT user_name FROM information_schema.connections")
        assert users.rows == [("north",)], users

    def _revoke(self) -> None:
        """Narrow and then end the access of open sessions, which have prepared and cached their statements."""
        north = self._customers[0].limited
        query = "SELECT DISTINCT site FROM m WHERE site = 'west'"
        for change, rows in (
            ("GRANT ALL ON m WHERE site = 'west' TO USER north", [("west",)]),
            ("REVOKE ALL ON m WHERE site = 'west' FROM USER north", []),
            ("REVOKE ALL ON ANY FROM USER north", None),
        ):
            assert not self._root.thrift(change).error
            for writer in WRITERS:
                error = writer(north, [(self._time, "west", "u9", 1.5)])
                assert error == "" if rows else "No permissions" in error, (change, writer, error)
            # Only an account without any grant must keep its messages itself.
            assert [each.limited.unacknowledged for each in self._customers] == [2 if rows is None else 0, 0], change
            for port in (Ports.thrift, Ports.prepared, Ports.rest, Ports.postgres):
                got = port(north, query)
                assert "No permissions" in got.error if rows is None else got[1:] == (rows, ""), (change, port, got)


def _comparable(response: Response) -> Response:
    """Give all databases the same name."""

    def plain(cell: object) -> object:
        return re.sub("cold_(all|north|south)", "cold", cell) if isinstance(cell, str) else cell

    return Response(plain(response.head), [tuple(map(plain, row)) for row in response.rows], plain(response.error))


def run_round(directory: Path, seed: int, number: int, count: int) -> Counter[str]:
    """Run statements on a new node. Raises AssertionError at the first difference."""
    thresholds = draw_thresholds(f"grants/{seed}/{number}") if number % 2 else {}
    with (
        reserved_port() as mqtt_port,
        postgres_node(directory, thresholds, mqtt_port=mqtt_port, **KEYS) as node,
        Round(node, mqtt_port, random.Random(f"{seed}/{number}"), number) as comparison,
    ):
        comparison.run(count)
        assert node.cluster.complaints() == []
    return comparison.counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--statements", type=int, default=2_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first-round", type=int, default=0)
    options = parser.parse_args()
    counts = Counter[str]()
    for number, left in enumerate(range(options.statements, 0, -ROUND_STATEMENTS), options.first_round):
        print(f"round {number}", flush=True)
        with tempfile.TemporaryDirectory() as directory:
            counts += run_round(Path(directory), options.seed, number, min(left, ROUND_STATEMENTS))
    print(
        json.dumps({"target": "agree-grants", "ok": True, **vars(options), "responses": dict(sorted(counts.items()))})
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
