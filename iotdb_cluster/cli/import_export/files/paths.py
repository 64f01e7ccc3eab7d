"""Turns headers and tags into path nodes. Paths are in the server's internal form; `schema` and `sql` parse them."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.schema import ROOT, check_series_path, join_path, split_path
from iotdb_cluster.sql.names import display_node, node_of
from iotdb_cluster.sql.request_names import parse_path
from iotdb_cluster.sql.v012.lexer import KEYWORDS, NAME_KEYWORDS

_LETTERS = str.maketrans(
    {"ß": "ss", "æ": "ae", "Æ": "Ae", "ø": "o", "Ø": "O", "ł": "l", "Ł": "L", "đ": "d", "µ": "u", "μ": "u"}
)
_PLAIN = re.compile(r"[A-Za-z0-9_\u2e80-\u9fff]+")
_RESERVED = {"TIME", "TIMESTAMP", "ROOT", "NAN"}
_BACKQUOTED = re.compile(r"`(?:``|[^`])+`")
_SIGNED = re.compile(r"\A[+\-−]\w|\w[+\-−]+\Z|\w[+\-−] ?[(\[]")  # A+ and A- are different names


def try_parse_path(text: str) -> str | None:
    """Parse a path as either dialect writes it, keeping all its names. Return None if the text is not a path."""
    if not text.lower().startswith(f"{ROOT}."):
        return None
    try:
        nodes = split_path(parse_path(text))
    except CallerError:
        return None
    # Through the displayed form, because one name can be written in several ways.
    return join_path([ROOT, *(exact_node(display_node(node)) for node in nodes[1:])])


def is_series_path(text: str) -> bool:
    path = try_parse_path(text)
    return path is not None and len(split_path(path)) > 2


def exact_node(text: str) -> str:
    """Return the path node with exactly this name, which may be in backquotes. An illegal name is simplified."""
    node = node_of(text if _BACKQUOTED.fullmatch(text) else backquoted(text))
    try:
        check_series_path(f"{ROOT}.database.{node}")
    except CallerError:
        return _simplify(re.sub(r"[\n\0]", " ", text.strip("`")))
    return node


def simple_node(text: str) -> str:
    """Return a node that SQL accepts without quotes. Quoted names, signs and non-Latin scripts are kept."""
    text = text.strip()
    if len(text) > 2 and text[0] == text[-1] == '"':
        return exact_node(text[1:-1])
    return exact_node(text) if _BACKQUOTED.fullmatch(text) or _SIGNED.search(text) else _simplify(text)


def _simplify(text: str) -> str:
    text = unicodedata.normalize("NFKC", text)
    if not _PLAIN.fullmatch(text):
        latin = unicodedata.normalize("NFKD", text.translate(_LETTERS))
        latin = "".join(letter for letter in latin if not unicodedata.combining(letter))
        if any(letter.isalpha() and not _PLAIN.fullmatch(letter) for letter in latin):
            return '"' + re.sub(r'[\s"\\\0]+', " ", text).strip() + '"'
        text = re.sub(r"[^A-Za-z0-9_\u2e80-\u9fff]+", "_", latin).strip("_")
    if not text:
        return "value"
    word = text.upper()
    return f"{text}_" if word in _RESERVED or (word in KEYWORDS and word not in NAME_KEYWORDS) else text


def tag_nodes(tags: Iterable[str]) -> dict[str, str]:
    """Map tags to distinct path nodes: simplified names, or exact ones if the simplified names would collide."""
    simple = {tag: simple_node(tag) for tag in sorted(tags)}
    uses = Counter(simple.values())
    nodes = [
        exact_node(tag) if uses[node] > 1 or not any(map(str.isalnum, tag)) else node for tag, node in simple.items()
    ]
    return dict(zip(simple, make_unique(nodes), strict=True))


def make_unique(names: Iterable[str]) -> list[str]:
    """Append _2, _3 and so on to repeated names."""
    unique: dict[str, None] = {}
    for name in names:
        numbered, count = name, 1
        while numbered in unique:
            count += 1
            numbered = f'{name[:-1]}_{count}"' if name.endswith('"') else f"{name}_{count}"
        unique[numbered] = None
    return list(unique)
