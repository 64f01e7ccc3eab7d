"""The keywords that the shell completes."""

from __future__ import annotations

from functools import cache

from iotdb_cluster.common.value_types import ClientType, Compressor, Encoding
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.sql import lexer
from iotdb_cluster.sql.v012 import lexer as old_lexer

# Words that the current dialect recognizes by their position, so that its grammars do not list them.
_CONTEXTUAL = """
COMPRESSOR CONDITION DATATYPE ENCODING FREEZE KEEP LINEAR MATERIALIZED PREVIOUS REFRESH SESSION VARIATION
READ READ_DATA READ_SCHEMA WRITE WRITE_DATA WRITE_SCHEMA MAINTAIN MANAGE_DATABASE MANAGE_ROLE MANAGE_USER USE_CQ
"""


@cache
def keywords(dialect: Dialect) -> list[str]:
    """Return the sorted keywords of a dialect. 0.12 also gets the current ones, which its fallback accepts."""
    from iotdb_cluster.query.functions.registry import FUNCTIONS  # slow to import

    words = {*lexer.KEYWORDS, *FUNCTIONS, *_CONTEXTUAL.split()}
    words.update(ClientType.__members__, Encoding.__members__, Compressor.__members__)
    if dialect.grammar.legacy_keywords:
        words.update(old_lexer.KEYWORDS)
    return sorted(words)
