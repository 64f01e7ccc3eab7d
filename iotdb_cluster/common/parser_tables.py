"""Builds LALR parsers and caches their tables on disk, which saves about a second of CPU per process.

The cache files are pickles, so they are stored only beside Python's own bytecode cache, which is equally trusted. If
that directory is read-only, or bytecode writing is disabled, each process builds the tables itself.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import sys
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

import lark
from lark.lexer import Lexer

DIRECTORY = Path(cache_from_source(__file__)).parent


def lalr_parser(grammar: str, lexer: type[Lexer], transformer: Any) -> lark.Lark:
    """Return a parser for the grammar. `lexer` must be a module-level class, because the cache refers to it by name."""
    digest = hashlib.sha256(f"{grammar} {lexer} {lark.__version__} {DIRECTORY}".encode()).hexdigest()[:32]
    path = DIRECTORY / f"{lexer.__name__}.{digest}.{sys.implementation.cache_tag}.tables"
    with contextlib.ExitStack() as locks:
        cache = str(path) if _lock(path, locks) else False
        return lark.Lark(
            grammar, parser="lalr", lexer=lexer, transformer=transformer, maybe_placeholders=False, cache=cache
        )


def _lock(path: Path, locks: contextlib.ExitStack) -> bool:
    """Lock the cache for reading or creating a file, without waiting; return whether the file may be used.

    Lark does not write its cache atomically, and several nodes may start at once.
    """
    exists = os.access(path, os.R_OK)
    if not exists and sys.dont_write_bytecode:
        return False
    try:
        directory = os.open(path.parent, os.O_RDONLY)
        locks.callback(os.close, directory)
        fcntl.flock(directory, (fcntl.LOCK_SH if exists else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError:
        return False
    return True
