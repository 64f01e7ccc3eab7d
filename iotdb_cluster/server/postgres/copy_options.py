"""Parses and validates the options of COPY, in both of PostgreSQL's syntaxes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.settings import parse_boolean, parse_encoding
from iotdb_cluster.server.postgres.tokens import TokenStream

NULL_CHARS_MAX = 64  # the string is repeated for every null of a batch
ALL_COLUMNS = ""  # the asterisk of FORCE_QUOTE; no column has an empty name
_COMMON_OPTIONS = {"format", "encoding", "header", "freeze"}  # FREEZE is a hint that has no effect here
_TEXT_OPTIONS = {*_COMMON_OPTIONS, "delimiter", "null"}
_COLUMN_OPTIONS = ("force_quote", "force_not_null", "force_null")
_OPTIONS = {
    "binary": _COMMON_OPTIONS,
    "text": _TEXT_OPTIONS,
    "csv": {*_TEXT_OPTIONS, "quote", "escape", *_COLUMN_OPTIONS},
}
_NOT_IN_DIRECTION = {"TO": {"force_not_null", "force_null", "freeze"}, "FROM": {"force_quote"}}


@dataclass(frozen=True, slots=True)
class CopyOptions:
    """The format of the data of a COPY statement."""

    format: str
    header: bool
    delimiter: str
    null: str
    quote: str
    escape: str
    force_quote: frozenset[str]
    force_not_null: frozenset[str] = frozenset()
    force_null: frozenset[str] = frozenset()
    matches_header: bool = False


def parse_copy_options(tokens: TokenStream, direction: str) -> CopyOptions:
    """Parse everything after TO STDOUT or FROM STDIN. `direction` is TO or FROM."""
    tokens.accept("with")
    pairs = tokens.parenthesized(lambda: _option(tokens)) or list(_unparenthesized_options(tokens))
    if tokens.accept("where"):
        raise not_supported("COPY with WHERE")
    values = {name: items[0] for name, items in pairs}
    if len(values) < len(pairs):
        raise PostgresError(SqlState.SYNTAX_ERROR, "an option of COPY is given twice")
    kind = values.get("format", "text")
    if kind not in _OPTIONS:
        raise _invalid(f'unknown COPY format "{kind}": use text, csv or binary')
    for name in values.keys() - (_OPTIONS[kind] - _NOT_IN_DIRECTION[direction]):
        raise PostgresError(SqlState.SYNTAX_ERROR, f'COPY {direction} has no option "{name}" in {kind} format')
    matches_header = direction == "FROM" and values.get("header", "").lower() == "match"
    try:
        parse_encoding(values.get("encoding", "UTF8"))
        header = matches_header or parse_boolean(values.get("header", "off")) == "on"
    except ValueError as error:
        raise _invalid(f"invalid option of COPY: {error}") from None
    quote = values.get("quote", '"')
    options = CopyOptions(
        kind,
        header,
        values.get("delimiter", "," if kind == "csv" else "\t"),
        values.get("null", "" if kind == "csv" else "\\N"),
        quote,
        values.get("escape", quote),
        force_quote=frozenset(dict(pairs).get("force_quote", ())),
        force_not_null=frozenset(dict(pairs).get("force_not_null", ())),
        force_null=frozenset(dict(pairs).get("force_null", ())),
        matches_header=matches_header,
    )
    _validate(options)
    return options


def _invalid(reason: str) -> PostgresError:
    return PostgresError(SqlState.INVALID_VALUE, reason)


def _option(tokens: TokenStream) -> tuple[str, list[str]]:
    name = tokens.name()
    if name in _COLUMN_OPTIONS:
        if columns := tokens.parenthesized(tokens.name):
            return name, columns
        if name != "force_quote":
            raise tokens.error()
        tokens.expect("*")
        return name, [ALL_COLUMNS]
    if name in ("header", "freeze") and tokens.peek().text in (",", ")"):
        return name, ["on"]
    return name, [tokens.take("word", "quoted", "string", "number")]


def _unparenthesized_options(tokens: TokenStream) -> Iterator[tuple[str, list[str]]]:
    while not tokens.at_end and tokens.peek().text != "where":
        if kind := tokens.accept("binary", "csv"):
            yield "format", [kind]
        elif switch := tokens.accept("header", "freeze"):
            yield switch, ["on"]
        elif phrase := tokens.accept("force not null", "force null"):
            yield phrase.replace(" ", "_"), tokens.separated(tokens.name)
        elif tokens.accept("force quote"):
            yield "force_quote", [ALL_COLUMNS] if tokens.accept("*") else tokens.separated(tokens.name)
        else:
            name = tokens.expect("delimiter", "null", "quote", "escape", "encoding")
            tokens.accept("as")
            yield name, [tokens.take("string")]


def _validate(options: CopyOptions) -> None:
    if options.format == "binary" and options.header:
        raise not_supported("HEADER in binary format")
    if any(len(text.encode()) != 1 for text in (options.delimiter, options.quote, options.escape)):
        raise not_supported("a delimiter, quote or escape that is not one ASCII character")
    reserved = options.quote if options.format == "csv" else "\\.abcdefghijklmnopqrstuvwxyz0123456789"
    if options.delimiter in f"\r\n{reserved}":
        raise _invalid(f"the delimiter of COPY cannot be {options.delimiter!r}")
    if set(options.null) & {"\r", "\n", options.delimiter, options.quote if options.format == "csv" else ""}:
        raise _invalid("the NULL string of COPY cannot contain a line break, the delimiter or the quote")
    if len(options.null) > NULL_CHARS_MAX:
        raise _invalid(f"the NULL string of COPY can have at most {NULL_CHARS_MAX} characters")
