"""What the console can ask about a chart. The node writes the SQL, so a screen's link never sends any.

Times are in ms, and a missing one means no bound. The JSON member `kind` has the class name.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from iotdb_cluster.common.screens import CHARTS_PER_SCREEN_MAX

ROWS_MAX = 200_000
LISTED_MAX = 25_000
LINES_MAX = 100
KEYS_MAX = 1_000
PATH_CHARS_MAX = 4_096

Aggregate = Literal["avg", "min", "max"]
Period = Literal["hour", "day", "month"]
_Limit = Annotated[int, Meta(ge=1, le=LISTED_MAX)]
_Index = Annotated[int, Meta(ge=0, le=2**53)]
_StepMs = Annotated[int, Meta(ge=1, le=2**53)]
_Path = Annotated[str, Meta(max_length=PATH_CHARS_MAX)]
_Paths = Annotated[list[_Path], Meta(min_length=1, max_length=LINES_MAX)]
_Keys = Annotated[list[str], Meta(max_length=KEYS_MAX)]
_Values = Annotated[list[str | None], Meta(max_length=KEYS_MAX)]


class _Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The base of all JSON objects in a call."""


class _Request(_Part, frozen=True, tag_field="kind"):
    """The base of all requests."""


class Bounds(_Part, frozen=True):
    """The times from `start` until before `end`."""

    start: float | None = msgspec.field(default=None, name="from")
    end: float | None = msgspec.field(default=None, name="to")


class Extent(_Request, frozen=True):
    """The first and the last time. `pattern` is the position of a pattern in a chart of the tree."""

    bounds: Bounds = Bounds()
    pattern: _Index = 0


# --- tables -----------------------------------------------------------------------------------------------------------


class Lines(_Part, frozen=True):
    """One line for each field and each of the `groups`, which have a value for each of the `keys`. None means all."""

    keys: _Keys = []
    groups: Annotated[list[_Values], Meta(min_length=1, max_length=LINES_MAX)] | None = None
    is_mean: bool = False


class Columns(_Request, frozen=True):
    """The charted fields, the tags, and the labels by which devices can be grouped."""


class Groups(_Request, frozen=True):
    """A page of the devices, or of the values of the label `by`."""

    limit: _Limit
    offset: _Index
    by: str | None = None


class GroupCount(_Request, frozen=True):
    by: str | None = None


class TopDevices(_Request, frozen=True):
    bounds: Bounds
    count: _Limit
    aggregate: Aggregate
    order: Literal["ASC", "DESC"]


class Windows(_Request, frozen=True):
    lines: Lines
    bounds: Bounds
    step: _StepMs
    has_lasts: bool = False


class Increases(_Request, frozen=True):
    lines: Lines
    bounds: Bounds
    period: Period
    zone: str


class Points(_Request, frozen=True):
    lines: Lines
    bounds: Bounds


class Newest(_Request, frozen=True):
    lines: Lines
    before: float


class Lasting(_Request, frozen=True):
    """Whether the latest readings of a field seem to be recorded on change. `device` has the values of all tags."""

    field: str
    device: _Values
    before: float


class LastSeen(_Request, frozen=True):
    bounds: Bounds
    of_any_field: bool = False


class ReportingCount(_Request, frozen=True):
    bounds: Bounds


# --- alerts on the charted tables -------------------------------------------------------------------------------------


class Alerts(_Request, frozen=True):
    has_states: bool = False


class Episodes(_Request, frozen=True):
    """The latest episodes of an alert that overlap `bounds`, or without those the open ones."""

    database: str
    alert: str
    limit: _Limit
    bounds: Bounds | None = None
    lines: Lines = Lines()


class OpenEpisodeCount(_Request, frozen=True):
    database: str
    alert: str


# --- the tree ---------------------------------------------------------------------------------------------------------


class Measurement(_Part, frozen=True):
    """The series named `node` below some paths or patterns of devices."""

    node: _Path
    devices: Annotated[list[_Path], Meta(min_length=1, max_length=ROWS_MAX)]
    needs_cast: bool = False


class TypedSeries(_Part, frozen=True):
    path: _Path
    type: str


class SeriesPage(_Request, frozen=True):
    pattern: _Index
    limit: _Limit
    offset: _Index


class SeriesCount(_Request, frozen=True):
    pattern: _Index


class TopSeries(_Request, frozen=True):
    """The best `count` devices with their scores, or if the series differ in type, a column for each one's score."""

    measurement: Measurement
    is_uniform: bool
    bounds: Bounds
    count: _Limit
    aggregate: Aggregate
    order: Literal["ASC", "DESC"]


class SeriesWindows(_Request, frozen=True):
    series: Annotated[list[TypedSeries], Meta(min_length=1, max_length=LINES_MAX)]
    bounds: Bounds
    step: _StepMs
    has_lasts: bool = False


class MeanWindows(_Request, frozen=True):
    measurement: Measurement
    bounds: Bounds
    step: _StepMs


class SeriesPoints(_Request, frozen=True):
    paths: _Paths
    bounds: Bounds


class SeriesNewest(_Request, frozen=True):
    paths: _Paths
    before: float


class SeriesLasting(_Request, frozen=True):
    path: _Path
    is_number: bool
    before: float


class SeriesLastSeen(_Request, frozen=True):
    """The path and the newest time of each series of the patterns that end with `node`."""

    node: _Path
    bounds: Bounds


# The result of a `RowRequest` is sent as it is. That of a `SummaryRequest` has more than a screen's link may see.
RowRequest = (
    Extent
    | GroupCount
    | TopDevices
    | Windows
    | Increases
    | Points
    | Newest
    | LastSeen
    | ReportingCount
    | Episodes
    | OpenEpisodeCount
    | SeriesCount
    | TopSeries
    | SeriesWindows
    | MeanWindows
    | SeriesPoints
    | SeriesNewest
)
SummaryRequest = Columns | Groups | Lasting | Alerts | SeriesPage | SeriesLasting | SeriesLastSeen
ChartRequest = RowRequest | SummaryRequest
EpisodeRequest = Alerts | Episodes | OpenEpisodeCount


class ChartCall[RequestT: ChartRequest](_Part, frozen=True):
    """A request about charts, which are given as URL parameters. Only an `EpisodeRequest` can concern several."""

    charts: Annotated[list[str], Meta(min_length=1, max_length=CHARTS_PER_SCREEN_MAX)]
    request: RequestT


class ResultColumns(NamedTuple):
    """The first rows of a query, with texts as `str`. Only a tree query has meaningful `times`."""

    times: list[int]
    by_name: dict[str, list[Any]]
    has_more: bool = False


class ChartQuery(NamedTuple):
    """The query for a request. `database` is None for the tree, and `sql` is empty if the catalog suffices.

    `shown_sql` is a simpler form for the user. For a `SummaryRequest`, `summarize` computes the response.
    """

    sql: str
    database: str | None = None
    rows_max: int = ROWS_MAX
    shown_sql: str = ""
    summarize: Callable[[ResultColumns], object] | None = None
