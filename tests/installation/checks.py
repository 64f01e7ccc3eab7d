"""Checks the promises of an idle installation: what each reader sees, what `doctor` says, and that space is freed."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from random import Random

from tests.installation.alert_checks import check_episodes
from tests.installation.alerts import RECEIVER
from tests.installation.cluster import Cluster
from tests.installation.definition_checks import check_definitions
from tests.installation.growth import CREATE_GROWTH_VIEW, expected_growth
from tests.installation.installation import Installation
from tests.installation.joined_views import check_joined_views, drop_joined_views
from tests.installation.lasting import hourly_areas
from tests.installation.model import EXAMPLES_MAX, Row, Violation
from tests.installation.queries import ALL_ROWS
from tests.installation.readers import Reader
from tests.installation.reference_checks import check_references
from tests.installation.sessions import Sessions, retry, until
from tests.installation.side_tables import SideTable
from tests.installation.state import FIRST_NAMES, Definitions
from tests.installation.times import HOUR, MINUTE
from tests.installation.view_checks import accept_thawed_windows, check_customers_views, check_gaps, check_views
from tests.installation.views import HOURLY_VIEW
from tests.installation.wire import RequestFailed

REMOVALS = ("DELETE FROM {table}", "DROP TABLE IF EXISTS {table}", "DROP DATABASE IF EXISTS cold")
MAINTENANCE_S = 11  # two rounds of expiry, and one of cleanup
OVERDUE_MS = 4_000

# Findings of `doctor`, by the cause that justifies them.
DAMAGE = re.compile(r"corrupt|damage|repaired|replicas differ|salvaged")
REJECTIONS = re.compile(r"rejected|refused|failed login")
KEPT_ROWS = re.compile(r"keeps|kept|edge lacks")
UNJUDGED = re.compile("alerts cannot judge some devices")
EVICTIONS = re.compile(r"can no longer be undone, because .*space")
TEST_MACHINE = re.compile(r"is still 'root'|synced write|open file limit|memory are avail")


async def check_catch_up(cluster: Cluster) -> None:
    """Check that all simulated replicas catch up before the next query, which could reveal damage that blocks them."""
    if machines := cluster.machines:
        highest = dict(sorted(machines.applied_indexes(cluster.members)))
        await until(
            "the catch-up of all replicas",
            lambda: all(index >= highest.get(group, 0) for group, index in machines.applied_indexes(cluster.members)),
        )


async def check_database(
    installation: Installation, rng: Random, reader: Reader, database: str, defined: Definitions, rows: Sequence[Row]
) -> None:
    """Check generated queries of the table and the saved query, and the attributes."""
    names = defined.names_in(database)
    for source in (names, names, names, FIRST_NAMES | {"table": f"{database}.saved"}):
        await reader.check_query(rng, installation.times, source, rows)
    models = {(row.unit, defined.models.get(row.unit)) for row in rows}
    await reader.expect("SELECT DISTINCT {unit}, model FROM {table}".format_map(names), list(models))


async def check_edge(installation: Installation, rng: Random) -> None:
    edge = installation.edge
    defined = installation.defined
    operator = Reader("the operator", edge, rng.choice(("root", "clerk")))
    rows = installation.rows = await operator.rows()
    installation.table.settle(rows)
    await accept_thawed_windows(installation, operator)
    await check_views(operator, edge, "cold", defined, rows, installation.round.states)
    await check_episodes(installation, "cold", defined, rows)
    await check_database(installation, rng, operator, "cold", defined, rows)

    customer = Reader("the customer", edge, "acme")
    visible = [row for row in rows if row.site in defined.customer_sites]
    await check_database(installation, rng, customer, "cold", defined, visible)
    await check_customers_views(installation, customer)

    await _check_side_tables(installation, rng)
    await check_references(rng, Reader("the operator", edge), "cold", defined, rows)
    await check_joined_views(installation)
    await check_gaps(installation)
    await check_definitions(installation)


async def _check_side_tables(installation: Installation, rng: Random) -> None:
    defined = installation.defined
    operator = Reader("the operator", installation.edge)
    for name, side in defined.side_tables.items():
        await operator.expect(ALL_ROWS.sql.format_map(FIRST_NAMES | {"table": f"cold.{name}"}), [*side.live.values()])
        await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name}_hourly")
        windows = HOURLY_VIEW.result([*side.live.values(), *side.expired])
        await operator.expect(f"SELECT {HOURLY_VIEW.columns} FROM cold.{name}_hourly", windows)

        if side.held_from is None:
            await SideTable(installation, name, rng).define_held_view()
        before = installation.now_ms() - HOUR - MINUTE  # these windows have ended by the clock of any node
        await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name}_held")
        areas = hourly_areas([*side.live.values(), *side.expired[side.held_from :]], before)
        await operator.expect(f"SELECT time, site, unit, area FROM cold.{name}_held WHERE time < {before}", areas)

        await installation.edge.execute(CREATE_GROWTH_VIEW.format(name=name))
        await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name}_growth")
        await operator.expect(*expected_growth(name, side.live.values()))


async def check_archive(installation: Installation) -> None:
    reader = Reader("the archive", installation.edge)
    await reader.expect("SELECT time, content FROM archive.documents", installation.defined.documents)


async def check_doctor(installation: Installation, sessions: Sessions) -> None:
    """Check that `doctor` reports no damage that did not happen, and that all problems without a cause end."""
    justified = [TEST_MACHINE]
    has_bad_input = installation.expected_rejections or installation.forms.json.odd_record is not None
    if installation.at_center.has_lost or has_bad_input:
        justified.append(REJECTIONS)
    center, park = installation.at_center, installation.defined.park
    if center.has_lost or center.has_view_break or center.own_rows:
        justified.append(KEPT_ROWS)
    if park:
        justified += [re.compile(f"the center keeps (rows|values) of '{park.name_of(name)}'") for name in park.replaced]
    if installation.counts["shortages"]:
        justified.append(EVICTIONS)
    if installation.counts["unjudged_devices"]:
        justified.append(UNJUDGED)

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
    await drop_joined_views(installation)
    for name in list(installation.defined.side_tables):
        await SideTable(installation, name, rng).drop()
    for name in installation.defined.references.tables:
        await edge.execute(f"DROP TABLE IF EXISTS cold.{name}")
    await edge.execute("DROP DATABASE IF EXISTS archive")
    await edge.execute("DROP MQTT RULE rooms")
    await installation.center.execute("DROP SITE IF EXISTS depot")
    for name in reversed(installation.defined.views):
        await edge.execute(f"DROP MATERIALIZED VIEW IF EXISTS cold.{name}")
    for name in installation.defined.alerts:
        await edge.execute(f"DROP ALERT IF EXISTS cold.{name}")
    if installation.defined.alerts:
        await edge.execute(f"DROP RECEIVER IF EXISTS {RECEIVER}")
    await edge.execute(rng.choice(REMOVALS))
    await edge.execute("PURGE UNDO")

    async def attempt() -> None:
        if files := [(node, path) for node in edge.cluster.members for path in edge.cluster.data_files(node)]:
            raise RequestFailed(f"{len(files)} files remain, such as {files[:EXAMPLES_MAX]}")

    await retry("freeing the space of removed data", attempt)
