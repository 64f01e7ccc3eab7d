"""The record of a receiver, to which alerts send their messages."""

from __future__ import annotations

import msgspec


class ReceiverOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of CREATE RECEIVER. `console` is the address of the web port in the links of messages."""

    console: str = ""
    wants_problems: bool = False
    heartbeat_ms: int = 0


class Opening(msgspec.Struct, frozen=True, array_like=True):
    """The names with which an incident was opened in a paging system, and the start of its episode.

    `sent_ms` is the Unix time of its first message, 0 if that is unknown, or None until a message has arrived.
    """

    alert_name: str
    tag_names: tuple[str, ...]
    tags: tuple[str | None, ...]
    start_ms: int
    sent_ms: int | None = None


class KnownAlert(msgspec.Struct, frozen=True):
    """An alert that has notified a receiver since `since_ms`, with its latest names and its open `incidents` there.

    The record outlives the alert until the receiver has been told of that. Since level 12.
    """

    id: int
    database: str
    name: str
    tag_names: tuple[str, ...]
    since_ms: int
    incidents: dict[str, Opening]


class Receiver(msgspec.Struct, frozen=True, omit_defaults=True):
    """A destination of messages. Its `url` is a secret, of which `address` is the part that may be shown.

    A restored receiver has no `url`. Messages have failed with `error` since `failing_since_ms`, unless that is 0.
    `problems` identifies the problems of the cluster that it was last told of, at `problems_ms`.
    Since level 12, it is granted to the sorted `users` and `roles`, and has a record of each of its `alerts`.
    """

    name: str
    url: str | None
    address: str
    options: ReceiverOptions = ReceiverOptions()
    is_paused: bool = False
    failing_since_ms: int = 0
    error: str = ""
    problems: tuple[str, ...] = ()
    problems_ms: int = 0
    users: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    alerts: tuple[KnownAlert, ...] = ()

    def __repr__(self) -> str:
        return f"Receiver({self.name!r})"  # without the secret

    @property
    def is_active(self) -> bool:
        return self.url is not None and not self.is_paused

    def known_alert(self, alert_id: int) -> KnownAlert | None:
        return next((alert for alert in self.alerts if alert.id == alert_id), None)

    def is_granted_to(self, holder: tuple[bool, str]) -> bool:
        """Return whether a user or role, given as (is_role, name), has a grant of its own."""
        return holder[1] in (self.roles if holder[0] else self.users)

    def for_backup(self) -> Receiver:
        return Receiver(self.name, None, self.address, self.options, self.is_paused, users=self.users, roles=self.roles)
