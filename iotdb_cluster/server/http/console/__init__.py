"""The browser console that every node serves, and the query calls that only it uses.

Its files are in `static/` and are served from memory. Its scripts call the node's REST API with the password of the
logged-in user.
"""

from __future__ import annotations

from iotdb_cluster.server.http.console.calls import CONSOLE_CALLS
from iotdb_cluster.server.http.console.pages import HEADERS, INDEX_PAGE, StaticFile, pages

__all__ = ["CONSOLE_CALLS", "HEADERS", "INDEX_PAGE", "StaticFile", "pages"]
