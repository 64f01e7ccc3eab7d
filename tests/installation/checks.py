"""Checks the promises of an idle installation: what each reader sees, what `doctor` says, and that space is freed."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from random import Random

from tests.installation.cluster import Cluster
from tests.installation.growth import CREATE_GROWTH_VIEW, expected_growth
from tests.installation.installation import FIRST_NAMES, Definitions, Installation
from tests.installation.lasting import hourly_areas
from tests.installation.model import EXAMPLES_MAX, Row, Violation
from tests.installation.queries import (
    ALL_ROWS,
    HOUR,
    HOURLY,
    MATERIALIZED_VIEWS,
    MINUTE,
    VIEW_COLUMNS,
    Result,
    draw_query,
)
from tests.installation.sessions import Sessions, retry, until
from tests.installation.side_tables import SideTable
from tests.installation.wire import RequestFailed

REMOVALS = ("DELETE FROM {table}", "DROP TABLE IF EXISTS {table}", "DROP DATABASE IF EXISTS cold")
MAINTENANCE_S = 11  # two rounds of expiry, and one of cleanup
OVERDUE_MS = 4_000

# Findings of `doctor`, by the cause that justifies them.
DAMAGE = re.compile(r"corrupt|damage|repaired|replicas differ|salvaged")
REJECTIONS = re.compile(r"rejected|refused|failed login")
VIEW_GAPS = re.compile(r"have gaps in their history")
KEPT_ROWS = re.compile(r"keeps|kept|edge lacks")
TEST_MACHINE = re.compile(r"other machines can connect|synced write|open file limit|memory are avail")


class Reader:
    """One user's view of a cluster."""

    def __init__(self, name: str, sessions: Sessions, rng: Random, user: str = "root") -> None:
        self._name = name
        self._sessions = sessions
        self._random = rng
        self._user = user

    async def rows(self, names: Mapping[str, str] | None = None) -> list[Row]:
        query = ALL_ROWS.sql.format_map(names) if names else ALL_ROWS.sql
        return sorted(
            (Row(*cells) for cells in await self._sessions.select(query, self._user)), key=lambda row: row.key
        )

    async def expect(self, query: str, result: Result) -> None:
        actual = Counter(await self._sessions.select(query, self._user))
        expected = Counter(result)
        if actual != expected:
            extra = list(actual - expected)[:EXAMPLES_MAX]
            missing = list(expected - actual)[:EXAMPLES_MAX]
            raise Violation(f"{self._name} gets a wrong result", f"{query} has {extra} and lacks {missing}")

    async def check_queries(self, names: Mapping[str, str], rows: Sequence[Row], count: int) -> None:
        for _ in range(count):
            query = draw_query(self._random, rows)
            await self.expect(query.sql.format_map(names), query.result(rows))

    async def check_views(self, database: str, rows: Sequence[Row]) -> None:
        for name, query in MATERIALIZED_VIEWS.items():
            await self.expect(f"SELECT {VIEW_COLUMNS[name]} FROM {database}.{name}", query.result(rows))

    async def check_database(self, database: str, defined: Definitions, rows: Sequence[Row]) -> None:
        """Check the table and all its views, given the rows of all customers."""

        def visible(rows: Sequence[Row]) -> list[Row]:
            return [row for row in rows if self._user == "root" or row.site in defined.customer_sites]

        await self.check_queries(names_in(database, defined), visible(rows), 3 if self._user == "root" else 1)
        await self.check_queries(FIRST_NAMES | {"table": f"{database}.saved"}, visible(rows), 1)
        await self.check_views(database, visible([*rows, *defined.expired]))


def names_in(database: str, defined: Definitions) -> dict[str, str]:
    return defined.names | {"table": defined.names["table"].replace("cold", database)}


async def refresh_views(edge: Sessions, database: str) -> None:
    for name in MATERIALIZED_VIEWS:
        await edge.execute(f"REFRESH MATERIALIZED VIEW {database}.{name}")


async def check_catch_up(cluster: Cluster) -> None:
    """Check that all simulated replicas catch up before the next query, which could reveal damage that blocks them."""
    if machines := cluster.machines:
        highest = dict(sorted(machines.applied_indexes(cluster.members)))
        await until(
            "the catch-up of all replicas",
            lambda: all(index >= highest.get(group, 0) for group, index in machines.applied_indexes(cluster.members)),
        )


