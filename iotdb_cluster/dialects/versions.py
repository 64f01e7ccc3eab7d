"""The record of each client version. Each one lists only what changed since the version before."""

from __future__ import annotations

from dataclasses import replace

from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.value_types import ClientType, Compressor, DataType, Encoding
from iotdb_cluster.dialects import queries, show_columns
from iotdb_cluster.dialects.record import GRAMMAR_0_12, GRAMMAR_0_13, GRAMMAR_1_0, Dialect
from iotdb_cluster.dialects.status_codes import RENUMBERED_CODES, StatusCodes

V0_12 = Dialect(
    name="0.12",
    login_name="V_0_12",
    server_version="0.12.5",
    build_info=None,
    grammar=GRAMMAR_0_12,
    query=queries.QUERY_0_12,
    status=StatusCodes(),
    exact_patterns=False,
    csv_quotes_empty=False,
    backquoted_names=False,
    extended_types=False,
    highest_codes={ClientType: ClientType.TEXT, Encoding: Encoding.GORILLA, Compressor: Compressor.LZ4},
    default_encodings={
        DataType.BOOLEAN: Encoding.RLE,
        DataType.INT32: Encoding.RLE,
        DataType.INT64: Encoding.RLE,
        DataType.FLOAT: Encoding.GORILLA,
        DataType.DOUBLE: Encoding.GORILLA,
        DataType.TEXT: Encoding.PLAIN,
    },
    default_compressor=Compressor.SNAPPY,
    inferred_number_type=DataType.FLOAT,
    aligned_series=False,
    exact_alignment=False,
    typed_literals=False,
    strict_writes=False,
    extends_templates=False,
    single_write_error=False,
    ts_blocks=False,
    named_templates=False,
    swaps_session_id=False,
    needs_watermark=False,
    grouped_privileges=False,
    lists_all_functions=False,
    path_ttls=False,
    show_columns=show_columns.COLUMNS_0_12,
    lists_cq_intervals=True,
)

V0_13 = replace(
    V0_12,
    name="0.13",
    login_name="V_0_13",
    server_version="0.13.0",
    grammar=GRAMMAR_0_13,
    query=queries.QUERY_0_13,
    # 1.0.x clients also log in as 0.13, and they treat 400 as a success.
    status=StatusCodes(mapped={Status.EXECUTE_STATEMENT_ERROR: Status.QUERY_PROCESS_ERROR}),
    exact_patterns=True,
    csv_quotes_empty=True,
    highest_codes={codes: max(codes) for codes in (ClientType, Encoding, Compressor)},
    aligned_series=True,
    exact_alignment=True,
    typed_literals=True,
    named_templates=True,
    needs_watermark=True,
    show_columns=show_columns.COLUMNS_0_13,
)

# 1.x, and 2.x with the tree model.
V1_0 = replace(
    V0_13,
    name="1.0",
    login_name="V_1_0",
    server_version="2.0.1-beta",
    build_info="5f31648",
    grammar=GRAMMAR_1_0,
    query=queries.QUERY_1_0,
    status=StatusCodes(
        mapped=RENUMBERED_CODES,
        fallback=301,
        redirect=400,
        reports_retry=True,
        terms=(("set to storage group", "created as database"), ("storage group", "database")),
    ),
    backquoted_names=True,
    extended_types=True,
    default_encodings={**V0_13.default_encodings, DataType.INT32: Encoding.TS_2DIFF, DataType.INT64: Encoding.TS_2DIFF},
    default_compressor=Compressor.LZ4,
    inferred_number_type=DataType.DOUBLE,
    exact_alignment=False,
    strict_writes=True,
    extends_templates=True,
    single_write_error=True,
    ts_blocks=True,
    swaps_session_id=True,
    needs_watermark=False,
    grouped_privileges=True,
    lists_all_functions=True,
    path_ttls=True,
    show_columns=show_columns.COLUMNS_1_0,
    lists_cq_intervals=False,
)

DIALECTS = (V0_12, V0_13, V1_0)
CURRENT_DIALECT = V1_0  # used by REST, MQTT, continuous queries and the bundled tools
DEFAULT_DIALECT = V0_12  # used for clients that send no version, and for stored series without a declaration
DIALECTS_BY_NAME = {"current": CURRENT_DIALECT, "2.0": V1_0} | {dialect.name: dialect for dialect in reversed(DIALECTS)}
_BY_LOGIN_NAME = {dialect.login_name: dialect for dialect in DIALECTS}


def dialect_of_login(version: str) -> Dialect:
    """Return the dialect for the `version` sent at login. An unknown version is assumed to be a newer one."""
    return _BY_LOGIN_NAME.get(version, CURRENT_DIALECT)


def dialect_of_release(release: str) -> Dialect | None:
    """Return the dialect of an Apache IoTDB server of this release, or None for releases before 0.12."""
    if not release.startswith("0.") or release.startswith("0.14"):
        return V1_0
    return {"0.12": V0_12, "0.13": V0_13}.get(release[:4])


def with_older_login(dialect: Dialect) -> Dialect | None:
    """Return the dialect with the login name that IoTDB 0.13 and 1.0.0 require; None if they accept its own."""
    return replace(dialect, login_name=V0_13.login_name) if dialect is V1_0 else None


def with_numbered_privileges(dialect: Dialect) -> Dialect:
    """Return the closest dialect in which the privileges of releases before 1.3 can be granted."""
    return V0_13 if dialect.exact_patterns else V0_12


def with_exact_patterns(dialect: Dialect) -> Dialect:
    """Upgrade the 0.12 dialect to 0.13, for a session that has made a call that only 0.13+ clients have."""
    return dialect if dialect.exact_patterns else V0_13
