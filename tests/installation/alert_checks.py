"""Checks the episodes of alerts, that each is delivered, and that none is invented."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from functools import partial
from math import inf

from iotdb_cluster.alerts.pacing import LATE_BURST
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.meta import MetaState
from tests.installation.alerts import RECEIVER, AlertModel, Clock, Episode, Retirement
from tests.installation.definition_checks import expect_listed
from tests.installation.histories import checked_attributes
from tests.installation.inbox import Period, overlaps
from tests.installation.installation import Installation
from tests.installation.model import EXAMPLES_MAX, Row, Violation
from tests.installation.sessions import retry
from tests.installation.state import Definitions
from tests.installation.times import cutoff_before
from tests.installation.wire import RequestFailed
from tests.support.alert_model import ModelAttribute

CLOCK_SLACK_MS = 3_000  # between the time of a round and that of the statement which waits for it
UNIT_TAG = 1  # its position


def _meta_state(installation: Installation) -> MetaState | None:
    """Return the newest meta state of a simulated edge."""
    cluster = installation.edge.cluster
    if not cluster.machines:
        return None
    nodes = [cluster.machines.nodes[node] for node in cluster.members if node in cluster.machines.nodes]
    return max((node.context.meta.state for node in nodes if node.built), key=lambda state: state.applied)


def retirements_of(installation: Installation, database: str, name: str, *, mutes: bool = False) -> list[Retirement]:
    """Return the retirements or mutes of an alert, whose times only the server knows. Real processes have none."""
    state, per_ms = _meta_state(installation), installation.edge.cluster.per_ms
    return [
        Retirement(unit, Fraction(each.start, per_ms), Fraction(each.end, per_ms))
        for each in (state.tables.get(database, name).alert.exemptions if state else ())
        if each.is_retirement != mutes
        for unit in dict(each.devices)[UNIT_TAG]
    ]


def _clocks(installation: Installation, began_ms: int) -> tuple[Clock, Clock]:
    """Return the clocks with the fewest and the most episodes. A real cluster may have been down throughout the run."""
    earliest, latest = began_ms - CLOCK_SLACK_MS, installation.now_ms() + CLOCK_SLACK_MS
    if (state := _meta_state(installation)) is None:
        return Clock(earliest, [(installation.start_ms, latest)]), Clock(latest)
    outages = state.uptime.outages
    set_back_ms = min(period.clock_step_ms for period in installation.inbox.periods)
    if outages and outages[0][0] < installation.start_ms + min(0, set_back_ms, installation.round.clock_step_ms):
        raise Violation("an outage is older than the cluster", outages)
    # The correction of clocks that were set back makes an outage of times whose silences may be stored already.
    return Clock(earliest, outages), Clock(latest, [each for each in outages if each[0] >= installation.start_ms])


async def _read_episodes(installation: Installation, table: str, user: str = "root") -> list[Episode]:
    rows = await installation.edge.select(f"SELECT unit, time, end_time, worst FROM {table}", user)
    return [Episode(*row) for row in rows]


def _labels_at(attribute: ModelAttribute, time: int) -> dict[str, str | None]:
    return {"model": attribute.at(time)}


async def check_episodes(installation: Installation, database: str, defined: Definitions, rows: Sequence[Row]) -> None:
    """Refresh and check the alerts of an idle table. Only the clock can add episodes meanwhile."""
    cutoff = cutoff_before(defined.oldest_hour)
    labels = {unit: {"site": site, "model": defined.models.get(unit)} for unit, site in installation.sites.items()}
    attributes = await checked_attributes(installation, database, defined)
    dated = {unit: partial(_labels_at, attribute) for unit, attribute in attributes.items()}
    readers = {"root": set(installation.sites)}
    if database == "cold":
        readers["acme"] = {unit for unit, site in installation.sites.items() if site in defined.customer_sites}

    for name, alert in defined.alerts.items():
        began_ms = installation.now_ms()
        await installation.edge.execute(f"REFRESH ALERT {database}.{name}")
        results = {user: await _read_episodes(installation, f"{database}.{name}", user) for user in readers}
        retirements = retirements_of(installation, database, name)
        fewest, most = (
            alert.expected(rows, labels, dated, cutoff, retirements, clock) for clock in _clocks(installation, began_ms)
        )
        for user, units in readers.items():
            actual = {each._replace(worst=None) if each.start < cutoff else each for each in results[user]}
            extra = [each for each in actual if each not in most or each.unit not in units]
            missing = [each for each in fewest - actual if each.unit in units]
            if extra or missing or len(actual) < len(results[user]):
                extra, missing = (sorted(part, key=str)[:EXAMPLES_MAX] for part in (extra, missing))
                details = f"{database}.{name} ({alert.form.text}) has {extra} and lacks {missing}"
                raise Violation(f"{user} gets wrong episodes from an alert", details)
        alert.earlier_episodes, alert.episodes = alert.episodes, results["root"]
        retired = [each.unit for each in retirements if each.end > installation.now_ms() + HOUR_MS]
        unjudged = alert.unjudged_units(rows, labels, retired)
        installation.counts["unjudged_devices"] += len(unjudged)
        if installation.edge.cluster.machines:  # real processes count only every 30 s
            await _check_unjudged(installation, database, name, unjudged, is_exact=alert.form.value is not None)


async def _check_unjudged(
    installation: Installation, database: str, name: str, units: set[str], *, is_exact: bool
) -> None:
    """Check the count of an alert. A device without rows counts for a silence only while the table has it."""

    async def attempt() -> None:
        await installation.edge.execute(f"REFRESH ALERT {database}.{name}")
        listing = await installation.edge.records(f"SHOW ALERTS FROM {database}")
        (row,) = (row for row in listing if row["table_name"] == name)
        if not len(units) * is_exact <= row["unjudged_devices"] <= len(units):
            raise RequestFailed(f"{name} cannot judge {sorted(units)}, but says: {row['unjudged_reason']}")

    await retry("the count of devices that cannot be judged", attempt)


def _check_support(installation: Installation, name: str) -> None:
    """Check the new messages of an alert. An event may have waited since the round before."""
    inbox = installation.inbox
    told = inbox.told[f"cold.{name}"]
    if not (notices := told.notices[told.checked :]):
        return
    told.checked = len(told.notices)
    installation.counts["told_episodes"] += len(notices)
    periods = inbox.recent(2) if installation.edge.cluster.machines else inbox.periods  # see `_untold`
    recent, ever = inbox.evidence(name, periods), inbox.evidence(name, inbox.periods)
    steps_ms = [0, *(period.clock_step_ms for period in periods)]
    now_ms = installation.now_ms() + CLOCK_SLACK_MS + max(steps_ms)
    seen_until = installation.start_ms + min(steps_ms) if min(steps_ms) else inf
    for notice in notices:
        evidence = ever if notice.episode.start < cutoff_before(installation.defined.oldest_hour) else recent
        if objection := evidence.objection(notice.episode, now_ms, seen_until):
            raise Violation("the receiver is told of an invented episode", f"{name}: {notice}: {objection}")
    if not any(steps_ms) and not any(period.has_restore for period in periods):
        _check_mutes(installation, name, len(told.notices) - len(notices))


def _check_mutes(installation: Installation, name: str, first: int) -> None:
    """Check that no episode within a mute was told, unless an earlier form of it had been."""
    notices = installation.inbox.told[f"cold.{name}"].notices
    firsts = {notice.id: position for position, notice in reversed(list(enumerate(notices)))}
    for mute in retirements_of(installation, "cold", name, mutes=True):
        for notice in (notices[position] for position in firsts.values() if position >= first):
            unit, start, end, _ = notice.episode
            if unit == mute.unit and notice.state == "ended" and mute.start < start and end + 1 < mute.end:
                raise Violation("the receiver is told of a muted episode", f"{name}: {notice} lies within {mute}")


def _untold(installation: Installation, name: str, news: Sequence[tuple[Episode, float, float]]) -> list[Episode]:
    told = installation.inbox.told[f"cold.{name}"]
    if not installation.edge.cluster.machines and told.late_messages >= LATE_BURST:
        return []  # real processes now wait for minutes before each message with only late episodes
    return [
        episode
        for episode, *reach in news
        if installation.edge.cluster.machines or episode.unit not in told.flapping_units
        if not any(each.episode.unit == episode.unit and overlaps(each.episode, *reach) for each in told.notices)
    ]


def _closed_news(installation: Installation, name: str, alert: AlertModel) -> list[tuple[Episode, float, float]]:
    """Return the closed episodes that need a message, each with the bounds of its earlier forms."""
    inbox = installation.inbox
    earlier = {episode[:3] for episode in alert.earlier_episodes}
    changed = [each for each in alert.episodes if each.end is not None and each[:3] not in earlier]
    changed = [each for each in changed if each.end >= alert.defined_ms and each.unit not in alert.muted_units]
    for mute in retirements_of(installation, "cold", name, mutes=True):  # rows of its time can arrive later
        begin = mute.start - alert.form.delay_ms
        changed = [each for each in changed if each.unit != mute.unit or each.start < begin or each.end > mute.end]
    evidence = inbox.evidence(name, inbox.recent(1)) if changed else None
    closed = [each for each in alert.earlier_episodes if each.end is not None]
    return [
        (episode, *reach)
        for episode in changed
        for reach in [evidence.reach(episode)]
        if not any(each.unit == episode.unit and overlaps(each, *reach) for each in closed)
    ]


async def _check_delivery(installation: Installation, name: str, alert: AlertModel) -> None:
    edge, inbox = installation.edge, installation.inbox
    told = inbox.told[f"cold.{name}"]
    news = _closed_news(installation, name, alert)
    installation.counts["due_episodes"] += len(news)

    async def attempt() -> None:
        stored = {unit for (unit,) in await edge.select(f"SELECT unit FROM cold.{name} WHERE end_time IS NULL")}
        inbox.receive()
        known = told.open_units()
        if not edge.cluster.machines:  # real processes wait for minutes before each summary
            stored, known = stored - told.flapping_units, [unit for unit in known if unit not in told.flapping_units]
        if unknown := stored - set(known) - told.formerly_open_units():
            await edge.execute(f"REFRESH ALERT cold.{name}")  # one that only the clock supports waits for a round
            raise RequestFailed(f"{name}: the receiver does not know of the open episodes of {sorted(unknown)}")
        if stale := [unit for unit in known if unit not in stored or known.count(unit) > 1]:
            notices = [each for each in told.latest().values() if each.state == "open" and each.episode.unit in stale]
            raise RequestFailed(f"{name}: the receiver takes too many episodes for open: {notices}")
        if untold := _untold(installation, name, news):
            raise RequestFailed(f"{name}: the receiver does not know of {untold[:EXAMPLES_MAX]}")
        if told.error is not None:
            raise RequestFailed(f"{name}: the receiver still thinks that {told.error}")

    await retry("the delivery of episodes", attempt)


async def check_messages(installation: Installation) -> None:
    """Compare the receiver's messages with the episodes that `check_episodes` has just confirmed."""
    inbox, alerts = installation.inbox, installation.defined.alerts
    period = inbox.periods[-1]
    period.states = installation.round.states or dict(installation.table.states)
    period.clock_step_ms = installation.round.clock_step_ms
    for name, alert in alerts.items():
        period.forms[name].append(alert.form)
        inbox.retirements[name].update(retirements_of(installation, "cold", name))
        await _check_delivery(installation, name, alert)
        _check_support(installation, name)
        alert.defined_ms = 0
        alert.muted_units.clear()
    if strangers := inbox.told.keys() - {f"cold.{name}" for name in alerts}:
        raise Violation("a restored copy sends messages", strangers)

    inbox.periods.append(Period())
    for name, alert in alerts.items():
        inbox.periods[-1].forms[name].append(alert.form)
    listing = await installation.edge.records("SHOW ALERTS FROM cold")
    expect_listed(
        "alerts",
        {(row["table_name"], f"cold.{row['source_table']}", row["owner"], row["receivers"]) for row in listing},
        {(name, installation.defined.names["table"], alert.owner, RECEIVER) for name, alert in alerts.items()},
    )
