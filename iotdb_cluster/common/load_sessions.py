"""How the sessions of an import tell the server that their tablets are one statement, which can be undone.

A client opens each session with the same text under `LOAD_KEY`. The response has `STATE_KEY` and `NOTE_KEY`, unless the
server is of an earlier release. See docs/design/bulk-writes.md.
"""

from __future__ import annotations

from enum import StrEnum

LOAD_KEY = "load"
STATE_KEY = "load_state"
NOTE_KEY = "load_note"  # a sentence for the user
LOAD_CHARS_MAX = 250  # a record keeps a text of this length in full


class LoadState(StrEnum):
    """Whether the writes of such a session can be undone. The values are sent."""

    NEW = "new"  # the first write will create the record
    RECORDED = "recorded"
    FINAL = "final"  # they cannot, and belong in an ordinary session
    REFUSED = "refused"
