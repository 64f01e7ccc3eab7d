"""The grammar rules for the condition of a GRANT or REVOKE."""

from __future__ import annotations

from lark.lexer import Token

from iotdb_cluster.auth.tag_conditions import TagCondition, TagTest, condition_text, tags_of
from iotdb_cluster.auth.tag_grants import CONDITION_CHARS_MAX
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.parsing.names import resolve_column


def _unsupported(word: str) -> CallerError:
    advice = "compare tags with 'strings' or current_user by =, IN and AND, and use several grants in place of OR"
    return semantic_error(f"the condition of a grant cannot have {abbreviate(word)}: {advice}")


class TagConditionRules:
    """Parser callbacks for conditions such as `site IN ('north', 'east') AND unit = current_user`."""

    def tag_value(self, value: Token) -> str | None:
        if value.type == "STRING":
            return unquote(value)
        if value.lower() != "current_user":
            raise _unsupported(value)
        return None

    def tag_equals(self, tag: Token, _: Token, value: str | None) -> TagTest:
        return self.tag_in(tag, value)

    def tag_in(self, tag: Token, *values: str | None) -> TagTest:
        return TagTest.of(resolve_column(tag), values)

    def tag_alternative(self, _: TagTest) -> None:
        raise _unsupported("OR")

    def tag_condition(self, *tests: TagTest) -> TagCondition:
        if len(set(tags_of(tests))) < len(tests):
            raise semantic_error("the condition of a grant can test each tag only once: list its values with IN")
        if len(condition_text(tests)) > CONDITION_CHARS_MAX:
            raise semantic_error(f"the condition of a grant may have at most {CONDITION_CHARS_MAX} characters")
        return tuple(sorted(tests))
