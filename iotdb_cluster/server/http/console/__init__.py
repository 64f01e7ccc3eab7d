"""The console: the pages that every node serves to browsers, and a call that only they use.

The pages are files in `static/`, kept in memory as they are sent. The script in them is no part of Python's rooms: it
asks the node by the REST interface, with the password of whoever is logged in.
"""

from __future__ import annotations

from iotdb_cluster.server.http.console.calls import CONSOLE_CALLS
from iotdb_cluster.server.http.console.pages import FRONT, HEADERS, Page, pages

__all__ = ["CONSOLE_CALLS", "FRONT", "HEADERS", "Page", "pages"]
