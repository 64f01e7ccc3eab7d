"""Finds out what the account of an import may read. A query omits what it may not, so no result proves that."""

from __future__ import annotations

from contextlib import closing
from functools import cached_property

from iotdb_cluster.cli.client.connection import RemoteResultSet, RequestRefused
from iotdb_cluster.cli.import_export.import_session import ImportSession
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.dialects import DIALECTS_BY_NAME
from iotdb_cluster.schema import ROOT


def _is_within(path: str, prefix: str) -> bool:
    return f"{path}.".startswith(f"{prefix}.")


class ImportPrivileges:
    """The grants of the account and its roles, read once. If they are unclear, data counts as hidden."""

    def __init__(self, session: ImportSession, table_session: ImportSession) -> None:
        self._session = session
        self._table_session = table_session

    def sees_written_rows(self, database: str, table: str) -> bool:
        """Return whether the account may select all rows of a table that it may insert."""
        conditions: dict[str, set[str]] = {"SELECT": set(), "INSERT": set()}
        for scope, text in self._table_grants:
            privilege, _, condition = text.partition(" WHERE ")
            if privilege in conditions and scope in ("*.*", f"{database}.*", f"{database}.{table}"):
                conditions[privilege].add(condition)
        reads, writes = conditions["SELECT"], conditions["INSERT"]
        return "" in reads or (bool(writes) and writes <= reads)

    def sees_written_points(self, path: str) -> bool:
        """Return whether the account may read all series below a path that it may write."""
        readable, write_only = self._tree_paths
        is_affected = any(_is_within(path, other) or _is_within(other, path) for other in write_only)
        return not is_affected or any(_is_within(path, prefix) for prefix in readable)

    @property
    def sees_templates(self) -> bool:
        return any(privilege == "EXTEND_TEMPLATE" for _, privilege in self._tree_grants)

    @cached_property
    def _table_grants(self) -> list[tuple[str, str]]:
        return _grants(self._table_session, quote_name(self._table_session.user))

    @cached_property
    def _tree_grants(self) -> list[tuple[str, str]]:
        return _grants(self._session, backquoted(self._session.user))

    @cached_property
    def _tree_paths(self) -> tuple[list[str], list[str]]:
        """The paths below which the account may read everything, and those below which it may only write some series.

        WRITE_DATA includes reading, but INSERT_TIMESERIES does not. Only a 0.12 session lists them differently.
        """
        if (f"{ROOT}.**", "READ_DATA") in self._tree_grants:
            return [ROOT], []
        with closing(self._session.connection.open_another(DIALECTS_BY_NAME["0.12"])) as connection:
            try:
                result = connection.execute(f"LIST USER PRIVILEGES {self._session.user}")
            except RequestRefused:  # the name is not valid in that dialect
                result = ""
            pages = result.pages() if isinstance(result, RemoteResultSet) else ()
            lines = [line.decode() for page in pages for line in page.columns[1].cells.tolist()]
        if not lines:
            return [], [ROOT]
        readable, write_only = [], []
        for path, _, text in (line.rpartition(" : ") for line in lines):
            names = set(text.split())
            if names & {"READ_TIMESERIES", "ALL"} or (names & {"READ_DATA", "WRITE_DATA"} and path.endswith(".**")):
                readable.append(path.removesuffix(".**"))
            elif "INSERT_TIMESERIES" in names:
                write_only.append(path.partition("*")[0].rpartition(".")[0] if "*" in path else path)
        return readable, write_only


def _grants(session: ImportSession, quoted_user: str) -> list[tuple[str, str]]:
    """Return the scope and the privilege of each grant in the session's model."""
    rows = session.query(f"LIST PRIVILEGES OF USER {quoted_user}")
    return [((scope or b"").decode(), privilege.decode()) for _, scope, privilege, _ in rows]
