"""The messages between an edge and its center. See docs/design/link-protocol.md.

A message is a version byte and a MessagePack array. Edges upgrade late, so tags and the order of fields never change,
and new fields are appended with defaults. Times are in the center's precision, unless their names end in `_ms`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Final

import msgspec

from iotdb_cluster.common.cutoffs import TagPath
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.link_records import Connection, SiteReport
from iotdb_cluster.common.time_ranges import intersect
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.links.slices import GROUPS_MAX, STEPS_MAX, Count, Extent, Grid, Int64, Slice
from iotdb_cluster.tables.catalog import Category, TableKind

VERSION_1: Final = 1  # of release 0.6.0; `Hello` and its response always have it
VERSION_2: Final = 2  # of release 0.7.0
HIGHEST_VERSION: Final = VERSION_2  # a request can reach any node, so a later version needs a feature flag
VERSION: Final = VERSION_2  # the highest that this release speaks
BATCHES_MAX: Final = 256
BUNDLED_REQUESTS_MAX: Final = 64
DECLARATIONS_MAX: Final = 256
COLUMNS_MAX: Final = 65_535
SELECTIONS_MAX: Final = 262_144
UNSPECIFIED_RANGES_MAX: Final = 256
MERGED_ORIGINS_MAX: Final = 64
PROBLEMS_MAX: Final = 8
PROBLEM_CHARS_MAX: Final = 400
_CONNECTION_NUMBER_MAX = INT64_MAX // 2

Token = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=1_024)]
Precision = Annotated[str, msgspec.Meta(pattern=r"\A[mun]s\Z")]


class MalformedMessage(Exception):
    """Raised for bytes that are not a message of a known version."""


class _Message(msgspec.Struct, frozen=True, array_like=True):
    """The base class of all messages."""


class DeclaredColumn(_Message, frozen=True):
    name: Name
    type: ClientType
    category: Category


class TableKey(_Message, frozen=True):
    """A table's name and the random number of its declaration. A node of the center may know only an earlier one."""

    name: Name
    number: Count


class Declaration(_Message, frozen=True):
    """The columns of a table. Another `origin` than last time is a break."""

    table: TableKey
    origin: Token
    columns: Annotated[tuple[DeclaredColumn, ...], msgspec.Meta(max_length=COLUMNS_MAX)]
    edge_table: Annotated[str, msgspec.Meta(max_length=128)] = ""  # the same for all links of one cluster's table
    keeps_future: bool = False  # a break also protects the rows that are later than the present
    # Origins whose rows an undo has merged into this one, so that the changes between them are no breaks.
    merged_origins: Annotated[tuple[Token, ...], msgspec.Meta(max_length=MERGED_ORIGINS_MAX)] = ()
    kind: TableKind = TableKind.MEASURED  # an earlier center ignores it, and the next one; see `Welcome`
    # The only tags by which a grant on a database may cover the rows, if there is such a limit.
    private_tags: Annotated[tuple[Name, ...], msgspec.Meta(max_length=COLUMNS_MAX)] | None = None


class SelectedRange(_Message, frozen=True):
    """Cells in the times [low, high] of the devices whose `tags` have one of the `values`."""

    low: Int64
    high: Int64
    columns: tuple[Name, ...] | None  # None for whole rows
    tags: tuple[Name, ...]
    values: tuple[TagPath, ...]
    prefixes: tuple[tuple[Name, str], ...]  # further tags, which must not be null and begin with these texts


class SelectedRows(_Message, frozen=True):
    """Cells in the rows of a `page` that a new `RowEncoder` has written."""

    columns: tuple[Name, ...] | None
    page: bytes


class Scope(_Message, frozen=True):
    """The cells of a slice that statements at the edge have selected for removal. Since version 2."""

    ranges: Annotated[tuple[SelectedRange, ...], msgspec.Meta(max_length=SELECTIONS_MAX)] = ()
    rows: Annotated[tuple[SelectedRows, ...], msgspec.Meta(max_length=COLUMNS_MAX)] = ()
    # Any cell of these times may have been selected, so its removal needs an administrator's approval.
    unspecified: Annotated[tuple[tuple[Int64, Int64], ...], msgspec.Meta(max_length=UNSPECIFIED_RANGES_MAX)] = ()
    drops_empty_rows: bool = False  # a row goes with its last value, as in a view over the tree
    horizon: Int64 = INT64_MIN  # of a materialized view's sources; it applies like the table's own
    cutoff_tags: tuple[Name, ...] = ()
    cutoffs: tuple[tuple[TagPath, Int64], ...] = ()  # as in `Cutoffs`; earlier rows may have expired, and are ignored


