"""Parser tables on disk: a cached parser equals a new one, and an unusable cache only costs time."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from lark import Token, Transformer
from lark.lexer import Lexer

from iotdb_cluster.common import parser_tables
from iotdb_cluster.common.parser_tables import lalr_parser

PAIR = "start: WORD WORD\n%declare WORD\n"
TRIPLE = "start: WORD WORD WORD\n%declare WORD\n"


class WordLexer(Lexer):
    def __init__(self, _: Any) -> None:
        pass

    def lex(self, text: str) -> Iterator[Token]:
        return (Token("WORD", word) for word in text.split())


class Joiner(Transformer):
    def __init__(self, separator: str) -> None:
        self.start = separator.join


@pytest.fixture(autouse=True)
def cache_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parser_tables, "DIRECTORY", tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)


def test_cached_parser_tables_are_reused_with_a_new_transformer(tmp_path: Path) -> None:
    assert lalr_parser(PAIR, WordLexer, Joiner("+")).parse("a b") == "a+b"
    (path,) = tmp_path.iterdir()
    written = path.stat().st_mtime_ns
    assert lalr_parser(PAIR, WordLexer, Joiner("-")).parse("a b") == "a-b"
    assert path.stat().st_mtime_ns == written


def test_changed_grammar_gets_new_parser_tables() -> None:
    lalr_parser(PAIR, WordLexer, Joiner("+"))
    assert lalr_parser(TRIPLE, WordLexer, Joiner("+")).parse("a b c") == "a+b+c"


def test_truncated_parser_table_cache_is_ignored(tmp_path: Path) -> None:
    lalr_parser(PAIR, WordLexer, Joiner("+"))
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes()[:-20])
    assert lalr_parser(PAIR, WordLexer, Joiner("+")).parse("a b") == "a+b"


def test_parser_works_without_a_writable_cache_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parser_tables, "DIRECTORY", tmp_path / "missing")
    assert lalr_parser(PAIR, WordLexer, Joiner("+")).parse("a b") == "a+b"
    assert not list(tmp_path.iterdir())
