"""Finds the rows of tree INSERTs that would overwrite each other only because their times were truncated.

Unlike a table, a series has no place for the digits that were cut off, so rows are not compared with stored points.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.sql.ast.statements import Insert
from iotdb_cluster.tables.errors import colliding_rows

INLINE_CELLS_MAX = 1_000  # more are compared on a worker thread


def split_collisions(inserts: Mapping[int, Insert]) -> tuple[dict[int, Insert], dict[int, CallerError]]:
    """Remove each row that shares a point with an earlier row of another original time.

    Returns the statements that have rows left, and an error for each that lost some, under their keys in `inserts`.
    """
    devices = {insert.device for insert in inserts.values() if insert.remainders}
    compared = {key: insert for key, insert in inserts.items() if insert.device in devices}
    repetitions = Counter((insert.device, time) for insert in compared.values() for time in insert.times)
    taken: dict[tuple[str, int], dict[str, int]] = {}  # the remainder of each measurement's point

    def take_points(insert: Insert, row: int) -> bool:
        place = insert.device, insert.times[row]
        if repetitions[place] == 1:
            return True
        points = taken.setdefault(place, {})
        remainder = insert.remainders[row] if insert.remainders else 0
        columns = zip(insert.measurements, insert.columns, strict=True)
        names = [name for name, cells in columns if cells[row] is not None]
        if any(points.get(name, remainder) != remainder for name in names):
            return False
        points.update(dict.fromkeys(names, remainder))
        return True

    kept = dict(inserts)
    errors = {}
    for key, insert in compared.items():
        rows = [row for row in range(len(insert.times)) if take_points(insert, row)]
        if collisions := len(insert.times) - len(rows):
            errors[key] = colliding_rows(collisions, "write them to different series")
            kept[key] = _with_rows(insert, rows)
    return {key: insert for key, insert in kept.items() if insert.times}, errors


def _with_rows(insert: Insert, rows: Sequence[int]) -> Insert:
    return structs.replace(
        insert,
        times=tuple(insert.times[row] for row in rows),
        columns=tuple(tuple(cells[row] for row in rows) for cells in insert.columns),
        remainders=insert.remainders and tuple(insert.remainders[row] for row in rows),
    )
