"""The definitions of links and sites, as the meta groups of an edge and of a center store them."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals

DELETES_PER_DAY: Final = 100_000  # the default limit for the rows that a site removes from one table
DEFAULT_SITE_TAG: Final = "site"
REVERSIBLE_BREAKS_MAX: Final = 16  # the latest breaks of a table, which an undo can still end


class Connection(msgspec.Struct, frozen=True, array_like=True):
    """One connection of a link. The center assigns ascending numbers, and the edge a random `token`."""

    number: int
    token: str


class LinkOptions(msgspec.Struct, frozen=True):
    """The options of CREATE LINK. `max_rate` is in bytes per second, and `since` in the cluster's precision."""

    interval_ms: int = 1_000
    max_rate: int | None = None
    since: int = INT64_MIN
    ca_file: str | None = None
    proxy: str | None = None

    def __repr__(self) -> str:
        return "LinkOptions(...)"  # the proxy may have a password


class LinkedTable(msgspec.Struct, frozen=True):
    """The names under which a link sends a table and its columns, by id.

    Once the center has accepted a name, a rename at the edge does not change it.

    * `breaks` counts the columns that were created under the name of a dropped one, and the drops among the tree
      `databases` that a view reads.
    * `center_version` identifies the center's copy. If it changes, all rows are compared again.
    * `replacements` has the ids of the old and the new column for each of the latest breaks. Since level 12.
    """

    id: int
    name: str
    columns: tuple[tuple[int, str], ...] = ()
    breaks: int = 0
    center_version: str = ""
    databases: tuple[int, ...] = ()
    replacements: tuple[tuple[int, int], ...] | UnsetType = UNSET


class TableCopy(msgspec.Struct, frozen=True):
    """What an edge knows about the center's copy of one table. Times are in the edge's precision. Since level 9."""

    table: int
    sources: tuple[str, ...] = ()  # of a materialized view
    source_breaks: int = 0  # how often one of them was lost
    history: str = ""  # changes when the edge may have gone back to older values
    outdated_before: int = INT64_MIN  # the center's horizon when `history` began; later values of the edge are right
    overwrites: int = 0  # the number of OVERWRITE statements; after each, all rows are compared
    kept_deletes: Intervals = ()  # where a horizon has protected rows that the edge deleted
    kept_values: Intervals = ()  # where it has protected values that differ from the edge's
    revivals: int | UnsetType = UNSET  # of it or its columns, by UNDO; after each, all rows are compared
    # What UNDO has merged into the table, since level 12: the ids of each interim column and of the one that is back,
    # and the id of each interim table with this table's `breaks` at that time.
    merged_columns: tuple[tuple[int, int], ...] | UnsetType = UNSET
    merged_tables: tuple[tuple[int, int], ...] | UnsetType = UNSET


class Link(msgspec.Struct, frozen=True):
    """An edge's link to a center.

    * `selected` names tables of `database`, or is None for all of them. `password` is None after a restore.
    * `id` is the log index of its creation, and `pause` the reason why it sends nothing.
    * `identity` names the edge's history. It is cleared by a break, and the next connection draws a new one.
    * `accepted` is the last connection that the center is known to have accepted, and `offered` the token of the next.
    * The center had all changes before the wall-clock time `complete_until_ms`.
    * `gaps` are the times, by table id, whose rows expired before they were sent.
    * Tables with ids above `last_older_table` were created empty under this identity, so they have no outdated rows.
    """

    name: str
    database: str
    selected: tuple[str, ...] | None
    url: str
    user: str
    password: str | None
    options: LinkOptions = LinkOptions()
    id: int = 0
    created_ms: int = 0
    pause: str | None = None
    identity: str = ""
    accepted: Connection | None = None
    offered: str = ""
    complete_until_ms: int | None = None
    verified_ms: int | None = None
    tables: tuple[LinkedTable, ...] = ()
    gaps: tuple[tuple[int, Intervals], ...] = ()
    last_older_table: int = 0
    copies: tuple[TableCopy, ...] | UnsetType = UNSET  # in the order of their table ids
    # The center may have lost rows since `complete_until_ms`. That time still limits how long expiry waits.
    is_incomplete: bool | UnsetType = UNSET
    site_tag: str | UnsetType = UNSET  # the center's column for the site's name, if it has said so; since level 11

    @property
    def proven_until_ms(self) -> int | None:
        """The time before which the center still has all changes, if one is known."""
        return None if self.is_incomplete else self.complete_until_ms

    def copy_of(self, table_id: int) -> TableCopy:
        return next((copy for copy in self.copies or () if copy.table == table_id), TableCopy(table_id))

    def __repr__(self) -> str:
        return f"Link({self.name!r})"  # without the password


