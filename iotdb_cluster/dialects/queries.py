"""How each client version's SELECT statements are planned and their results named: `Dialect.query`."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryOptions:
    """The planning rules of one client version. The defaults describe current clients."""

    # Clauses
    legacy_clauses: bool = False  # the older rules about which clauses can be combined
    point_fill_for_all_types: bool = True  # `WHERE time = t FILL(ALL[...])` is accepted

    # WHERE
    untyped_literals: bool = False  # a literal is parsed as the type of the series, and NaN is the greatest number
    where_series_must_exist: bool = False  # otherwise a missing series is null
    where_under_any_prefix: bool = False  # otherwise a series is missing unless every prefix of FROM has it
    drops_empty_rows: bool = False  # a row that passes WHERE is left out if all selected columns are null

    # Functions
    legacy_function_variants: bool = False  # SUM takes BOOLEAN; series functions ignore ORDER BY TIME DESC
    legacy_functions_only: bool = False  # only the 0.12 functions exist, and an empty SUM is 0

    # Columns
    selects_series: bool = False  # SLIMIT and GROUP BY LEVEL apply to the matched series of all items together
    limits_series: bool = False  # `max_deduplicated_path_num` limits the series even if it has its default value
    columns_by_name: bool = False  # columns with the same name are one column
    parenthesized_names: bool = False  # names of columns have parentheses around every nested operation
    detailed_header: bool = False  # the header has the kind of query, and maps column names to positions

    # ALIGN BY DEVICE
    devices_in_from_order: bool = False  # devices follow FROM, and ORDER BY TIME sorts within each device
    where_on_other_devices: bool = False  # a path with several levels in WHERE refers to another device
    absent_series_are_null: bool = False  # a measurement that no device has gives a column of nulls
    absent_patterns_are_null: bool = False  # an unmatched wildcard gives a column of nulls, even without devices

    # LAST
    last_columns: tuple[str, str, str] = ("Timeseries", "Value", "DataType")
    last_in_select_order: bool = False  # rows follow the select list and show aliases; otherwise they go by device
    last_filters_newest: bool = False  # WHERE tests each series' newest point instead of limiting the search

    # Errors
    denies_unreadable: bool = False  # matching a series without the privilege is an error; otherwise it is left out
    error_prefix: str = ""
    error_messages: tuple[tuple[str, str], ...] = ()  # (prefix of the current message, its replacement)

    for_newer_syntax: QueryOptions | None = None  # replaces these options for a statement that 0.12 cannot express


QUERY_1_0 = QueryOptions()
_LEGACY = QueryOptions(
    legacy_clauses=True,
    untyped_literals=True,
    where_series_must_exist=True,
    drops_empty_rows=True,
    legacy_function_variants=True,
    selects_series=True,
    columns_by_name=True,
    parenthesized_names=True,
    detailed_header=True,
    devices_in_from_order=True,
    where_on_other_devices=True,
    absent_series_are_null=True,
    absent_patterns_are_null=True,
    last_columns=("timeseries", "value", "dataType"),
    last_in_select_order=True,
    last_filters_newest=True,
    denies_unreadable=True,
    error_prefix="Error occurred in query process: ",
    error_messages=(
        ("Only time filters are supported in LAST", "Only '>' and '>=' are supported in LAST query"),
        ("GROUP BY LEVEL: the data types", "Aggregate among unmatched data types"),
        ("GROUP BY LEVEL does not support align", "group by level does not support align by device now."),
        ("Last query doesn't support align", "Last query does not support align by device."),
        (
            "Raw data and aggregation hybrid",
            "Common queries and aggregated queries are not allowed to appear at the same time",
        ),
        (
            "ALIGN BY DEVICE: the data types",
            "The data types of the same measurement column should be the same across devices in ALIGN_BY_DEVICE sql. "
            "For more details please refer to the SQL document.",
        ),
        (
            "ALIGN BY DEVICE: the suffix paths",
            "The paths of the SELECT clause can only be single level. In other words, the paths of the SELECT clause "
            "can only be measurements or STAR, without DOT. For more details please refer to the SQL document.",
        ),
    ),
)
QUERY_0_13 = replace(
    _LEGACY,
    # Earlier releases of this server ran these statements by the current, more permissive rules.
    for_newer_syntax=replace(
        _LEGACY,
        untyped_literals=False,
        where_series_must_exist=False,
        where_under_any_prefix=True,
        selects_series=False,
        last_filters_newest=False,
        denies_unreadable=False,
    ),
)
QUERY_0_12 = replace(
    _LEGACY,
    point_fill_for_all_types=False,
    legacy_functions_only=True,
    limits_series=True,
    absent_patterns_are_null=False,
)
