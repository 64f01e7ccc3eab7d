"""Quotes and parses identifiers by PostgreSQL's rules."""

from __future__ import annotations

import re

from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.tables.errors import semantic_error

# The keywords that need quotes, by their category in pg_get_keywords().
_KEYWORDS_BY_CATEGORY = {
    "C": """
        between bigint bit boolean char character coalesce dec decimal exists extract float greatest grouping inout
        int integer interval least national nchar none normalize nullif numeric out overlay position precision real
        row setof smallint substring time timestamp treat trim values varchar xmlattributes xmlconcat xmlelement
        xmlexists xmlforest xmlnamespaces xmlparse xmlpi xmlroot xmlserialize xmltable""",
    "R": """
        all analyse analyze and any array as asc asymmetric both case cast check collate column constraint create
        current_catalog current_date current_role current_time current_timestamp current_user default deferrable
        desc distinct do else end except false fetch for foreign from grant group having in initially intersect into
        lateral leading limit localtime localtimestamp not null offset on only or order placing primary references
        returning select session_user some symmetric table then to trailing true union unique user using variadic
        when where window with""",
    "T": """
        authorization binary collation concurrently cross current_schema freeze full ilike inner is isnull join left
        like natural notnull outer overlaps right similar tablesample verbose""",
}
KEYWORDS = dict(sorted((word, code) for code, words in _KEYWORDS_BY_CATEGORY.items() for word in words.split()))

_PLAIN = re.compile("[a-z_][a-z0-9_]*")
_PART = r'\s*+(?:"((?>[^"]|"")++)"|([^\s".,]++))\s*+'


def quote_identifier(name: str) -> str:
    return name if _PLAIN.fullmatch(name) and name not in KEYWORDS else quote_name(name)


def quote_literal(text: str) -> str:
    return "E" * ("\\" in text) + "'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def identifiers_in(text: str) -> list[str]:
    """Return the names in a list or a qualified name. ASCII letters outside quotes are folded to lower case."""
    return [quoted.replace('""', '"') or plain.encode().lower().decode() for quoted, plain in re.findall(_PART, text)]


def split_qualified_name(text: str, sqlstate: str = "42602") -> list[str]:
    """Return the parts of a name such as public."my table". Raises CallerError if it is malformed."""
    if not re.fullmatch(rf"{_PART}(?>\.{_PART})*+", text):
        raise semantic_error("invalid name syntax: separate the parts with dots, and quote unusual ones", sqlstate)
    return identifiers_in(text)
