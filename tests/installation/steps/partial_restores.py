"""Steps that restore a database or a table into the running cluster."""

from __future__ import annotations

import asyncio
from copy import deepcopy
from random import Random

from tests.installation.accounts import Accounts
from tests.installation.alert_checks import check_episodes
from tests.installation.checks import check_database
from tests.installation.definition_checks import check_database_definition, check_table_definition, expect_listed
from tests.installation.grants import ANY
from tests.installation.histories import SUFFIX, checked_attributes
from tests.installation.installation import Installation
from tests.installation.joined_views import check_restored_views, drop_priced_view
from tests.installation.model import ABSENT, Violation, check_rows
from tests.installation.readers import Reader, check_changing_rows, check_groups
from tests.installation.reference_checks import check_references
from tests.installation.refusals import NO_PRIVILEGE, NO_TABLE
from tests.installation.sessions import until
from tests.installation.set_up import define_alert, define_saved_query, define_view
from tests.installation.state import FIRST_NAMES, Backup
from tests.installation.steps.backups import DEFINITIONS, finish_recovery, go_back_to, restore_latest, take_backup
from tests.installation.steps.definitions import rename_column_to
from tests.installation.steps.registry import step
from tests.installation.steps.side_tables import ERASURE_S
from tests.installation.subjects import Subject
from tests.installation.view_checks import check_views
from tests.installation.views import Groups, Reading

DROPPED_SOURCE = "dropped"


async def _let_maintenance_run(installation: Installation) -> None:
    edge = installation.edge
    await edge.nodetool("erase-expired")  # a restored TTL has a new grace period
    await edge.execute("FLUSH")
    await asyncio.sleep(ERASURE_S)
    await edge.execute("FULL MERGE", tables=False)
    await asyncio.sleep(1)


async def _copy_database(installation: Installation, rng: Random, backup: Backup, reader: Reader) -> None:
    edge = installation.edge
    defined = deepcopy(backup.definitions)
    await restore_latest(edge, rng, "exists", database="cold", new_database="rescued")
    rows = await reader.rows(defined.names_in("rescued"))
    check_rows(reader.name, rows, backup.states)
    await check_database_definition(edge, "rescued", defined)

    # Grants stay with the name of a database, and views read with those of their owners.
    await edge.expect_refusal("SELECT * FROM rescued.hourly", "acme", NO_PRIVILEGE)
    if installation.forms.staff_scope != ANY and defined.saved_query_owner != "root":
        await edge.expect_refusal("SELECT * FROM rescued.saved", "root", "owner")
    await Accounts(installation).grant("USER engineer", ["SELECT"], "rescued.*")

    await _let_maintenance_run(installation)
    check_rows(reader.name, await reader.rows(defined.names_in("rescued")), {row.key: {row} for row in rows})
    await check_views(reader, edge, "rescued", defined, rows, {})
    await check_episodes(installation, "rescued", defined, rows)
    await check_database(installation, rng, reader, "rescued", defined, rows)
    await check_references(rng, reader, "rescued", defined, rows)
    await check_restored_views(installation, reader, "rescued", defined, rows)
    if pumps := defined.side_tables.get("pumps"):
        states = {key: {row} for key, row in pumps.live.items()}
        check_rows(reader.name, await reader.rows(FIRST_NAMES | {"table": "rescued.pumps"}), states)
    await Accounts(installation).revoke("USER engineer", ["SELECT"], "rescued.*")


async def _copy_table(installation: Installation, rng: Random, backup: Backup, reader: Reader) -> None:
    defined = deepcopy(backup.definitions)
    states = dict(backup.states)
    if without_ttl := rng.random() < 0.5:
        defined.ttl_ms = 0
        states |= {row.key: ABSENT | {row} for row in defined.expired}  # unless they had been erased
    selection = {"database": "cold", "table": defined.names["table"].removeprefix("cold."), "without_ttl": without_ttl}
    await restore_latest(installation.edge, rng, "exists", new_database="rescued", **selection)
    await _let_maintenance_run(installation)
    check_rows(reader.name, await reader.rows(defined.names_in("rescued")), states)
    await check_table_definition(installation.edge, "rescued", defined)
    listed = {row for row in await installation.edge.select("SHOW TABLES FROM rescued") if not row[0].endswith(SUFFIX)}
    expect_listed("tables", listed, {(selection["table"], str(defined.ttl_ms or "INF"))})
    await checked_attributes(installation, "rescued", defined)


async def _copy_archive(installation: Installation, rng: Random, backup: Backup, reader: Reader) -> None:
    selection = {"table": rng.choice(("", "documents")), "without_ttl": rng.random() < 0.5}
    await restore_latest(installation.edge, rng, "exists", database="archive", new_database="rescued", **selection)
    await _let_maintenance_run(installation)
    await reader.expect("SELECT time, content FROM rescued.documents", backup.definitions.documents)


