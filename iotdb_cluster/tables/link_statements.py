"""Parsed statements about links and sites."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, TypeAlias

from msgspec import structs

from iotdb_cluster.common.link_records import Link, LinkOptions, Site
from iotdb_cluster.tables.statements import Condition, TableStatement

OptionChanges: TypeAlias = Mapping[str, int | str | None]  # new values by field of `LinkOptions`


def with_changes(options: LinkOptions, changes: OptionChanges) -> LinkOptions:
    return structs.replace(options, **changes)


class LinkStatement(TableStatement, frozen=True):
    """The base of all statements about links and sites."""


class CreateLink(LinkStatement, frozen=True):
    link: Link
    if_not_exists: bool


class AlterLink(LinkStatement, frozen=True):
    """A change of a link's address, password or options. None keeps the present value."""

    name: str
    url: str | None
    password: str | None
    options: OptionChanges

    def __repr__(self) -> str:
        return f"AlterLink({self.name!r})"  # without the passwords


class PauseLink(LinkStatement, frozen=True):
    name: str


class ResumeLink(LinkStatement, frozen=True):
    name: str


class OverwriteTable(LinkStatement, frozen=True):
    name: str
    table: str


class AcceptLinkGaps(LinkStatement, frozen=True):
    name: str


class DropLink(LinkStatement, frozen=True):
    name: str
    if_exists: bool


class FlushLink(LinkStatement, frozen=True):
    name: str


class VerifyLink(LinkStatement, frozen=True):
    is_query: ClassVar = True
    name: str
    condition: Condition | None


class ShowLinks(LinkStatement, frozen=True):
    is_query: ClassVar = True


class CreateSite(LinkStatement, frozen=True):
    site: Site
    if_not_exists: bool


class DecideDeletes(LinkStatement, frozen=True):
    """ALTER SITE with ACCEPT DELETES or REJECT DELETES."""

    name: str
    accept: bool


class DropSite(LinkStatement, frozen=True):
    name: str
    if_exists: bool


class ShowSites(LinkStatement, frozen=True):
    is_query: ClassVar = True
