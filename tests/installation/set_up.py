"""Creates the databases, views, accounts, history and link of an installation."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable
from random import Random

from tests.installation.accounts import Accounts
from tests.installation.alerts import ON_SILENCE, RECEIVER, AlertModel, draw_silence_form, draw_value_form
from tests.installation.firmware import Firmware
from tests.installation.forms import DEFAULT_TTLS_MS, STAFF
from tests.installation.grants import ROW_PRIVILEGES
from tests.installation.installation import Installation
from tests.installation.interfaces import INTERFACES
from tests.installation.queries import ALL_ROWS
from tests.installation.sessions import password_of
from tests.installation.times import DAY, FILLED_BEFORE, HOUR, WEEK, cutoff_before
from tests.installation.views import HOURLY_VIEW, ViewForm, ViewModel, draw_view

FEW_DELETES = 3  # per day, at a center that holds deletes
ARCHIVE_WEEKS = 6
DOCUMENT_BYTES = 20_000  # a smaller file is verified whenever it is opened
OWNERS = ("root", "engineer")


async def define_view(installation: Installation, name: str) -> None:
    """Create or replace a materialized view, with the present names."""
    view = installation.defined.views[name]
    options = f" WITH (TTL={view.ttl_ms})" if view.ttl_ms else ""
    statement = f"CREATE OR REPLACE MATERIALIZED VIEW cold.{name}{options} AS {view.form.sql}"
    await installation.edge.execute(statement, view.owner)


async def define_saved_query(installation: Installation) -> None:
    statement = f"CREATE OR REPLACE VIEW cold.saved AS {ALL_ROWS.sql}"
    await installation.edge.execute(statement, installation.defined.saved_query_owner)


async def _create_view(installation: Installation, rng: Random, name: str, form: ViewForm) -> None:
    defined = installation.defined
    view = defined.views[name] = ViewModel(form, rng.choice(OWNERS), rng.choice((None, 3_650 * DAY)))
    if name in defined.direct_views:
        view.freeze(cutoff_before(defined.oldest_hour), [])
        installation.times.grids.append(form.windows)
    await define_view(installation, name)


async def create_drawn_view(installation: Installation, rng: Random, *, has_counter: bool) -> None:
    """Create a view under a name that the center has not seen."""
    installation.counts["drawn_views"] += 1
    form = draw_view(rng, installation.defined.names, has_counter=has_counter)
    await _create_view(installation, rng, f"drawn{installation.counts['drawn_views']}", form)


async def define_alert(installation: Installation, name: str) -> None:
    """Create or replace an alert, with the present names."""
    alert = installation.defined.alerts[name]
    statement = f"CREATE OR REPLACE ALERT cold.{name} ON {{table}} WHEN {alert.form.text} NOTIFY {RECEIVER}"
    await installation.edge.execute(statement, alert.owner)
    alert.defined_ms = installation.now_ms()


async def set_up_alerts(installation: Installation, rng: Random, names: Iterable[str]) -> None:
    edge = installation.edge
    await edge.execute(f"CREATE RECEIVER IF NOT EXISTS {RECEIVER} URL '{installation.inbox.webhook.url}'")
    accounts = Accounts(installation)
    await accounts.grant_receiver(RECEIVER, "USER engineer")
    await accounts.pass_on()  # like the grant of a receiver, this needs all nodes to be upgraded
    for name in names:
        column = rng.choice(("temp", "temp", "temp", "door"))
        form = draw_silence_form(rng) if name == ON_SILENCE else draw_value_form(rng, column)
        installation.defined.alerts[name] = AlertModel(form, rng.choice(OWNERS))
        await define_alert(installation, name)


async def define_rule(installation: Installation) -> None:
    rule = installation.defined.rule = installation.forms.json.rule(installation.defined.names)
    await installation.edge.execute(rule.statement)


async def _create_database(installation: Installation, name: str, ttl_ms: int | None) -> None:
    installation.defined.default_ttls_ms[name] = ttl_ms
    await installation.edge.execute(f"CREATE DATABASE IF NOT EXISTS {name}" + f" WITH (TTL={ttl_ms})" * bool(ttl_ms))


async def _create_table(installation: Installation, rng: Random) -> None:
    """Create the table, which inherits its TTL, has it from the start, or gets it later."""
    defined = installation.defined
    defined.ttl_ms = installation.now_ms() - cutoff_before(defined.oldest_hour)
    origin = rng.choice(("database", "creation", "change"))
    await _create_database(
        installation, "cold", defined.ttl_ms if origin == "database" else rng.choice(DEFAULT_TTLS_MS)
    )
    columns = "site TAG, unit TAG, model ATTRIBUTE, temp INT32, door STRING"
    options = f" WITH (TTL={defined.ttl_ms})" * (origin == "creation")
    await installation.alter(rng, f"CREATE TABLE IF NOT EXISTS {{table}} ({columns}){options}")
    if origin == "change":
        await installation.keep_from(rng, defined.oldest_hour)
        await installation.edge.nodetool("erase-expired")


async def _fill_table(installation: Installation, rng: Random) -> None:
    starts = range(installation.defined.oldest_hour - FILLED_BEFORE, installation.current_hour - HOUR, HOUR)
    units = list(installation.sites) * rng.choice((1, 3, 8))
    rows = [installation.past_row(rng, unit, start, start + HOUR) for start in starts for unit in units]
    await installation.deliver(rows, "root", INTERFACES["session"], Firmware())


async def _fill_archive(installation: Installation, rng: Random) -> None:
    """Write a table that no client reads before the end of the run, so that damage to it stays unnoticed."""
    await _create_database(installation, "archive", rng.choice(DEFAULT_TTLS_MS))
    await installation.edge.execute("CREATE TABLE IF NOT EXISTS archive.documents (content TEXT) WITH (TTL='INF')")
    for age in range(1, ARCHIVE_WEEKS + 1):
        document = (installation.current_hour - age * WEEK, b64encode(rng.randbytes(DOCUMENT_BYTES)).decode())
        installation.defined.documents.append(document)
        await installation.edge.execute(f"INSERT INTO archive.documents (time, content) VALUES {document}")


async def set_up_edge(installation: Installation, rng: Random) -> None:
    edge = installation.edge
    accounts = Accounts(installation)
    await edge.until_serving()
    for user, privileges in STAFF.items():
        await accounts.create_person(user, privileges, installation.forms.staff_scope)
    await _create_table(installation, rng)

    installation.defined.saved_query_owner = rng.choice(OWNERS)
    await define_saved_query(installation)
    await _create_view(installation, rng, "hourly", HOURLY_VIEW)
    await _create_view(installation, rng, "daily", installation.forms.daily_view)
    # Real processes begin with the previous release, whose views keep no readings of counters.
    await create_drawn_view(installation, rng, has_counter=rng.random() < 0.8 and edge.cluster.machines is not None)

    await define_rule(installation)
    await accounts.create_devices()
    await accounts.create_person("acme", ROW_PRIVILEGES, "cold.*", "site = 'north'")
    await _fill_table(installation, rng)
    await _fill_archive(installation, rng)
    await edge.execute("FLUSH")

    center = installation.center.cluster
    host, port = center.address(center.members[0], "web")
    login = f"USER gateway PASSWORD '{password_of('gateway')}'"
    await edge.execute(f"CREATE LINK IF NOT EXISTS up FOR DATABASE cold TO 'http://{host}:{port}' {login}")


async def set_up_center(installation: Installation, *, holds_deletes: bool) -> None:
    center = installation.center
    options = "tag='origin'" + f", deletes_per_day={FEW_DELETES}" * holds_deletes
    await center.until_serving()
    await center.execute(f"CREATE USER gateway '{password_of('gateway')}'")
    await center.execute(f"CREATE SITE depot USER gateway INTO DATABASE fleet WITH ({options})")
