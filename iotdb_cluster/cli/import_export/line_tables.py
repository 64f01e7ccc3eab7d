"""Maps line protocol to tables and columns for `iotdb import`, with the server's catalog and rules."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

import numpy as np
from msgspec import structs

from iotdb_cluster.cli.import_export.import_catalog import send_request
from iotdb_cluster.cli.import_export.import_session import ImportSession
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TABLES_MAX
from iotdb_cluster.tables.catalog import LineSource, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol import requests
from iotdb_cluster.tables.line_protocol.escapes import with_legacy_escapes
from iotdb_cluster.tables.line_protocol.fitting import fit, table_rows
from iotdb_cluster.tables.line_protocol.forbidden import reject_forbidden
from iotdb_cluster.tables.line_protocol.lines import Lines, Rejections
from iotdb_cluster.tables.line_protocol.targets import LineTarget
from iotdb_cluster.tables.rows import TableRows

ATTEMPTS_MAX = 12  # limits the attempts to fit lines to a table that other clients are changing
_UNANSWERED = "the server has refused to look up the table: check that it runs this release"


class LineTables:
    """Creates the tables for lines through a table session, except in a dry run."""

    def __init__(self, session: ImportSession, precision: str, dry_run: bool) -> None:
        self._session, self._precision, self._dry_run = session, precision, dry_run
        self._targets = Cache[tuple[LineSource, str], LineTarget]("line_targets", entries_max=TABLES_MAX)

    def create_database(self, name: str, policy: str) -> str | None:
        """Create a database with this default retention policy. Return the reason if the server refuses."""
        if self._dry_run:
            return None
        return self._send(requests.Create(name, policy)).refusal

    def rows(
        self,
        database: str,
        policy: str,
        lines: Lines,
        rejections: Rejections,
        *,
        origin: str = "",
        is_main: bool = True,
        doubles: Collection[str] = (),
    ) -> Iterator[tuple[Array, TableRows]]:
        """Reject the lines that cannot be stored, and return the others as rows with their indexes in `lines`.

        `origin` is the database that an export names for the lines. For `is_main`, see `_find`;
        for `doubles`, see `fit`.
        """
        key = LineSource(database, policy, lines.measurement), origin
        try:
            target = self._targets.get(key) or self._find(*key, is_main)
            for _ in range(ATTEMPTS_MAX):
                if origin and target.imported_from not in ("", origin):  # a concurrent import has taken the table
                    target = self._find(*key, is_main)
                    continue
                is_recorded = not origin or target.imported_from == origin
                attempt, misfits = replace(lines, accepted=lines.accepted.copy()), Rejections()
                if not target.keeps_backslashes:
                    attempt, _changed = with_legacy_escapes(attempt)
                reject_forbidden(attempt, target, misfits)
                columns, declared = fit(attempt, target, misfits, doubles=doubles)
                if not attempt.accepted.any() or (target.is_claimed and is_recorded and not declared):
                    self._targets.put(key, target)
                    rejections.extend(misfits)
                    lines.accepted[:] = attempt.accepted
                    return table_rows(attempt, target.scope, columns, sparse=False)
                target = self._declare(target, declared, origin)
            raise semantic_error(f"{target.scope} keeps changing: import these lines again")
        except CallerError as error:
            lines.reject(np.flatnonzero(lines.accepted), error, rejections)
            return iter(())

    def target(self, source: LineSource, origin: str, *, is_main: bool) -> LineTarget | None:
        """Return the table that `rows` would use now, or None if it would reject the lines."""
        try:
            return self._find(source, origin, is_main)
        except CallerError:
            return None

    def _find(self, source: LineSource, origin: str, is_main: bool) -> LineTarget:
        """Return the table for lines exported from the Influx database `origin`.

        This is the table that already has lines from `origin`, or else one that has none from another export.

        Only the import's main database may begin to share the table of live clients that write to `source`.
        """

        def target_of(name: str) -> LineTarget:
            key = source.database.lower(), structs.replace(source, database=name)
            return self._request_target(requests.FindTarget(*key))

        shared = target_of(source.database)
        if not origin or shared.imported_from == origin:
            return shared
        may_share = is_main and not shared.imported_from
        if may_share and origin == source.database:
            return shared
        separate = target_of(f"{origin}/" if origin == source.database else origin)  # no sender's database has a slash
        return shared if may_share and separate.imported_from != origin else separate

    def _declare(self, target: LineTarget, declared: tuple[TableColumn, ...], origin: str) -> LineTarget:
        request = requests.Declare(target.scope.database, target.source, target.table_id, declared, origin)
        if not self._dry_run:
            return self._request_target(request)
        columns = {**target.columns, **{column.name: column for column in declared}}
        return structs.replace(target, columns=columns, is_claimed=True, imported_from=origin)

    def _request_target(self, request: requests.FindTarget) -> LineTarget:
        response = self._send(request)
        if response.target is None:
            raise semantic_error(str(response.refusal))
        return response.target

    def _send(self, request: requests.Request) -> requests.Response:
        return send_request(self._session, request) or requests.Response(refusal=_UNANSWERED)
