"""Recognizes statements by their words, without parsing them. All functions take the `code` of logical lines.

The beginning of a statement can do more than the whole: a DELETE without its WHERE deletes every row. So the patterns
here list the places where a cut is known to be safe. Any other text reaches the server in one piece.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

_FIRST_WORD = re.compile(r"\w+|\S?")
_NAME = r"[^\s=<>!(),']+"
_TEST = r"[=<>!]|\b(?:NOT )?(?:IN(?= ?\()|IS|LIKE|ILIKE|BETWEEN|AND|OR(?! REPLACE))\b"
_CONDITION = rf"""(?:NOT |\( ?)*(?!\d)[\w."]+(?: ?\([^()]*\))?(?: ?[-+*/%] ?[\w.]+)* ?(?:{_TEST})"""
_CLAUSE = re.compile(rf"(?:WHERE|NOT)\b|{_TEST}|{_CONDITION}")

# --- the beginning of a statement -------------------------------------------------------------------------------------

_VERBS = """
ALTER CALL CLEAR COUNT CREATE DEACTIVATE DEALLOCATE DEBUG DELETE DESCRIBE DISCARD DROP EXECUTE EXPLAIN EXTEND GRANT
IMPORT INSERT KILL LIST LOAD MIGRATE MOVE PREPARE PREVIEW RECONSTRUCT REFRESH REMOVE REPLAY REVOKE SELECT SET SHOW
START STOP TEST TRACING UNLOAD UNSET VERIFY
"""
_VERB = re.compile(rf"(?:{'|'.join(_VERBS.split())})\b(?! (?:COLUMN|PROPERTIES)\b) ?\S")
_OPENING = re.compile(
    r"INSERT INTO\b|DELETE FROM\b"
    rf"|UPDATE\b ?{_NAME} ?\bSET\b|COMMENT ON\b|FULL MERGE\b|RENAME VIEW\b|PURGE UNDO\b|UNDO \d"
    r"|(?:UN)?SHARE SCREEN\b"
    rf"|WITH (?:RECURSIVE )?{_NAME} ?(?:\([^()]*\) ?)?AS\b"
    r"|SET (?:SQL_DIALECT|TIME_ZONE|TIME_DISPLAY_TYPE|FETCH_SIZE|MAX_DISPLAY_NUM|AUTOCOMMIT)\b"
)
_MAIN_WORDS = frozenset(("SELECT", "FROM", "WHERE", "DELETE", "SHOW"))  # in a query, FROM is the first after SELECT
_SHORT_STATEMENT = re.compile(
    rf"HELP|QUIT|EXIT|MERGE|(?:USE|USE DATABASE|DESC) {_NAME}(?: DETAILS)?|TABLE {_NAME}(?: (?:ORDER|LIMIT|UNION) .*)?"
    rf"|FLUSH(?: LINK)?(?: {_NAME}(?: ?, ?{_NAME})*)?(?: TRUE| FALSE)?(?: ON LOCAL| ON CLUSTER)?"
    r"|(?:COMMIT|ROLLBACK|ABORT|SAVEPOINT|RELEASE)(?: \w+)*"
)
# These can also be clauses, so they begin a statement only after an empty line.
_QUERY_OR_CLAUSE = re.compile(r"(?:FROM|VALUES)\b|(?:\( ?)+(?:SELECT|FROM|WITH|VALUES|TABLE)\b")

# --- what may come next -----------------------------------------------------------------------------------------------

_OPEN_WORDS = r"HAVING|CASE|WHEN|THEN|ELSE|BETWEEN|JOIN|(?:UNION|INTERSECT|EXCEPT)(?: ALL| DISTINCT)?"
_INCOMPLETE = re.compile(
    rf"(?:SELECT|FROM|EXPLAIN|WITH)\b.*(?:[/%]|(?<![\w.])(?:{_OPEN_WORDS}))|WITH\b(?!.*\) ?(?:SELECT|FROM)\b).*"
    r"|CREATE (?:CQ|CONTINUOUS QUERY)\b(?!.* END\Z).*"
    rf"|CREATE (?:OR REPLACE )?MATERIALIZED VIEW\b(?:(?!.*\bSELECT\b).*|.* (?:{_OPEN_WORDS}))"
    r"|CREATE (?:LINK\b(?!.* PASSWORD ?\S)|SITE\b(?!.* DATABASE \S)|RECEIVER\b(?!.* URL ?\S)).*"
    r"|(?:CREATE (?:OR REPLACE )?|PREVIEW )ALERT\b(?:(?!.* WHEN \S).*|.* (?:FOR|UNTIL|NOTIFY|SINCE))"
)
_BEFORE_QUERY = (
    rf"INSERT INTO {_NAME}(?: ?\([^()]*\))?(?: ?ALIGNED)?|(?:INSERT|CREATE)\b.*\bWITH {_NAME} AS\b(?!.*\) ?SELECT\b).*"
    rf"|.*(?:(?<![\w.])(?:EXISTS|UNION|INTERSECT|EXCEPT)|(?:[<>=] ?|UNION |EXCEPT )(?:ALL|ANY|SOME|DISTINCT))"
)
_BEFORE_ALTERATION = rf"ALTER (?:MATERIALIZED |STORAGE )?\w+(?: IF EXISTS)? {_NAME}(?: ALTER COLUMN {_NAME})?"
# For a word that can begin a statement, the statements that it continues instead.
_CONTINUED_BY = {
    word: re.compile(pattern)
    for words, pattern in (
        ("SELECT WITH VALUES (", _BEFORE_QUERY),
        ("TABLE", rf"{_BEFORE_QUERY}|(?:.* )?(?:CREATE(?: REFERENCE)?|ALTER|DROP|FOR|OVERWRITE)"),
        ("FROM", rf"{_BEFORE_QUERY}|UPDATE\b.*|(?:DELETE|REVOKE|UNSET|DEACTIVATE)\b(?!.*\bFROM\b).*|.* DISTINCT"),
        ("ALTER DROP", _BEFORE_ALTERATION),
        ("SET", rf"{_BEFORE_ALTERATION}|UPDATE {_NAME}"),
    )
    for word in words.split()
}
_TOKEN = re.compile(r"[\w.]+|[()]")

# --- statements that do no harm if they are cut short -----------------------------------------------------------------

_FINISHED = re.compile(
    rf"INSERT INTO {_NAME} ?(?:\([^()]*\) ?)?(?:ALIGNED )?VALUES\b.*\)|USE(?: DATABASE)? {_NAME}"
    r"|(?:HELP|QUIT|EXIT|IMPORT|BEGIN|COMMIT|ROLLBACK)\b.*|SET \w+ ?=.*"
)
_QUERY = re.compile(r"(?:\(|(?:SELECT|FROM|WITH|VALUES|TABLE|EXPLAIN)\b)(?!.*\bINTO\b)")
_HARMLESS = re.compile(
    r"(?:SHOW|LIST|COUNT|DESC|DESCRIBE|CLEAR|TRACING|COMMENT|REFRESH(?!.* WHERE )) .*|(?:FLUSH|MERGE|FULL MERGE)\b.*"
    rf"|CREATE (?:REFERENCE )?TABLE .*\).*|CREATE (?!TABLE|REFERENCE|.*\b(?:SELECT|VIEW|RULE|ALERT)\b)\w+ .*"
    r"|(?:GRANT|REVOKE) .* (?:TO|FROM|ON) .*"
    rf"|SET (?:STORAGE|SYSTEM|DEVICE|SCHEMA) .*|SET TTL TO {_NAME} \S+|UNSET .*|ALTER TABLE {_NAME} ADD COLUMN .*"
)
_WORDS = """
FROM WHERE AND OR NOT VALUES GROUP ORDER LIMIT OFFSET SLIMIT SOFFSET FILL ALIGN DISABLE WITHOUT WITH TO ON TAGS CHARTS
ATTRIBUTES USING BY AS IN LIKE REGEXP PRIVILEGES INTO LEVEL DATATYPE ENCODING COMPRESSOR COMPRESSION
HAVING ALIGNED UPSERT CASE WHEN THEN ELSE END BETWEEN IS NULLS ASC DESC QUALIFY ILIKE OVER FILTER COMMENT
JOIN INNER LEFT RIGHT FULL CROSS ASOF UNION INTERSECT EXCEPT WINDOW FOR USER PASSWORD UNTIL NOTIFY SINCE URL MUTE RETIRE
ROOT ) ( , . = + - * / % [ ] < > | ' " ?
"""
_CLAUSE_WORDS = frozenset(_WORDS.split())
_BEFORE_NAME = frozenset(("TABLE", "DATABASE", "VIEW", "COLUMN", "USER", "ROLE", "EXISTS", "IS", "OF"))
_MISTYPED_CLAUSE = re.compile(rf"\w+ (?:BY\b|WHERE\b|{_CONDITION})")


def first_word(code: str) -> str:
    """Return the first word, or else the first character."""
    match = _FIRST_WORD.match(code)
    return "" if match is None else match[0]


def resembles(word: str, keyword: str) -> bool:
    """Return whether a word is the keyword, or differs from it by one slip (two if it has five letters or more)."""
    slips = 2 if len(keyword) >= 5 else 1
    return len(set(keyword) - set(word)) <= slips and _is_within(word, keyword, slips)  # the first test is faster


def _is_within(word: str, keyword: str, slips: int) -> bool:
    """Return whether so many missing, extra, wrong or swapped letters turn the keyword into the word."""
    if word[:1] == keyword[:1]:
        return not word or _is_within(word[1:], keyword[1:], slips)
    rests = [(word[1:], keyword), (word, keyword[1:]), (word[1:], keyword[1:])]
    if word[:2] == keyword[1::-1]:
        rests.append((word[2:], keyword[2:]))
    return slips > 0 and any(_is_within(*rest, slips - 1) for rest in rests)


def begins_transaction(code: str) -> bool:
    """Return whether this is BEGIN or one of its equivalents in other databases, even if it is mistyped."""
    first, second, *_ = *code.split(" ", 2), ""
    if resembles(first, "BEGIN"):
        return first == "BEGIN" or second in ("", "WORK", "TRANSACTION", "TRAN", "READ", "ISOLATION")
    if resembles(first, "START"):
        return resembles(second, "TRANSACTION")
    return re.match(r"(?:BEGIN|START)_?(?:TRAN|WORK)|SET AUTOCOMMIT ?= ?(?:0|OFF|FALSE)", code) is not None


def begins_with_verb(code: str) -> bool:
    """Return whether a line begins with a word that usually begins a statement."""
    return _VERB.match(code) is not None or _OPENING.match(code) is not None


def has_opening(code: str) -> bool:
    """Return whether a line begins with words that begin a statement, whatever follows them."""
    if first_word(code) != "SELECT":
        return _OPENING.match(code) is not None
    keywords = (word for word in _words_outside_brackets(code.removeprefix("SELECT")) if word in _MAIN_WORDS)
    return next(keywords, None) == "FROM"


def _words_outside_brackets(code: str) -> Iterator[str]:
    depth = 0
    for token in _TOKEN.findall(code):
        depth += (token == "(") - (token == ")")
        if depth == 0:
            yield token


def begins_statement(code: str, following: str, is_after_empty_line: bool) -> bool:
    """Return whether a line begins a statement. `following` has the next few words, unless a `;` comes first."""
    upcoming = f"{code} {following}"
    if has_opening(upcoming):
        return True
    if _CLAUSE.match(upcoming.removeprefix(first_word(code)).lstrip()):
        return False  # a word before a condition is a mistyped WHERE, AND or OR, or an alias
    if _SHORT_STATEMENT.fullmatch(code) or begins_transaction(code):
        return _CLAUSE.match(following) is None
    return _VERB.match(upcoming) is not None or (is_after_empty_line and _QUERY_OR_CLAUSE.match(upcoming) is not None)


def is_incomplete(code: str) -> bool:
    """Return whether a statement certainly needs another line."""
    return _INCOMPLETE.fullmatch(code) is not None or _awaits_statement(code)


def _awaits_statement(code: str) -> bool:
    """Return whether this is the head of an EXPLAIN or PREPARE, whose statement must not run by itself."""
    first, *others = code.split(" ", 4)
    if resembles(first, "EXPLAIN"):
        return all(resembles(word, "ANALYZE") or resembles(word, "VERBOSE") for word in others)
    return resembles(first, "PREPARE") and len(others) < 4


def is_continued_by(code: str, line: str) -> bool:
    """Return whether a statement lacks a part that the line supplies, although that line could be a statement."""
    word = first_word(line)
    if word in ("SELECT", "FROM") and _last_query_clauses(code) == ["FROM" if word == "SELECT" else "SELECT"]:
        return True
    return word in _CONTINUED_BY and _CONTINUED_BY[word].fullmatch(code) is not None


def _last_query_clauses(code: str) -> list[str]:
    """Return the main keywords of the query with which a statement ends."""
    if first_word(code) not in ("FROM", "WITH", "EXPLAIN", "INSERT", "CREATE", "SELECT", "PREPARE"):
        return []
    clauses: list[str] = []
    for word in _words_outside_brackets(code):
        if word in ("UNION", "INTERSECT", "EXCEPT"):
            clauses.clear()
        elif word in ("SELECT", "FROM", "WHERE", "ORDER", "LIMIT", "LINK", "MQTT"):
            clauses.append(word)
    return clauses


def is_finished(code: str) -> bool:
    """Return whether this is a whole statement that can have no further clause, such as INSERT with its VALUES."""
    return _FINISHED.fullmatch(code) is not None


def is_safe_to_cut(code: str, line: str) -> bool:
    """Return whether a statement may end before a line that is neither a known statement nor one of its clauses.

    That holds if it destroys nothing, whatever else it should have had. A mistyped line then fails by itself.
    """
    if first_word(line) in _CLAUSE_WORDS or line[:1].isdigit() or code.rpartition(" ")[2] in _BEFORE_NAME:
        return False
    if _QUERY.match(code):
        return _VERB.match(line) is not None or _MISTYPED_CLAUSE.match(line) is None
    return is_finished(code) or _HARMLESS.fullmatch(code) is not None


def is_delete_or_update(code: str) -> bool:
    return first_word(code.removeprefix("DEBUG ")) in ("DELETE", "UPDATE")
