"""The grammar rules of statements about links and sites. No error quotes a value that may be a password."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping

from lark.lexer import Token

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.link_addresses import ADDRESS_CHARS_MAX, center_url, proxy_url
from iotdb_cluster.common.link_records import DELETES_PER_DAY, Link, LinkOptions, Site
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import SOURCE, abbreviate
from iotdb_cluster.sql.times import duration_of, integer_of, is_duration
from iotdb_cluster.tables import link_statements as st
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, TIME_COLUMN
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.parsing.names import fold_name, written_name
from iotdb_cluster.tables.parsing.values import date_time
from iotdb_cluster.tables.statements import Condition

type OptionValue = int | str
type Options = Mapping[str, OptionValue | None]  # None stands for DEFAULT
type _Scope = tuple[str, tuple[str, ...] | None]

NAME_CHARS_MAX = 64
PASSWORD_CHARS_MAX = 1_000
INTERVAL_MS_MIN = 100
INTERVAL_MS_MAX = 3_600_000
RATE_MIN = 1_000  # bytes per second
_NAME = re.compile(rf"[\w.-]{{1,{NAME_CHARS_MAX}}}")
_RATE = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?(?:([kmg])(i)?)?(?:b(?:/s)?)?", re.IGNORECASE)


def _interval_ms(value: OptionValue) -> int:
    interval_ms = duration_of(value, "ms").total if isinstance(value, str) and is_duration(value) else value
    if isinstance(interval_ms, str) or not INTERVAL_MS_MIN <= interval_ms <= INTERVAL_MS_MAX:
        raise semantic_error("interval must be a duration from 100ms to 1h, such as 10s")
    return interval_ms


def _rate(value: OptionValue) -> int:
    rate = value if isinstance(value, int) else 0
    if isinstance(value, str) and (parts := _RATE.fullmatch(value)):
        number, prefix, binary = parts.groups(" ")
        rate = round(float(number) * (1000 if binary == " " else 1024) ** " kmg".index(prefix.lower()))
    if not RATE_MIN <= rate <= INT64_MAX:
        raise semantic_error("max_rate must be at least 1000 bytes per second: write it like '200KB' or '1.5MB'")
    return rate


def _since(value: OptionValue) -> int:
    time = date_time(value, SOURCE.get().context) if isinstance(value, str) else value
    if not INT64_MIN <= time <= INT64_MAX:
        raise semantic_error("since is out of range: write a date such as 2026-01-01")
    return time


def _ca_file(value: OptionValue) -> str:
    if isinstance(value, int) or not (value.startswith("/") and value.isprintable()) or len(value) > ADDRESS_CHARS_MAX:
        raise semantic_error("ca_file must be the absolute path of a PEM file that every node of this cluster has")
    return value


def _address(normalize: Callable[[str], str], value: OptionValue) -> str:
    try:
        return normalize(str(value))
    except ValueError as error:
        raise semantic_error(str(error)) from None


# The field of `LinkOptions` and the conversion for each option.
_LINK_OPTIONS: dict[str, tuple[str, Callable[[OptionValue], OptionValue]]] = {
    "interval": ("interval_ms", _interval_ms),
    "max_rate": ("max_rate", _rate),
    "since": ("since", _since),
    "ca_file": ("ca_file", _ca_file),
    "proxy": ("proxy", lambda value: _address(proxy_url, value)),
}


def check_option_names(options: Options, allowed: Collection[str]) -> None:
    for name in options:
        if name not in allowed:
            raise semantic_error(f"unknown option '{abbreviate(name)}': use {', '.join(allowed)}")


def _option_changes(options: Options) -> st.OptionChanges:
    check_option_names(options, _LINK_OPTIONS)
    changes = {}
    for name, value in options.items():
        field, convert = _LINK_OPTIONS[name]
        changes[field] = getattr(LinkOptions(), field) if value is None else convert(value)
    return changes


def record_name(name: Token) -> str:
    """Return the name of a new link, site or receiver. Raises CallerError."""
    if not _NAME.fullmatch(fold_name(name)):
        raise semantic_error(
            f"the name must have up to {NAME_CHARS_MAX} letters, digits, underscores, dots and hyphens"
        )
    return fold_name(name)


class LinkRules:
    """Parser callbacks for the statements of an edge."""

    def link_option(self, name: Token, _: Token, value: OptionValue) -> tuple[str, OptionValue | None]:
        if not isinstance(value, Token):
            return fold_name(name), value
        return fold_name(name), None if value.upper() == "DEFAULT" else unquote(value)

    def link_options(self, *options: tuple[str, OptionValue | None]) -> Options:
        if len(dict(options)) < len(options):
            raise semantic_error("an option is specified twice")
        return dict(options)

    def link_url(self, text: Token) -> str:
        return _address(center_url, unquote(text))

    def link_password(self, text: Token) -> str:
        if not 0 < len(unquote(text)) <= PASSWORD_CHARS_MAX:
            raise semantic_error(f"the password must have 1 to {PASSWORD_CHARS_MAX} characters")
        return unquote(text)

    def linked_database(self, name: Token) -> _Scope:
        return fold_name(name), None

    def linked_tables(self, *tables: ObjectName) -> _Scope:
        if len({table.database for table in tables}) > 1:
            raise semantic_error("the tables of a link must be in one database: create a link for each database")
        return tables[0].database, tuple(sorted({table.table for table in tables}))

    def create_link(
        self,
        if_not_exists: bool,
        name: Token,
        scope: _Scope,
        url: str,
        user: Token,
        password: str,
        options: Options | None = None,
    ) -> st.CreateLink:
        if scope[0] == INFORMATION_SCHEMA:
            raise semantic_error(f"the database '{INFORMATION_SCHEMA}' can only be queried")
        values = st.with_changes(LinkOptions(), _option_changes(options or {}))
        return st.CreateLink(Link(record_name(name), *scope, url, unquote(user), password, values), if_not_exists)

    def set_link_password(self, name: Token, password: str) -> st.AlterLink:
        return st.AlterLink(fold_name(name), None, password, {})

    def set_link_url(self, name: Token, url: str, password: str | None = None) -> st.AlterLink:
        return st.AlterLink(fold_name(name), url, password, {})

    def set_link_options(self, name: Token, options: Options, password: str | None = None) -> st.AlterLink:
        return st.AlterLink(fold_name(name), None, password, _option_changes(options))

    def pause_link(self, name: Token) -> st.PauseLink:
        return st.PauseLink(fold_name(name))

    def resume_link(self, name: Token) -> st.ResumeLink:
        return st.ResumeLink(fold_name(name))

    def accept_link_gaps(self, name: Token) -> st.AcceptLinkGaps:
        return st.AcceptLinkGaps(fold_name(name))

    def overwrite_table(self, name: Token, table: Token) -> st.OverwriteTable:
        return st.OverwriteTable(fold_name(name), written_name(table))

    def drop_link(self, if_exists: bool, name: Token) -> st.DropLink:
        return st.DropLink(fold_name(name), if_exists)

    def flush_link(self, keyword: Token, name: Token) -> st.FlushLink:
        if keyword.upper() != "LINK":
            raise syntax_error("expected FLUSH LINK name, or FLUSH and databases that are separated by commas")
        return st.FlushLink(fold_name(name))

    def verify_link(self, name: Token, condition: Condition | None = None) -> st.VerifyLink:
        return st.VerifyLink(fold_name(name), condition)

    def show_links(self) -> st.ShowLinks:
        return st.ShowLinks()


class SiteRules:
    """Parser callbacks for the statements of a center."""

    def create_site(
        self, if_not_exists: bool, name: Token, user: Token, database: Token, options: Options | None = None
    ) -> st.CreateSite:
        check_option_names(options or {}, ("tag", "deletes_per_day"))
        given = {option: value for option, value in (options or {}).items() if value is not None}
        tag = given.get("tag", "site")
        if isinstance(tag, int) or not 0 < len(tag) <= TABLE_NAME_CHARS_MAX or tag.lower() == TIME_COLUMN:
            raise semantic_error("tag must be the name of the column for the site's name, such as 'site'")
        deletes = integer_of(str(given.get("deletes_per_day", DELETES_PER_DAY)))
        if deletes is None or not 0 <= deletes <= INT64_MAX:
            raise semantic_error("deletes_per_day must be a number of rows, or 0 to hold all deletes")
        site = Site(record_name(name), unquote(user), fold_name(database), tag.lower(), deletes)
        return st.CreateSite(site, if_not_exists)

    def accept_deletes(self, name: Token) -> st.DecideDeletes:
        return st.DecideDeletes(fold_name(name), accept=True)

    def reject_deletes(self, name: Token) -> st.DecideDeletes:
        return st.DecideDeletes(fold_name(name), accept=False)

    def accept_new_edge(self, name: Token) -> st.AcceptNewEdge:
        return st.AcceptNewEdge(fold_name(name))

    def drop_site(self, if_exists: bool, name: Token) -> st.DropSite:
        return st.DropSite(fold_name(name), if_exists)

    def show_sites(self) -> st.ShowSites:
        return st.ShowSites()
