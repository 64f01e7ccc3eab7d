"""The limits on the size of grants. They apply when a statement adds one, so larger stored grants still load."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB

HOLDER_BYTES_MAX = 3 * MIB
TOTAL_BYTES_MAX = 64 * MIB  # of all users and roles; only the administrator can use the second half
_TEXT_BYTES = 16


def text_bytes(texts: Iterable[str]) -> int:
    """Return the size that names and values count towards the limits. One wide character widens a whole string."""
    return sum(_TEXT_BYTES + len(text) * (1 if text.isascii() else 4) for text in texts)


def check_grant_bytes(holder: str, holder_bytes: int, total_bytes: int, *, by_administrator: bool) -> None:
    """Raise CallerError if the grants of a user or role, or those of all, would be too large with these sizes."""
    total_max = TOTAL_BYTES_MAX if by_administrator else TOTAL_BYTES_MAX // 2
    for subject, size, limit in (holder, holder_bytes, HOLDER_BYTES_MAX), ("all accounts", total_bytes, total_max):
        if size > limit:
            advice = "revoke some, share them through a role, or use a tag or path that the devices share"
            text = f"The grants of {subject} may take at most {limit // MIB} MiB: {advice}"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
