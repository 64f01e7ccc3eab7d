"""The record that describes one client version, and the options of its grammar."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from iotdb_cluster.common.value_types import ClientType, Compressor, DataType, Encoding
from iotdb_cluster.dialects.queries import QueryOptions
from iotdb_cluster.dialects.status_codes import StatusCodes


@dataclass(frozen=True, slots=True, kw_only=True)
class GrammarOptions:
    """The syntax options of one client version. The defaults describe current clients."""

    legacy_parser: bool = False  # all statements are read by the grammar in `sql.v012`
    backslash_escapes: bool = False  # a backslash escapes the next character of a string literal
    legacy_keywords: bool = False  # statements that 1.0 removed are accepted
    strict_names: bool = True  # a name of digits, or with any of `:@#${}`, needs backquotes
    dots_in_backquotes: bool = True  # a new series may have a name such as `a.b`
    legacy_select: bool = False  # SELECT has the clauses of 0.12, and no expressions but arithmetic in its select list
    into_paths: bool = False  # INTO lists whole series paths, and SELECT INTO has no result set


GRAMMAR_0_12 = GrammarOptions(legacy_parser=True, backslash_escapes=True, legacy_keywords=True)
GRAMMAR_0_13 = GrammarOptions(
    legacy_keywords=True, strict_names=False, dots_in_backquotes=False, legacy_select=True, into_paths=True
)
GRAMMAR_1_0 = GrammarOptions()


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Dialect:
    """Everything that depends on a client's version. Records are compared and hashed by identity."""

    name: str  # as in `default_client_dialect` and `--dialect`
    login_name: str  # the `version` that the client sends at login
    server_version: str  # the version of Apache IoTDB that this server reports
    build_info: str | None  # reported next to the version

    grammar: GrammarOptions
    query: QueryOptions
    status: StatusCodes

    # Paths
    exact_patterns: bool  # `*` matches one node and `**` several; otherwise a path also matches everything below it
    backquoted_names: bool  # backquotes in typed calls are always syntax, and results show them where needed

    # Types
    extended_types: bool  # DATE, TIMESTAMP, BLOB and STRING are visible, and writes convert between compatible types
    highest_codes: Mapping[type, int]  # by enum, the last type, encoding or compressor that a call may declare
    default_encodings: Mapping[DataType, Encoding]
    default_compressor: Compressor
    inferred_number_type: DataType  # the default type of a series that is created from a numeric string

    # Writes
    aligned_series: bool  # the client supports aligned devices, so writes and new series are checked for alignment
    exact_alignment: bool  # writes and new series must state their device's alignment, instead of adopting it
    typed_literals: bool  # text values may be null, binary or dates, and are converted column by column
    strict_writes: bool  # implausible timestamps and series below series are rejected
    extends_templates: bool  # a write adds missing measurements to the device's template
    single_write_error: bool  # a batch reports its most severe error instead of one status per row

    # The shell
    csv_quotes_empty: bool  # CSV output distinguishes an empty string from null

    # Calls
    ts_blocks: bool  # results are fetched with the V2 calls, and any execute call accepts any statement
    named_templates: bool  # template calls have the 0.13 arguments
    swaps_session_id: bool  # the client may send its statement id as the session id (Python 2.x does)
    needs_watermark: bool  # JDBC fails to list metadata unless the server properties describe a watermark

    # Results
    grouped_privileges: bool  # errors and LIST name privileges such as READ_DATA instead of READ_TIMESERIES
    lists_all_functions: bool  # otherwise SHOW FUNCTIONS lists only those that every client can call
    path_ttls: bool  # SHOW TTL lists the TTLs of devices and paths, not only those of databases
    show_columns: Mapping[str, str]  # see `show_columns`
    lists_cq_intervals: bool  # SHOW CQS has columns for the intervals and the target, not the statement and its state

    def __repr__(self) -> str:
        return f"Dialect({self.name})"

    def columns_of(self, table: str) -> list[tuple[str, ClientType]]:
        """Return the titles and types of a SHOW or COUNT result."""
        columns = (column.partition(":") for column in self.show_columns[table].split(", "))
        return [(title, ClientType[kind or "TEXT"]) for title, _, kind in columns]

    def default_encoding(self, kind: DataType | ClientType) -> Encoding:
        """Return the encoding for a series of this type that does not declare one."""
        return self.default_encodings[ClientType(kind).stored_type]
