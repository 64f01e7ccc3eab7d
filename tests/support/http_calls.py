"""An HTTP client for tests, and recorded calls of the form `[as=USER:PASSWORD] METHOD PATH BODY`."""

from __future__ import annotations

import base64
import http.client
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any


class HttpCaller:
    """An HTTP client with one persistent connection."""

    def __init__(self, port: int, **options: Any) -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60, **options)

    def call(
        self, method: str, path: str, body: str | bytes | None = None, who: str = "root:root", **headers: str
    ) -> tuple[int, Any]:
        """Send a request and return its status and its JSON or text body. An empty `who` sends no credentials."""
        all_headers = {"Content-Type": "application/json", **headers}
        if who:
            all_headers["Authorization"] = "Basic " + base64.b64encode(who.encode()).decode()
        self._connection.request(method, path, body.encode() if isinstance(body, str) else body, all_headers)
        response = self._connection.getresponse()
        text = response.read().decode()
        return response.status, json.loads(text) if response.headers["Content-Type"] == "application/json" else text

    def line(self, line: str) -> tuple[int, Any]:
        """Send the request that a transcript line describes, given without its leading `>`."""
        who = "root:root"
        if line.startswith("as="):
            who, _, line = line[3:].partition(" ")
        method, path, *body = line.split(" ", 2)
        return self.call(method, path, body[0] if body else None, "" if who == "nobody" else who)

    def query(self, sql: str, **more: Any) -> Any:
        return self.call("POST", "/rest/v2/query", json.dumps({"sql": sql, **more}))[1]

    def ask_screen(self, link: str, route: str, **body: object) -> tuple[int, Any]:
        """Send a request of a shared screen, with the token of its link instead of a login."""
        bearer = f"Bearer {link.partition('token=')[2]}"
        return self.call("POST", f"/console/screen/{route}", json.dumps(body), "", Authorization=bearer)

    def close(self) -> None:
        self._connection.close()


def recorded_calls(file: Path) -> Iterator[tuple[str, int, Any]]:
    """Yield the request, status and JSON response of each call in a transcript."""
    call = ""
    for line in file.read_text().splitlines():
        mark, _, rest = line.partition(" ")
        if mark == ">":
            call = rest
        elif mark == "<":
            status, _, text = rest.partition(" ")
            yield call, int(status), json.loads(text)
