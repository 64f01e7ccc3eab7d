"""Finds the receivers and alerts whose messages reach nobody."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.receiver_records import Receiver
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.wording import format_utc
from iotdb_cluster.meta.receivers import Receivers
from iotdb_cluster.tables.catalog import Table


def broken_receivers(receivers: Receivers, alerts: Sequence[Table]) -> list[Receiver]:
    """Return the receivers of alerts or problems that do not get all their messages."""
    return [
        receiver
        for receiver in receivers.all()
        if (receiver.failing_since_ms or not receiver.is_active)
        and (
            receiver.options.wants_problems
            or any(alert.alert and alert.alert.sends_to(receiver.name) for alert in alerts)
        )
    ]


def receiver_findings(receivers: Receivers, alerts: Sequence[Table]) -> Iterator[Finding]:
    """Yield the reasons for which messages are not being sent."""
    broken = {receiver.name for receiver in broken_receivers(receivers, alerts)}
    may_be_a_copy = all(receiver.url is None for receiver in receivers.all())  # that is meant to send nothing
    for receiver in receivers.all():
        name, quoted = receiver.name, sql_name(receiver.name)
        if receiver.url is None:
            what = f"the receiver {name} gets no messages, because it was restored from a backup"
            do = f"if this cluster replaces the one that was backed up, run ALTER RECEIVER {quoted} URL '...'"
            yield Finding(name in broken and not may_be_a_copy, what, do)
        elif receiver.is_paused:
            yield Finding(name in broken, f"the receiver {name} is paused", f"run ALTER RECEIVER {quoted} RESUME")
        elif receiver.failing_since_ms:
            what = f"messages to the receiver {name} have failed since {format_utc(receiver.failing_since_ms)}"
            yield Finding.problem(f"{what}: {receiver.error}", f"correct that, and run TEST RECEIVER {quoted}")

    for alert in alerts:
        names = alert.alert.receivers if alert.alert else ()
        if missing := [name for name in names if receivers.get(name) is None]:
            what = f"the alert {alert.full_name} notifies {missing[0]}, which does not exist"
            yield Finding.problem(what, "create that receiver, or replace the alert")
        elif names and alert.alert and alert.alert.is_paused:
            what = f"the alert {alert.full_name} sends no messages, because it was restored from a backup"
            do = f"unless the alert that was backed up is running, run ALTER ALERT {alert.sql_name} RESUME"
            yield Finding.advice(what, do)
