"""The files of the console as they are sent, and what a browser may do with them."""

from __future__ import annotations

import gzip
import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.resources import files
from importlib.resources.abc import Traversable

FRONT = "index.html"
_KINDS = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
    "json": "application/json",
}
# Nothing from elsewhere, nothing written into a page, and no text that becomes markup: what users store stays text.
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
HEADERS = {
    "Content-Security-Policy": _POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-cache",  # a browser asks whether its copy is the current one
    "Vary": "Accept-Encoding",
}


@dataclass(frozen=True, slots=True)
class Page:
    """`tag` changes with the content."""

    body: bytes
    zipped: bytes
    kind: str
    tag: str

    @classmethod
    def of(cls, name: str, body: bytes) -> Page:
        tag = hashlib.sha256(body).hexdigest()[:16]
        return cls(body, gzip.compress(body, mtime=0), _KINDS[name.rpartition(".")[2]], f'"{tag}"')


def pages() -> dict[str, Page]:
    """By path, relative to the console's."""
    return {name: Page.of(name, body) for name, body in _files(files(__name__.rpartition(".")[0]) / "static", "")}


def _files(directory: Traversable, above: str) -> Iterator[tuple[str, bytes]]:
    for one in directory.iterdir():
        if one.is_dir():
            yield from _files(one, f"{above}{one.name}/")
        elif one.name.rpartition(".")[2] in _KINDS:
            yield above + one.name, one.read_bytes()
