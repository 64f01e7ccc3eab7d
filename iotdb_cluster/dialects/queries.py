"""How each client version's SELECT statements are planned and their results named: `Dialect.query`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryOptions:
    """The defaults describe current clients."""

    absent_series_are_null: bool = False  # a selected series that does not exist gives a column of nulls


QUERY_0_12 = QueryOptions(absent_series_are_null=True)
QUERY_0_13 = QueryOptions(absent_series_are_null=True)
QUERY_1_0 = QueryOptions()