async def check_edge(installation: Installation, rng: Random) -> None:
    defined = installation.defined
    operator = Reader("the operator", installation.edge, rng)
    rows = installation.rows = await operator.rows()
    installation.table.settle(rows)
    await refresh_views(installation.edge, "cold")
    await operator.check_database("cold", defined, rows)
    await Reader("the customer", installation.edge, rng, "acme").check_database("cold", defined, rows)
    models = {(row.unit, defined.models.get(row.unit)) for row in rows}
    await operator.expect("SELECT DISTINCT {unit}, model FROM {table}", list(models))
    for name, side in defined.side_tables.items():
        await operator.expect(ALL_ROWS.sql.format_map(FIRST_NAMES | {"table": f"cold.{name}"}), [*side.live.values()])
        await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name}_hourly")
        windows = HOURLY.result([*side.live.values(), *side.expired])
        await operator.expect(f"SELECT {VIEW_COLUMNS['hourly']} FROM cold.{name}_hourly", windows)

        if side.held_from is None:
            await SideTable(installation, name, rng).define_held_view()
        before = installation.now_ms() - HOUR - MINUTE  # these windows have ended by the clock of any node
        await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name}_held")
        areas = hourly_areas([*side.live.values(), *side.expired[side.held_from :]], before)
        await operator.expect(f"SELECT time, site, unit, area FROM cold.{name}_held WHERE time < {before}", areas)

        await installation.edge.execute(CREATE_GROWTH_VIEW.format(name=name))
        await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name}_growth")
        await operator.expect(*expected_growth(name, side.live.values()))


async def check_archive(installation: Installation, rng: Random) -> None:
    reader = Reader("the archive", installation.edge, rng)
    await reader.expect("SELECT time, content FROM archive.documents", installation.defined.documents)


async def check_doctor(installation: Installation, sessions: Sessions) -> None:
    """Check that `doctor` reports no damage that did not happen, and that all problems without a cause end."""
    justified = [TEST_MACHINE]
    if installation.refusals or installation.at_center.has_lost or installation.counts["forged"]:
        justified.append(REJECTIONS)
    if installation.at_center.has_lost or installation.at_center.has_view_break or installation.at_center.own_rows:
        justified.append(KEPT_ROWS)
    # After a restart in the past, the correction looks like a long outage. Its gaps stay in the catalog and in backups.
    if installation.counts["clocks_set_back"]:
        justified.append(VIEW_GAPS)

    def is_damaged(address: str) -> bool:
        node = installation.damaged_node
        return bool(node) and address.startswith("{}:{}:".format(*installation.edge.cluster.address(node, "meta")))

    async def attempt() -> None:
        findings = await sessions.doctor()
        unexplained = [each for each in findings if not any(cause.search(each.what) for cause in justified)]
        if problems := [finding for finding in unexplained if finding.wrong]:
            raise RequestFailed(str(problems))
        if invented := [each for each in findings if DAMAGE.search(each.what) and not is_damaged(each.node)]:
            raise Violation("doctor reports damage that did not happen", invented)

    await retry("the wait for a clean report from doctor", attempt)


async def check_maintenance(installation: Installation) -> None:
    """Check that no job of a simulated node stays blocked or keeps failing. `doctor` would wait longer than a run."""
    clusters = [sessions.cluster for sessions in (installation.edge, installation.center)]
    nodes = [cluster.machines.nodes[node] for cluster in clusters if cluster.machines for node in cluster.members]

    async def attempt() -> None:
        if overdue := {node.context.id: jobs for node in nodes if (jobs := node.context.runner.overdue(OVERDUE_MS))}:
            raise RequestFailed(str(overdue))

    if nodes:
        await asyncio.sleep(MAINTENANCE_S)
        await retry("the wait for overdue maintenance jobs", attempt)


async def check_replicas(sessions: Sessions) -> None:
    for command in ("digest", "meta-digest"):
        await sessions.nodetool(command, until=lambda response: all(group["equal"] for group in response["groups"]))


async def check_space_is_freed(installation: Installation, rng: Random) -> None:
    """Remove all data, and wait until no node of the edge has a data file."""
    edge = installation.edge
    await edge.execute("DROP LINK IF EXISTS up")
    if machines := edge.cluster.machines:
        groups = [machines.nodes[node].context.machines for node in edge.cluster.members]
        await until(
            "the removal of the link's trackers",
            lambda: not any(replica.data.links.trackers for replicas in groups for replica in replicas.values()),
        )
    for name in list(installation.defined.side_tables):
        await SideTable(installation, name, rng).drop()
    await edge.execute("DROP DATABASE IF EXISTS archive")
    await edge.execute("DROP MQTT RULE rooms")
    await installation.center.execute("DROP SITE IF EXISTS depot")
    for name in reversed(MATERIALIZED_VIEWS):
        await edge.execute(f"DROP MATERIALIZED VIEW IF EXISTS cold.{name}")
    await edge.execute(rng.choice(REMOVALS))

    async def attempt() -> None:
        if files := [(node, path) for node in edge.cluster.members for path in edge.cluster.data_files(node)]:
            raise RequestFailed(f"{len(files)} files remain, such as {files[:EXAMPLES_MAX]}")

    await retry("freeing the space of removed data", attempt)
