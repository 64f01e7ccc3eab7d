"""Parsed statements about links and sites."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from msgspec import structs

from iotdb_cluster.common.link_records import Link, LinkOptions, Site
from iotdb_cluster.tables.statement_checks import Allowed, Caller
from iotdb_cluster.tables.statements import Condition, ReadOnlyStatement, TableStatement

type OptionChanges = Mapping[str, int | str | None]  # new values by field of `LinkOptions`


def with_changes(options: LinkOptions, changes: OptionChanges) -> LinkOptions:
    return structs.replace(options, **changes)


class LinkChange(TableStatement, frozen=True):
    """The base of the statements that change links and sites."""

    allowed: ClassVar[Allowed] = Allowed.DURING_RESTORE
    checks_before_audit: ClassVar = ()

    def authorize(self, caller: Caller) -> None:
        caller.require_administrator(
            "No permissions for this operation: only the administrator can change links and sites"
        )


class _LinkMonitoring(ReadOnlyStatement, frozen=True):
    def authorize(self, caller: Caller) -> None:
        caller.require_operation("MONITOR_LINKS")


class CreateLink(LinkChange, frozen=True):
    link: Link
    if_not_exists: bool


class AlterLink(LinkChange, frozen=True):
    """A change of a link's address, password or options. None keeps the present value."""

    name: str
    url: str | None
    password: str | None
    options: OptionChanges

    def __repr__(self) -> str:
        return f"AlterLink({self.name!r})"  # without the passwords


class PauseLink(LinkChange, frozen=True):
    allowed: ClassVar = Allowed.ALWAYS
    name: str


class ResumeLink(LinkChange, frozen=True):
    allowed: ClassVar = Allowed.ALWAYS
    name: str


class OverwriteTable(LinkChange, frozen=True):
    name: str
    table: str


class AcceptLinkGaps(LinkChange, frozen=True):
    name: str


class DropLink(LinkChange, frozen=True):
    name: str
    if_exists: bool


class FlushLink(_LinkMonitoring, frozen=True):
    is_query: ClassVar = False
    name: str


class VerifyLink(_LinkMonitoring, frozen=True):
    name: str
    condition: Condition | None


class ShowLinks(_LinkMonitoring, frozen=True):
    pass


class CreateSite(LinkChange, frozen=True):
    site: Site
    if_not_exists: bool


class DecideDeletes(LinkChange, frozen=True):
    """ALTER SITE with ACCEPT DELETES or REJECT DELETES."""

    name: str
    accept: bool


class AcceptNewEdge(LinkChange, frozen=True):
    name: str


class DropSite(LinkChange, frozen=True):
    name: str
    if_exists: bool


class ShowSites(_LinkMonitoring, frozen=True):
    pass