class Batch(_Message, frozen=True):
    """New rows of a table, as a `RowEncoder` writes them. Without any, it asks whether the declaration still holds."""

    table: TableKey
    rows: bytes


# --- requests ---------------------------------------------------------------------------------------------------------


class Hello(_Message, frozen=True, tag=1):
    """Opens the connection `token`, which follows `previous`. The response is `Welcome`."""

    version: Annotated[int, msgspec.Meta(ge=1)]
    identity: Token
    previous: Connection | None
    token: Token
    precision: Precision
    wants_site_tag: bool = False
    has_level_12: bool = False  # since 0.10.0


class _Request(_Message, frozen=True):
    """A request on the open connection `token`."""

    token: Token


class Declare(_Request, frozen=True, tag=2):
    """Describes tables, before their rows are sent. The response is `Declarations`."""

    tables: Annotated[tuple[Declaration, ...], msgspec.Meta(max_length=DECLARATIONS_MAX)]
    now_ms: Int64


class Append(_Request, frozen=True, tag=3):
    """Delivers new rows, a changed report, or neither as a sign of life. The response is `Appended`."""

    batches: Annotated[tuple[Batch, ...], msgspec.Meta(max_length=BATCHES_MAX)]
    report: SiteReport | None


class Compare(_Request, frozen=True, tag=4):
    """Asks whether a slice has this `checksum` at the center. The response is `Checksums` or `Oversized`."""

    table: TableKey
    piece: Slice
    grid: Grid
    checksum: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class Repair(_Request, frozen=True, tag=5):
    """Sends all rows in some cells of a slice. `cells` has a bit for each. The response is `Repaired` or `Oversized`.

    Before the site's horizon, the center replaces values only if the request `overwrites`. It counts its surplus rows
    from `complete_from` on, and removes them if the edge has `announced` how many it is going to remove in all.
    """

    table: TableKey
    piece: Slice
    grid: Grid
    cells: Annotated[bytes, msgspec.Meta(max_length=GROUPS_MAX * STEPS_MAX // 8)]
    rows: bytes | None
    overwrites: bool
    complete_from: Int64 | None
    announced: Count | None
    scope: Scope | None = None  # only its cells are surplus; without it, all are, and removing them needs approval


class Announce(_Request, frozen=True, tag=6):
    """Asks whether `rows`, counted from `horizon` up to `newest`, may be removed. The response is `Decision`."""

    table: TableKey
    rows: Count
    newest: Int64
    horizon: Int64
    is_unproven: bool = True  # as in `Repaired`; an edge of version 1 cannot know better


class Bundle(_Request, frozen=True, tag=7):
    """Carries the requests of several tables, whose tokens are ignored. The response is `Bundled`. Since version 2."""

    requests: Annotated[tuple[Compare | Repair, ...], msgspec.Meta(min_length=1, max_length=BUNDLED_REQUESTS_MAX)]


# --- responses --------------------------------------------------------------------------------------------------------


class Reason(IntEnum):
    """Why the center has refused a request, which tells the edge what to do."""

    UNAVAILABLE = 1  # the outcome is unknown: connect again
    UNKNOWN_EDGE = 2  # another history of this site has connected since: pause
    INCOMPATIBLE = 3  # an operator must act
    TABLE = 4  # stop this table for a while
    UNDECLARED = 5  # declare the table again, and repeat the request
    UNKNOWN_DEVICES = 6  # repeat the request with all tags
    BUSY = 7  # repeat the comparison later
    LOST_ROWS = 8  # since version 2: no table is known to be complete; connect again, and declare all of them


class Refusal(_Message, frozen=True, tag=1):
    reason: Reason
    message: str = ""


class Welcome(_Message, frozen=True, tag=2):
    """Accepts a connection. Writes of earlier ones may still take effect for `settle_ms`."""

    version: int
    connection: Connection
    precision: Precision
    settle_ms: Count
    now_ms: Count | None = None  # the center's wall clock; since version 2
    site_tag: Name | None = None  # if the edge wants it; since 0.9.0
    has_level_12: bool = False  # both ends do; since 0.10.0


class Declared(_Message, frozen=True, tag=3):
    """The center's type of each declared column. If `version` changes, the center may lack any row."""

    types: tuple[ClientType, ...]
    version: Token
    horizon: Int64
    ttl_ms: Count | None
    held: Count


class Declarations(_Message, frozen=True, tag=9):
    """The outcome for each table of a `Declare`."""

    tables: tuple[Declared | Refusal, ...]


class Appended(_Message, frozen=True, tag=4):
    """Confirms that all batches are durable, except those of the `refused` tables."""

    refused: dict[str, Refusal]
    now_ms: Count | None = None  # the center's wall clock; since version 2


class Checksums(_Message, frozen=True, tag=5):
    """The checksums of a slice's cells as little-endian uint64. None if the slice is equal, and empty if it is."""

    cells: bytes | None


class Oversized(_Message, frozen=True, tag=6):
    """The center has too many rows in a slice, so the edge has to divide it."""

    extent: Extent


class Repaired(_Message, frozen=True, tag=7):
    """The numbers of rows that a `Repair` found, as in `Differences`. If `is_held`, the surplus ones have stayed."""

    written: Count = 0
    kept: Count = 0
    surplus: Count = 0
    newest_surplus: Int64 = INT64_MIN
    is_held: bool = False
    is_unproven: bool = False  # some are surplus only because their times are `unspecified`
    protected: Count = 0  # rows of the scope that would be surplus without the horizon
    protected_times: tuple[tuple[Int64, Int64], ...] = ()


class Decision(_Message, frozen=True, tag=8):
    """The response to `Announce`. If `horizon` has moved, the edge has to count again."""

    is_allowed: bool
    horizon: Int64


class Bundled(_Message, frozen=True, tag=10):
    """The responses to the first requests of a `Bundle`. The center has not looked at the others."""

    responses: tuple[Response, ...]


type TableRequest = Compare | Repair | Announce
type Request = Hello | Declare | Append | TableRequest | Bundle
type Response = Refusal | Welcome | Declarations | Appended | Checksums | Oversized | Repaired | Decision | Bundled

_REQUESTS: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)
_RESPONSES: Final[msgspec.msgpack.Decoder[Response]] = msgspec.msgpack.Decoder(Response)


def encode(message: Request | Response, version: int = VERSION) -> bytes:
    """Encode a message. A reader ignores the fields that were appended after its version."""
    return bytes([version]) + msgspec.msgpack.encode(message)


def version_of(body: bytes) -> int:
    """Return the version of an encoded message. Raises MalformedMessage."""
    if not body or not VERSION_1 <= body[0] <= VERSION:
        raise MalformedMessage(f"it does not begin with a version up to {VERSION}")
    return body[0]


def _payload(body: bytes) -> memoryview:
    version_of(body)
    return memoryview(body)[1:]


def decode_request(body: bytes) -> Request:
    """Decode an untrusted request. Raises MalformedMessage."""
    try:
        request = _REQUESTS.decode(_payload(body))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedMessage(str(error)) from None
    _check_request(request)
    return request


def _check_request(request: Request) -> None:
    match request:
        case Bundle(requests=requests):
            for bundled in requests:
                _check_request(bundled)
        case Hello(previous=Connection(number)) if not 0 < number <= _CONNECTION_NUMBER_MAX:
            raise MalformedMessage(f"{number} is not the number of a connection")
        case Append(report=SiteReport() as report) if not _is_valid_report(report):
            raise MalformedMessage("its report exceeds the limits")
        case Compare(piece=piece, grid=grid) | Repair(piece=piece, grid=grid):
            if piece.low > piece.high or piece.part >= piece.parts or grid.first > grid.last:
                raise MalformedMessage("its slice is empty")
            if intersect([piece.within, ((piece.low, piece.high),)]) != piece.within:
                raise MalformedMessage("the ranges of its slice are out of order")


def _is_valid_report(report: SiteReport) -> bool:
    return (
        0 <= report.interval_ms <= INT64_MAX
        and 0 <= (report.complete_until_ms or 0) <= INT64_MAX
        and len(report.problems) <= PROBLEMS_MAX
        and all(len(problem) <= PROBLEM_CHARS_MAX for problem in report.problems)
    )


def decode_response(body: bytes) -> Response:
    """Decode a response. Raises MalformedMessage."""
    try:
        return _RESPONSES.decode(_payload(body))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedMessage(str(error)) from None
