"""Rewords the errors of meta commands for the user.

The meta state keeps the error of each recent request, so all releases must produce the same text for the same log.
"""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError

_NEW_WORDING = {
    "(add-node.sh --replace ": "(iotdb add --replace ",
    "; nodetool migration shows ": "; iotdb nodetool migration shows ",
}


def reworded(error: CallerError | None) -> CallerError | None:
    """Return the error to report in place of a stored one."""
    for stored, shown in _NEW_WORDING.items():
        if error is not None and stored in error.message:
            return CallerError(error.code, error.message.replace(stored, shown))
    return error