@step(3, changes=Subject.BACKUP, needs=DEFINITIONS | Subject.UNDO)
async def restore_copy(installation: Installation, rng: Random) -> None:
    """Restore something under another name, and check it after expiry and a merge."""
    backup = installation.backup or await take_backup(installation)
    copy = rng.choice((_copy_database, _copy_database, _copy_database, _copy_table, _copy_archive))
    await copy(installation, rng, backup, Reader("the restored copy", installation.edge))
    await installation.edge.execute("DROP DATABASE IF EXISTS rescued")


async def _read_stopped_view(installation: Installation, name: str) -> Groups:
    """Check that a view of the dropped table has stopped, and still has the groups that this round has not changed."""
    view = installation.defined.views[name]
    await installation.edge.expect_refusal(f"REFRESH MATERIALIZED VIEW cold.{name}", "root", DROPPED_SOURCE)
    groups = await Reader("the operator", installation.edge).groups(f"cold.{name}", view.form)

    models = installation.defined.models
    changed_rows = [row for states in installation.round.states.values() if len(states) > 1 for row in states if row]
    changed = {view.form.group_of(Reading(*row, models.get(row.unit))) for row in changed_rows}

    def unchanged(groups: Groups) -> Groups:
        width = len(view.form.aggregates) - bool(view.form.counter)  # a late row also changes the next step
        return {group: results[:width] for group, results in groups.items() if group not in changed}

    check_groups("the operator", f"the stopped view {name}", unchanged(groups), unchanged(view.groups))
    return groups


async def _resume_view(installation: Installation, name: str, stored: Groups) -> None:
    """Replace a stopped view. That must freeze it up to the last window that the restored table would empty."""
    edge = installation.edge
    view = installation.defined.views[name]
    windows = view.form.windows
    with installation.table.watch() as states:
        await define_view(installation, name)
    (listed,) = [row for row in await edge.records("SHOW MATERIALIZED VIEWS FROM cold") if row["table_name"] == name]
    frozen_before = max(view.frozen_before, windows.first_start_from(listed["frozen_before"]))

    def end_of_last_window_without(times: list[int]) -> int:
        starts = {group[0] for group in stored} - set(map(windows.start, times))
        return max([view.frozen_before, *(start + windows.length for start in starts)])

    earliest = end_of_last_window_without([time for (time, _), each in states.items() if any(each)])
    latest = end_of_last_window_without([time for (time, _), each in states.items() if all(each)])
    if not earliest <= frozen_before <= latest:
        raise Violation("a replaced view freezes the wrong windows", f"{listed}, instead of {earliest} to {latest}")

    if frozen_before > view.frozen_before:  # the operator gives these rows up
        installation.counts["thawed_views"] += 1
        await edge.execute(f"DELETE FROM cold.{name} WHERE time >= {view.frozen_before} AND time < {frozen_before}")
        await edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name} WHERE time >= {view.frozen_before}")


async def _resume_alert(installation: Installation, rng: Random, name: str) -> None:
    """Replace a stopped alert, once its receiver knows that it has stopped. A new source needs the alert's tags."""

    def is_told() -> bool:
        installation.inbox.receive()
        return DROPPED_SOURCE in (installation.inbox.told[f"cold.{name}"].error or "")

    await installation.edge.expect_refusal(f"REFRESH ALERT cold.{name}", "root", DROPPED_SOURCE)
    await until("the message that an alert has stopped", is_told)
    names = installation.defined.names
    renamed = {tag: names[tag] for tag in ("site", "unit") if names[tag] != tag}
    for tag in renamed:
        await rename_column_to(installation, rng, tag, tag)
    await define_alert(installation, name)
    for tag, present_name in renamed.items():
        await rename_column_to(installation, rng, tag, present_name)


@step(changes=Subject.BACKUP | Subject.TABLE, needs=DEFINITIONS, needs_upgrade=True)
async def drop_and_restore_table(installation: Installation, rng: Random) -> None:
    """Drop the table and restore it. The grants and the rule must apply again, and the views wait for the operator."""
    edge = installation.edge
    backup = await take_backup(installation)
    await asyncio.sleep(rng.choice((0, 6)))  # the views may get rows that the backup lacks
    with edge.refusals.predicting(NO_TABLE, keeps_messages=True):
        await installation.alter(rng, "DROP TABLE IF EXISTS {table}")
        go_back_to(installation, backup)
        await edge.expect_refusal("SELECT * FROM {table}", "root", NO_TABLE)
        await asyncio.sleep(rng.uniform(0, 2))
        table = installation.defined.names["table"].removeprefix("cold.")
        await restore_latest(edge, rng, "exists", database="cold", table=table)

    await check_table_definition(edge, "cold", installation.defined)
    await check_changing_rows(installation, "acme")
    await edge.expect_refusal("SELECT * FROM cold.saved", "root", DROPPED_SOURCE)
    stored = {name: await _read_stopped_view(installation, name) for name in installation.defined.direct_views}

    await installation.replay()
    await define_saved_query(installation)
    await drop_priced_view(installation)  # it has stopped too; the next check creates it again
    for name, groups in stored.items():
        await _resume_view(installation, name, groups)
    for name in installation.defined.alerts:
        await _resume_alert(installation, rng, name)
    await finish_recovery(installation, "rooms")
