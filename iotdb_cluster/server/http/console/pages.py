"""The console's static files and the security headers with which they are served."""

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
# Forbid other origins, inline code and strings used as markup, so that stored data cannot become a script.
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
    "Cache-Control": "no-cache",  # browsers must revalidate their copy
    "Vary": "Accept-Encoding",
}


@dataclass(frozen=True, slots=True)
class Page:
    """A static file of the console, in plain and gzipped form."""

    body: bytes
    zipped: bytes
    kind: str
    tag: str

    @classmethod
    def of(cls, name: str, body: bytes) -> Page:
        tag = hashlib.sha256(body).hexdigest()[:16]
        return cls(body, gzip.compress(body, mtime=0), _KINDS[name.rpartition(".")[2]], f'"{tag}"')


def pages() -> dict[str, Page]:
    """Load all static files, keyed by their path relative to the console's."""
    return {name: Page.of(name, body) for name, body in _files(files(__name__.rpartition(".")[0]) / "static", "")}


def _files(directory: Traversable, above: str) -> Iterator[tuple[str, bytes]]:
    for one in directory.iterdir():
        if one.is_dir():
            yield from _files(one, f"{above}{one.name}/")
        elif one.name.rpartition(".")[2] in _KINDS:
            yield above + one.name, one.read_bytes()
