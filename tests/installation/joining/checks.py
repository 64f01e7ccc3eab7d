"""Checks that unfrozen windows equal their query, that frozen ones keep their rows, and that gaps are listed."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import datetime
from math import isclose
from typing import Any

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from tests.installation.joining.park import NEVER_FROZEN, PREFIX, Operator, Park, Unchecked, View
from tests.installation.joining.queries import Query
from tests.installation.joining.tables import Key, Row, Table, Tables, is_nan
from tests.installation.model import EXAMPLES_MAX, Violation
from tests.installation.sessions import Sessions, retry
from tests.installation.times import HOUR, MINUTE
from tests.installation.wire import RequestFailed

type Rows = dict[Key, Row]

GAP = re.compile(r"(the start|\d[\dT:.-]+Z) to (\d[\dT:.-]+Z)")
CLOCK_ERROR_MS = MINUTE


def _is_equal(one: Any, other: Any) -> bool:
    if isinstance(one, int | float) and isinstance(other, float | int) and float in (type(one), type(other)):
        return isclose(one, other, rel_tol=1e-12, abs_tol=1e-12) or (is_nan(one) and is_nan(other))
    return bool(one == other)


def _differing(one: Rows, other: Rows) -> list[Key]:
    def is_same(key: Key) -> bool:
        return key in one and key in other and all(_is_equal(cell, other[key][name]) for name, cell in one[key].items())

    return sorted((key for key in one | other if not is_same(key)), key=repr)


def _windows(keys: list[Key]) -> set[int]:
    return {key[0] for key in keys}


def _expect(promise: str, name: str, actual: Rows, expected: Rows, wrong: list[Key]) -> None:
    if wrong:
        examples = (f"{key}: {actual.get(key)} instead of {expected.get(key)}" for key in wrong[:EXAMPLES_MAX])
        raise Violation(promise, f"{len(wrong)} rows of {name}, such as {'; '.join(examples)}")


async def _read(sessions: Sessions, name: str, query: Query) -> Rows:
    records = await sessions.records(f"SELECT * FROM {name}")
    keys = ("time", *query.keys)
    return {tuple(row[key] for key in keys): {field: row[field] for field in query.fields} for row in records}


async def read_view(operator: Operator, name: str) -> Rows:
    return await _read(operator.edge, operator.park.render(f"{{{name}}}"), operator.park.views[name].query)


def _has_all_values(copy: Row | None, sent: Row) -> bool:
    return copy is not None and all(cell is None or _is_equal(cell, copy[name]) for name, cell in sent.items())


async def _warns_of_kept_rows(edge: Sessions, table: str) -> bool:
    listed = await edge.records("SHOW LINKS")
    return any(row["table_name"] == table and "the center keeps rows" in (row["error"] or "") for row in listed)


async def check_copy(operator: Operator, center: Sessions, database: str) -> None:
    """Check that the center of a link has the rows of the last check.

    A replaced query is a break. The center then keeps the rows and values that the edge removes, with a warning.
    """
    park = operator.park
    for name, view in park.views.items():
        table = f"{PREFIX}_{name}"
        actual, sent = await _read(center, f"{database}.{table}", view.query), park.tables[name].rows
        wrong = _differing(actual, sent)
        if wrong and name in park.replaced and await _warns_of_kept_rows(operator.edge, table):
            operator.counts["kept_view_rows"] += len(wrong)
            wrong = [key for key in wrong if not _has_all_values(actual.get(key), sent.get(key, {}))]
        _expect("the center's copy of a view differs", name, actual, sent, wrong)


async def listing(operator: Operator, name: str) -> dict[str, Any]:
    rows = await operator.records(f"SHOW MATERIALIZED VIEWS FROM {operator.park.database}")
    return next(row for row in rows if row["table_name"] == operator.park.name_of(name))


def _listed_gaps(listed: dict[str, Any]) -> list[range]:
    def time_of(text: str) -> int:
        return INT64_MIN if text == "the start" else round(datetime.fromisoformat(text).timestamp() * 1000)

    message = listed["last_error"] or ""
    gaps = [range(time_of(low), time_of(end)) for low, end in GAP.findall(message)]
    return [*gaps, range(gaps[-1].stop, INT64_MAX)] if "more ranges" in message else gaps


def _frozen_before(operator: Operator, view: View, listed: dict[str, Any]) -> int:
    """Return the first unfrozen window. It must not depend on expired rows, and must not be needlessly late."""
    query, tables, now = view.query, operator.park.tables, operator.now_ms()
    cutoffs = {name: now - tables[name].ttl_ms for name in query.sources if tables[name].ttl_ms}
    if listed["frozen_before"] is None and not cutoffs:
        return NEVER_FROZEN
    start = query.windows.first_start_from(int(listed["frozen_before"] or 0))
    needed = {query.first: start} | {join.table: join.earliest_time(start) for join in query.joins}
    if any(needed[name] < cutoff for name, cutoff in cutoffs.items()):
        raise Violation("a window that lacks expired rows is not frozen", f"{listed}, with the cutoffs {cutoffs}")
    reaches = {query.first: 0} | {join.table: join.longest_reach for join in query.joins}
    if all(listed["frozen_before"] > cutoff + reaches[name] + CLOCK_ERROR_MS for name, cutoff in cutoffs.items()):
        raise Violation("a window freezes too early", f"{listed}, with the cutoffs {cutoffs}")
    return start


def _altered_windows(park: Park, query: Query, sources: Tables) -> set[int]:
    """Return the windows of earlier sources that the facts or the late rows since the last check would change."""
    before = sources | park.unchecked.facts
    with_facts = sources | {name: park.tables[name] for name in park.unchecked.facts}
    with_late_rows = _copies(before)
    for name, row in park.unchecked.inserts:
        with_late_rows[name].write(row)
    result = query.result(before)
    return _windows([key for after in (with_facts, with_late_rows) for key in _differing(result, query.result(after))])


def _without_new_devices(operator: Operator, view: View, first: Table) -> Table:
    """Leave out the devices that look new, because they now have no rows in the older half of the unfrozen past."""
    now, present = operator.now_ms(), operator.park.tables[first.id]
    low, middle = now - (present.ttl_ms or now), (view.frozen_before + now) // 2 - HOUR
    old = {key[1:] for key in present.rows if low < key[0] < middle}
    old = {device for device in old if present.devices.get(device) == first.devices.get(device)}
    return replace(first, rows={key: row for key, row in first.rows.items() if key[1:] in old})


def _missed_windows(operator: Operator, view: View) -> set[int]:
    """Return the frozen windows that must be gaps. A new device needs none unless the view has its own rows."""
    park, query = operator.park, view.query
    omits_rows = query.where or query.having or not all(join.is_left for join in query.joins)
    has_devices = not query.comparisons and set(park.tables[query.first].tags) <= query.keys.keys()
    missed = set()
    for times, sources in view.frozen:
        altered = {start for start in _altered_windows(park, query, sources) if start in times}
        if altered and (omits_rows or not has_devices):
            first = _without_new_devices(operator, view, sources[query.first])
            altered &= _altered_windows(park, query, sources | {query.first: first})
        missed |= altered
    return missed


def _may_have_gaps(park: Park, view: View) -> bool:
    writes = park.unchecked.earliest_writes
    reach = max((join.longest_reach for join in view.query.joins), default=0)
    if not park.views.keys().isdisjoint(view.query.sources):
        return bool(writes or park.unchecked.recomputed)
    return any(writes.get(name, INT64_MAX) < view.frozen_before + reach for name in view.query.sources)


def _copies(tables: Tables) -> Tables:
    return {name: table.copy() for name, table in tables.items()}


async def _check_view(operator: Operator, name: str) -> None:
    park, view = operator.park, operator.park.views[name]
    actual, listed = await read_view(operator, name), await listing(operator, name)
    frozen_before, gaps = _frozen_before(operator, view, listed), _listed_gaps(listed)
    stored, current = park.tables[name].rows, view.query.result(park.tables)
    outdated = _differing(actual, current)

    def is_gap(start: int) -> bool:
        return any(start in gap for gap in gaps)

    stale = [key for key in outdated if key[0] >= view.frozen_before]
    if park.unchecked.may_freeze_early:
        stale = [key for key in stale if not (key[0] < frozen_before and is_gap(key[0]))]
    _expect("a view differs from its query", name, actual, current, stale)

    changed = [key for key in _differing(actual, stored) if key[0] < view.frozen_before]
    recomputed = set(changed) - set(outdated) if name in park.unchecked.recomputed else set()
    _expect("a frozen window has changed", name, actual, stored, [key for key in changed if key not in recomputed])

    missed = set() if name in park.unchecked.recomputed else _missed_windows(operator, view)
    missed &= _windows(outdated)  # an UNDO ends the gaps that equal their query after all
    if unlisted := sorted(start for start in missed if not is_gap(start)):
        raise Violation("a frozen window lacks a change, and is no gap", f"{unlisted} of {name}: {listed}")
    was_frozen, view.frozen_before = view.frozen_before, frozen_before
    if gaps and not _may_have_gaps(park, view):
        raise Violation("a view has a gap without a cause", listed)

    table = park.tables[name]
    table.rows = actual
    written = set(_differing(actual, stored))
    park.unchecked.inserts += ((name, row) for row in table.select() if table.key_of(row) in written)
    if frozen_before > was_frozen:
        view.frozen.append((range(was_frozen, frozen_before), _copies(park.tables)))
    operator.counts.update(
        compared_rows=len(actual), frozen_rows=sum(key[0] < was_frozen for key in actual), gaps=len(missed)
    )
    if gaps:
        await operator.execute(f"ALTER MATERIALIZED VIEW {{{name}}} ACCEPT GAPS")


async def check_park(operator: Operator) -> None:
    """Refresh and check all views. Windows may only have frozen after the last change."""
    park = operator.park
    for name in reversed(park.views):  # a REFRESH also covers the views below
        await operator.refresh(name)
    for name in park.views:
        await _check_view(operator, name)
    park.unchecked = Unchecked({name: table.copy() for name, table in park.tables.items() if table.is_reference})


async def until_current(operator: Operator) -> None:
    """Wait until the changes have reached the unfrozen windows without a REFRESH."""
    tables = _copies(operator.park.tables)
    for name, view in operator.park.views.items():
        expected = view.query.result(tables)

        async def attempt(name: str = name, view: View = view, expected: Rows = expected) -> Rows:
            actual = await read_view(operator, name)
            if stale := [key for key in _differing(actual, expected) if key[0] >= view.frozen_before]:
                raise RequestFailed(f"{name} has stale rows, such as {stale[:EXAMPLES_MAX]}")
            return actual

        tables[name].rows = await retry("the wait for a view to follow its sources", attempt)