class SiteTable(msgspec.Struct, frozen=True):
    """A center's record of the rows that one site sends to one table.

    * `source` identifies the history of the edge's table. If it changes, `horizon` moves to the present, and the edge
      can no longer remove earlier rows.
    * `removed` rows were removed on `day`, counted from 1970 in UTC. An administrator has `approved` more.
    * `held` rows, up to the time `held_until`, wait for that approval.
    * `earlier` has the preceding sources with their horizons, the latest last. Since level 12.
    """

    name: str
    source: str
    horizon: int = INT64_MIN
    day: int = 0
    removed: int = 0
    approved: int = 0
    held: int = 0
    held_until: int = INT64_MIN
    is_unproven: bool | UnsetType = UNSET  # the edge cannot say whether its deletes selected all `held` rows
    earlier: tuple[tuple[str, int], ...] | UnsetType = UNSET


class ColumnBindings(msgspec.Struct, frozen=True):
    """The columns of a center's table that one site keeps using when they are renamed. Since level 9."""

    table_id: int
    edge_table: str = ""  # as in the site's last accepted declaration
    site_tag: int | None = None  # the id of the column with the site's name; None until a declaration is accepted
    tags: tuple[tuple[str, int], ...] = ()  # each sent name with its column id, in the edge's order
    contested: tuple[tuple[str, int], ...] = ()  # the same for columns whose name a site needs for another type
    renames: int = 0  # of the table's columns; after each one, the site compares all rows


class SiteReport(msgspec.Struct, frozen=True, array_like=True):
    """What an edge last said about its link. The center had all changes before `complete_until_ms` of its clock."""

    interval_ms: int = 0
    complete_until_ms: int | None = None
    problems: tuple[str, ...] = ()


class TableVersions(msgspec.Struct, frozen=True):
    """The versions of a center's tables to which the reports of one site refer. Since level 9."""

    by_name: dict[str, str] = {}
    told_ms: int = 0  # when the edge was last told of a changed version; a report up to this time proves nothing


class Site(msgspec.Struct, frozen=True):
    """A center's record of one edge, whose rows have the site's name in the column `tag`.

    * `user` is None once that account has been dropped.
    * `identity` is that of the edge's link, or empty while any edge may connect. `former_identities` are earlier ones.
    * `history` changes whenever the center may have lost rows that it had acknowledged.
    """

    name: str
    user: str | None
    database: str
    tag: str = DEFAULT_SITE_TAG
    deletes_per_day: int = DELETES_PER_DAY
    created_ms: int = 0
    identity: str = ""
    former_identities: tuple[str, ...] = ()
    connection: Connection | None = None
    history: str = ""
    contact_ms: int | None = None
    report: SiteReport = SiteReport()
    tables: tuple[SiteTable, ...] = ()
    bindings: dict[str, ColumnBindings] | UnsetType = UNSET  # by table name, also for refused tables
    versions: TableVersions | UnsetType = UNSET

    def is_new_edge(self, identity: str, previous: Connection | None) -> bool:
        """Return whether an edge has never been connected."""
        return previous is None and identity not in (self.identity, *self.former_identities)

    def awaits_approval(self, identity: str, previous: Connection | None) -> bool:
        """Return whether a new edge would displace another one."""
        return self.identity != "" and self.is_new_edge(identity, previous)

    def bindings_of(self, table: str) -> ColumnBindings | None:
        return (self.bindings or {}).get(table)

    def table(self, name: str) -> SiteTable | None:
        return next((table for table in self.tables if table.name == name), None)
