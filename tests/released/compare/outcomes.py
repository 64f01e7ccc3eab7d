"""What a version responds to an input, and when two responses count as equal."""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

from tests.released.compare.differences import Difference


class Outcome(NamedTuple):
    """A status or the columns of a result, and its rows. The wording of `message` may change, so it is only shown.

    `tolerances` are those of each column's floats, if they are computed and so depend on the order of the rows.
    """

    status: str
    rows: Sequence[Sequence[Any]] = ()
    message: str = ""
    tolerances: Sequence[float] = ()

    def __str__(self) -> str:
        return " ".join(filter(None, [self.status, self.message, *(str(list(row)) for row in self.rows)]))


def _same_cell(before: Any, after: Any, tolerance: float | None) -> bool:
    if tolerance and isinstance(before, float) and isinstance(after, float) and not math.isnan(before):
        return math.isclose(before, after, rel_tol=tolerance, abs_tol=tolerance)
    return repr(before) == repr(after)


def outcome_differences(
    part: str, release: str, released: Mapping[str, Outcome], candidate: Mapping[str, Outcome]
) -> Iterator[Difference]:
    """Yield the inputs of a release that have another outcome now. What only the candidate has is an addition."""
    for name, before in released.items():
        after = candidate.get(name, Outcome("missing"))
        if before.status == after.status and len(before.rows) == len(after.rows):
            changed = [
                (old, new)
                for old, new in zip(before.rows, after.rows, strict=True)
                if not all(_same_cell(*cells) for cells in zip_longest(old, new, before.tolerances))
            ]
            if changed:
                old_text, new_text = (str(Outcome(before.status, rows)) for rows in zip(*changed, strict=True))
                yield Difference(part, release, name, old_text, new_text)
        else:
            yield Difference(part, release, name, str(before), str(after))
