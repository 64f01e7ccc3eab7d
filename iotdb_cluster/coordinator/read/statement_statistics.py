"""Sums the cost of queries by their shape, for `information_schema.statements`."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.cluster.transport.messages import StatementTotals
from iotdb_cluster.common.cache import Cache, cached
from iotdb_cluster.common.lexical_rules import COMMENTS, LINE_COMMENT, TREE, UNNESTED_COMMENT, opening, unambiguous
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.rpc.handler import Session

SCANNED_CHARS_MAX = 4_000  # of a query, since this runs on the event loop
SHAPE_CHARS_MAX = 1_000

SHAPES_MAX = 500  # per node
OUTLINES_BYTES_MAX = 2 * MIB
OUTLINE_PIECE_BYTES = 150  # a slice with its bounds
DATABASE_CHARS_MAX = 256  # a REST request can name a database that does not exist
UNUSED_MS_MAX = 7 * DAY_MS  # a shape is forgotten after this time without a call
COLLECT_TIMEOUT_MS = 1_000  # a node that does not respond within this time is left out


_SINGLE_QUOTED, _DOUBLE_QUOTED, _BACKQUOTED = map(unambiguous, "'\"`")
_NUMBER = r"\d{4}[-/]\d\d?[-/]\d[\w:.+-]*+(?: \d\d?:[\w:.+-]*+)?|\.?\d(?>[eE][+-]\d|[\w.])*+"
_BOOLEAN = r"(?i:true|false)\b"
# `rest` matches where a string or comment begins whose end is cut off, or depends on the dialect.
_TABLE_TOKEN = re.compile(
    rf"(?P<literal>{_SINGLE_QUOTED}|\$\d++|{_NUMBER}|{_BOOLEAN})"
    rf"|(?P<comment>{LINE_COMMENT.closed}|{UNNESTED_COMMENT})"
    rf"|(?>(?!{_BOOLEAN})[^\W\d]\w*+|[ (),=<>]++|{_DOUBLE_QUOTED}|{_BACKQUOTED})++"
    rf"""|(?P<rest>(?:['"`$]|{opening(COMMENTS)}).*)""",
    re.DOTALL,
)
# A path identifies a device, as a tag's value does in a table, so its numbers and quoted levels count as literals.
_TREE_TOKEN = re.compile(
    rf"(?P<literal>{_SINGLE_QUOTED}|{_DOUBLE_QUOTED}|{_BACKQUOTED}|(?<![\w.])(?:{_NUMBER}|{_BOOLEAN})|\d++)"
    rf"|(?P<rest>{opening(TREE.quotes + COMMENTS)}.*)",
    re.DOTALL,
)
_REPLACEMENTS = {"literal": "?", "comment": " ", "rest": "..."}
_LIST = re.compile(r"\?(?> ?, ?\?)++")
_ZEROED_DIGITS = bytes.maketrans(b"123456789", b"000000000")
# The patterns treat all digits alike, so texts that differ only in digits have their literals in the same places. An
# outline is a format string with the replacements, and a function that returns the pieces of a text between them.
_OUTLINES = Cache[tuple[bytes, bool], tuple[str, "itemgetter[Any]"]]("statement_outlines", bytes_max=OUTLINES_BYTES_MAX)


def statement_shape(text: str, *, is_table_sql: bool) -> str:
    """Return a query with `?` for each literal or list of literals, and `...` for a part that is left out."""
    scanned = text[:SCANNED_CHARS_MAX]
    key = scanned.encode(errors="surrogatepass").translate(_ZEROED_DIGITS), is_table_sql
    outline = _OUTLINES.get(key)
    if outline is None:
        template, pieces, start = "%s", [], 0
        for token in (_TABLE_TOKEN if is_table_sql else _TREE_TOKEN).finditer(scanned):
            if token.lastgroup:
                template += _REPLACEMENTS[token.lastgroup] + "%s"
                pieces.append(slice(start, token.start()))
                start = token.end()
        outline = template, itemgetter(*pieces, slice(start, None))
        _OUTLINES.put(key, outline, len(key[0]) + OUTLINE_PIECE_BYTES * (len(pieces) + 3))
    return _tidy_shape(outline[0] % outline[1](scanned), len(text) > SCANNED_CHARS_MAX)


@cached("statement_shapes", SHAPES_MAX)
def _tidy_shape(shape: str, is_cut: bool) -> str:
    """Normalize the spaces and lists of a text without literals, mask its passwords, and limit its length."""
    shape = without_passwords(_LIST.sub("?", " ".join(shape.split())))  # one without quotes is no literal
    if len(shape) > SHAPE_CHARS_MAX or is_cut:
        return f"{shape[:SHAPE_CHARS_MAX].rstrip('.,? ')} ..."
    return shape


def statement_key(session: Session, text: str) -> tuple[str, str | None, str]:
    """Return the user, the database and the shape of a query."""
    database = session.database and session.database[:DATABASE_CHARS_MAX]
    return session.user, database, statement_shape(text, is_table_sql=session.tables)


@dataclass(slots=True)
class RowsRead:
    """The rows that all attempts of one query have read, as a program and on the distributed path."""

    local: int = 0
    remote: list[Counter[str]] = field(default_factory=list)

    @property
    def total(self) -> int:
        return self.local + sum(counters["rows_read"] for counters in self.remote)


class StatementStatistics:
    """The totals of the queries that one node has coordinated since it started."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._totals: dict[tuple[str, str | None, str], StatementTotals] = {}  # least recently called first
        node.calls.serve(messages.STATEMENTS, self._serve)

    def record(self, session: Session, text: str, duration_ms: float, rows_read: int, rows_returned: int) -> None:
        """Add a finished query to the totals of its user, database and shape."""
        key = statement_key(session, text)
        old = self._totals.pop(key, None) or StatementTotals(*key, 0, 0.0, 0.0, 0, 0, 0)
        if len(self._totals) >= SHAPES_MAX:
            self._evict()
        self._totals[key] = StatementTotals(
            *key,
            old.calls + 1,
            old.total_ms + duration_ms,
            max(old.max_ms, duration_ms),
            old.rows_read + rows_read,
            old.rows_returned + rows_returned,
            self._node.world.clock.wall_ms(),
        )

    def _evict(self) -> None:
        """Forget the cheapest of the less recent shapes, so that both expensive and new ones stay."""
        older = islice(self._totals, SHAPES_MAX // 2)
        for key in sorted(older, key=lambda key: self._totals[key].total_ms)[: SHAPES_MAX // 10]:
            del self._totals[key]

    async def _serve(self, _: None, __: Deadline) -> list[StatementTotals]:
        oldest_ms = self._node.world.clock.wall_ms() - UNUSED_MS_MAX
        self._totals = {key: totals for key, totals in self._totals.items() if totals.last_call_ms >= oldest_ms}
        return list(self._totals.values())


async def list_statements(node: NodeContext, deadline: Deadline) -> list[tuple[int, StatementTotals]]:
    """Return the totals of each node that responds, with its id."""
    deadline = deadline.within(node.calls.patience_ms(COLLECT_TIMEOUT_MS))
    responses = await node.calls.collect_responses(node.registered, messages.STATEMENTS, None, deadline)
    return [(node_id, totals) for node_id in sorted(responses) for totals in responses[node_id]]
