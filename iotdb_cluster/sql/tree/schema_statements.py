"""Statements that only the tree dialect has, but SELECT and INSERT, as frozen values."""

from __future__ import annotations

from typing import ClassVar

from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.statements import CreateTimeseries, Statement


class CreateSeries(Statement, frozen=True):
    """CREATE TIMESERIES, and CREATE ALIGNED TIMESERIES: all series, which are of one device, or none."""

    OPERATION: ClassVar = "CREATE_TIMESERIES"
    series: tuple[CreateTimeseries, ...]


class AlterDatabase(Statement, frozen=True):
    """`options`: the names of what is to change."""

    OPERATION: ClassVar = "ALTER_DATABASE"
    path: str
    options: tuple[str, ...]


class ChangePrivileges(Statement, frozen=True):
    """GRANT or REVOKE in the form of later releases; `privileges`: the words; `option`: they may be passed on."""

    grant: bool
    is_role: bool
    name: str
    privileges: tuple[str, ...]
    paths: tuple[str, ...]
    option: bool = False

    @property
    def operation(self) -> str:
        return f"{'GRANT' if self.grant else 'REVOKE'}_{'ROLE' if self.is_role else 'USER'}_PRIVILEGE"


# --- device templates, which 0.13 calls schema templates --------------------------------------------------------------


class CreateTemplate(Statement, frozen=True):
    """`path` of each series is its name."""

    OPERATION: ClassVar = "CREATE_TEMPLATE"
    name: str
    aligned: bool
    series: tuple[CreateTimeseries, ...]


class ExtendTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "EXTEND_TEMPLATE"
    name: str
    series: tuple[CreateTimeseries, ...]


class DropTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "CREATE_TEMPLATE"
    name: str


class SetTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "SET_SCHEMA_TEMPLATE"
    name: str
    path: str


class UnsetTemplate(Statement, frozen=True):
    OPERATION: ClassVar = "SET_SCHEMA_TEMPLATE"
    name: str
    path: str


class ActivateTemplate(Statement, frozen=True):
    """Create the series of its template on a device."""

    OPERATION: ClassVar = "CREATE_TIMESERIES"
    path: str


class DeactivateTemplate(Statement, frozen=True):
    """Delete them from all devices that match; `name` is None for any template."""

    OPERATION: ClassVar = "DELETE_TIMESERIES"
    name: str | None
    paths: tuple[str, ...]


class ShowTemplates(Statement, frozen=True):
    """`what`: "" all templates, "nodes" the series of one, "set" and "using" its paths and devices."""

    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW_TEMPLATES"
    what: str = ""
    name: str = ""


class Explain(Statement, frozen=True):
    """The plan of a query; `analyze`: it is run, too."""

    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW"
    query: Query
    analyze: bool = False


class CreateContinuousQuery(Statement, frozen=True):
    """Every `every` the SELECT runs over [now - start_offset, now - end_offset), in units of the timestamps.

    `statement` is the whole text and `select` the part between BEGIN and END. `boundary` is one of its run times.
    With `skips`, only the last of several overdue windows runs.
    """

    OPERATION: ClassVar = "CREATE_CONTINUOUS_QUERY"
    name: str
    statement: str
    select: str
    every: int
    boundary: int
    start_offset: int
    end_offset: int
    skips: bool


class DropContinuousQuery(Statement, frozen=True):
    OPERATION: ClassVar = "DROP_CONTINUOUS_QUERY"
    name: str


class ShowContinuousQueries(Statement, frozen=True):
    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW_CONTINUOUS_QUERIES"
