"""The sqlglot dialect of table queries. It parses a statement's shape, in which numbers replace all literals.

All function calls are parsed as `exp.Anonymous`, so only `functions` decides which exist. Trees are cached and shared
between threads: never modify one.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, ClassVar

from sqlglot import exp
from sqlglot.dialects.dialect import Dialect
from sqlglot.errors import SqlglotError
from sqlglot.parser import Parser
from sqlglot.tokenizer_core import Token, TokenType
from sqlglot.tokens import Tokenizer

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import STATEMENT_CACHE_CHARS_MAX, STATEMENT_TOKENS_MAX
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.tables.errors import syntax_error
from iotdb_cluster.tables.select.errors import too_complex, unsupported
from iotdb_cluster.tables.select.literals import QueryText

PARSE_CACHE_CHARS = 200_000  # total length of the cached shapes; a tree takes about 100 bytes per character
NODES_MAX = 3 * STATEMENT_TOKENS_MAX  # created while parsing, which also bounds backtracking

# sqlglot's other keywords, such as LOCK, LOAD or type names, are ordinary names here.
_KEYWORDS = re.split(
    ", ?",
    "||,>=,<=,<>,!=,ALL,AND,ANY,AS,ASC,ASOF,BETWEEN,CASE,CROSS,CUBE,DESC,DISTINCT,ELSE,END,ESCAPE,EXCEPT,EXISTS,FALSE,"
    "FETCH,FILTER,FIRST,FOR,FROM,FULL,GROUP BY,GROUPING SETS,HAVING,ILIKE,IN,INNER,INTERSECT,INTO,IS,JOIN,LATERAL,LEFT,"
    "LIKE,LIMIT,NATURAL,NEXT,NOT,NULL,OFFSET,ON,OR,ORDER BY,OUTER,OVER,PARTITION BY,QUALIFY,RANGE,RECURSIVE,RIGHT,"
    "ROLLUP,ROW,ROWS,SELECT,SOME,TABLE,TABLESAMPLE,THEN,TRUE,UNION,UNNEST,USING,VALUES,WHEN,WHERE,WINDOW,WITH",
)
_FILL = TokenType.PREWHERE  # token types cannot be added, so FILL METHOD borrows an unused one
_CLAUSES = (TokenType.WHERE, TokenType.GROUP_BY, TokenType.HAVING, TokenType.WINDOW, _FILL, TokenType.ORDER_BY)
_LIMITS = (TokenType.LIMIT, TokenType.OFFSET, TokenType.FETCH)
_NOT_BEFORE_COMMA = {TokenType.COMMA, TokenType.L_PAREN, TokenType.SELECT, TokenType.GROUP_BY, TokenType.ORDER_BY}
_NOT_AFTER_COMMA = {TokenType.R_PAREN, TokenType.FROM, *_CLAUSES} - {TokenType.WINDOW}
# Syntax of other systems that this dialect cannot parse. It gets a better message than "syntax error".
_FOREIGN_SYNTAX = {
    r"\bMATCH_RECOGNIZE\b": "MATCH_RECOGNIZE",
    r"=>|\bTABLE\s*\(": "a table function",
    r"\bINTERVAL\s+'?\d": "INTERVAL (write a duration such as 90m)",
    r"\b(?:UN)?PIVOT\s*\(": "PIVOT",
    r"\bAT\s+TIME\s+ZONE\b": "AT TIME ZONE",
    r"\bSIMILAR\s+TO\b": "SIMILAR TO",
    r"\bCOLLATE\b": "COLLATE",
    r"::": "the operator :: (use CAST)",
    r"\bFOR\s+(?:UPDATE|SHARE)\b": "row locking",
}


class Fill(exp.Expression):
    """The FILL clause; `this` is the method."""

    arg_types: ClassVar = {"this": True, "constant": False, "bound": False, "time": False, "groups": False}


class Conversion(exp.Expression):
    """CAST or TRY_CAST; `to` is the name of the type."""

    arg_types: ClassVar = {"this": True, "to": True, "safe": False}


class _Tokenizer(Tokenizer):
    KEYWORDS: ClassVar = {**{word: Tokenizer.KEYWORDS[word] for word in _KEYWORDS}, "FILL METHOD": _FILL}
    COMMANDS = set()  # noqa: RUF012


def _ordered_clause_parser(clause: TokenType) -> Callable[[_Parser], Any]:
    """Return the parser of a clause. sqlglot accepts clauses in any order; this one does not."""
    earlier = _CLAUSES[: _CLAUSES.index(clause)] if clause in _CLAUSES else _CLAUSES

    def parse(parser: _Parser) -> Any:
        standard: Callable[[Parser], Any] = Parser.QUERY_MODIFIER_PARSERS[clause]
        parsed = ("fill", parser.fill()) if clause is _FILL else standard(parser)
        if parser._curr.token_type in earlier:
            parser.raise_error("This clause must come earlier")
        return parsed

    return parse


class _Parser(Parser):
    FUNCTIONS: ClassVar = {}
    NO_PAREN_FUNCTION_PARSERS: ClassVar = {"CASE": Parser.NO_PAREN_FUNCTION_PARSERS["CASE"]}
    FUNCTION_PARSERS: ClassVar = {
        "CAST": lambda self: self.closed(self.conversion(safe=False)),
        "TRY_CAST": lambda self: self.closed(self.conversion(safe=True)),
        "TRIM": lambda self: self.closed(self.trim()),
        "SUBSTRING": lambda self: self.closed(self.substring()),
        "EXTRACT": lambda self: self.closed(self._parse_extract()),
        "POSITION": lambda self: self.closed(self._parse_position()),
    }
    QUERY_MODIFIER_PARSERS: ClassVar = {
        **{clause: _ordered_clause_parser(clause) for clause in (*_CLAUSES, *_LIMITS)},
        TokenType.QUALIFY: Parser.QUERY_MODIFIER_PARSERS[TokenType.QUALIFY],
    }
    QUERY_MODIFIER_TOKENS: ClassVar = set(QUERY_MODIFIER_PARSERS)
    SET_OP_MODIFIERS: ClassVar = {"fill", "order", "limit", "offset"}

    def validate_expression(self, expression: Any, args: Any = None) -> Any:
        interruption_point()
        return super().validate_expression(expression, args)

    def closed(self, call: exp.Expr) -> exp.Expr:
        """Require the closing parenthesis, which sqlglot treats as optional after these functions."""
        if self._curr.token_type is not TokenType.R_PAREN:
            self.raise_error("Expected )")
        return call

    def fill(self) -> Fill:
        self._advance()
        if not self._match_texts(("PREVIOUS", "LINEAR", "CONSTANT")):
            self.raise_error("Expected PREVIOUS, LINEAR or CONSTANT")
        fill = Fill(this=self._prev.text.upper())
        if fill.this == "CONSTANT":
            fill.set("constant", self._required(self._parse_unary()))
        if fill.this == "PREVIOUS" and self._match_text_seq("TIME_BOUND"):
            fill.set("bound", self._number())
        if self._match_text_seq("TIME_COLUMN"):
            fill.set("time", self._number())
        if self._match_text_seq("FILL_GROUP"):
            fill.set("groups", self._parse_csv(self._number))
        return fill

    def conversion(self, *, safe: bool) -> Conversion:
        value = self._required(self._parse_disjunction())
        if not self._match(TokenType.ALIAS) or not self._match(TokenType.VAR):
            self.raise_error("Expected AS and a type")
        name = self._prev.text.upper()
        if name == "DOUBLE":
            self._match_text_seq("PRECISION")
        if self._match(TokenType.L_PAREN):
            raise unsupported(f"the type {name} with a length or precision")
        return Conversion(this=value, to=name, safe=safe)

    def trim(self) -> exp.Anonymous:
        side = self._prev.text.upper() if self._match_texts(("BOTH", "LEADING", "TRAILING")) else "BOTH"
        arguments = self._parse_csv(self._parse_bitwise)
        if self._match(TokenType.FROM):
            arguments.insert(0, self._required(self._parse_bitwise()))
        return exp.Anonymous(this={"LEADING": "ltrim", "TRAILING": "rtrim"}.get(side, "trim"), expressions=arguments)

    def substring(self) -> exp.Anonymous:
        """Parse the arguments of SUBSTRING.

        sqlglot's own rule invents a literal for a missing start, which would be mistaken for a placeholder.
        """
        arguments = self._parse_csv(self._parse_bitwise)
        if self._match(TokenType.FROM):
            arguments.append(self._required(self._parse_bitwise()))
            if self._match(TokenType.FOR):
                arguments.append(self._required(self._parse_bitwise()))
        return exp.Anonymous(this="substring", expressions=arguments)

    def _parse_join(self, *args: Any, **options: Any) -> exp.Join | None:
        first, tolerance = self._curr.token_type, None
        if self._match_text_seq("ASOF", "(", "TOLERANCE"):
            tolerance = self._number()
            self._match_r_paren()
        join = super()._parse_join(*args, **options)
        if tolerance is not None:
            self._required(join).set("method", "ASOF")
            self._required(join).set("tolerance", tolerance)
        needs_condition = first not in (TokenType.COMMA, TokenType.CROSS, TokenType.NATURAL)
        if join is not None and needs_condition and not (join.args.get("on") or join.args.get("using")):
            self.raise_error("Expected ON or USING")
        return join

    def _parse_string_as_identifier(self) -> None:
        """Disable sqlglot's use of string literals as identifiers."""

    def _number(self) -> exp.Expr:
        return self._required(self._parse_number())

    def _required(self, node: exp.Expr | None) -> exp.Expr:
        if node is None:
            self.raise_error("Expected a value")
        return node or exp.Null()


class _TableDialect(Dialect):
    NULL_ORDERING = "nulls_are_last"
    SUPPORTS_LIMIT_ALL = True
    SUPPORTS_USER_DEFINED_TYPES = False
    Tokenizer = _Tokenizer
    Parser = _Parser


_DIALECT = _TableDialect()
_trees: Cache[str, exp.Expr] = Cache("table_query_trees", bytes_max=PARSE_CACHE_CHARS)


def parse(statement: QueryText) -> exp.Expr:
    """Parse a statement, or return its cached syntax tree. Raises CallerError."""
    shape = statement.shape
    tree = _trees.get(shape)
    if tree is None:
        tree = _parse(statement)
        if len(shape) <= STATEMENT_CACHE_CHARS_MAX:
            _trees.put(shape, tree, len(shape))
    return tree


def _parse(statement: QueryText) -> exp.Expr:
    shape = statement.shape
    try:
        tokens = _DIALECT.tokenize(shape)
        _check_tokens(statement, tokens)
        trees = _DIALECT.parser(max_nodes=NODES_MAX).parse(tokens, shape)
    except SqlglotError as error:
        details = (getattr(error, "errors", None) or [{}])[0]
        if isinstance(error.__context__, RecursionError) or "Maximum number" in str(details.get("description")):
            raise too_complex() from None
        raise _invalid(statement, (details.get("highlight") or "") + (details.get("end_context") or "")) from None
    if len(trees) != 1 or trees[0] is None:
        raise syntax_error("expected exactly one query")
    return trees[0]


def _check_tokens(statement: QueryText, tokens: list[Token]) -> None:
    """Refuse stray commas and dots, which sqlglot ignores."""
    kinds = [TokenType.COMMA, *(token.token_type for token in tokens), TokenType.R_PAREN]
    for before, token, after in zip(kinds, tokens, kinds[2:], strict=False):
        kind = token.token_type
        if (kind is TokenType.COMMA and (before in _NOT_BEFORE_COMMA or after in _NOT_AFTER_COMMA)) or (
            kind is TokenType.DOT and after in (TokenType.DOT, TokenType.NUMBER)
        ):
            raise _invalid(statement, statement.shape[token.start :])
        if kind is TokenType.ALIAS and after in (TokenType.FROM, TokenType.COMMA, TokenType.R_PAREN):
            raise _invalid(statement, statement.shape[token.start :])


def _invalid(statement: QueryText, rest: str) -> CallerError:
    for pattern, construct in _FOREIGN_SYNTAX.items():
        if re.search(pattern, statement.shape, re.IGNORECASE):
            return unsupported(construct)
    return syntax_error(f"syntax error at or near: {' '.join(statement.restore(rest).split()) or 'the end'}")


_CONSTRUCTS = {
    "into": "SELECT INTO",
    "sample": "TABLESAMPLE",
    "laterals": "LATERAL",
    "recursive": "WITH RECURSIVE",
    "on": "DISTINCT ON",
    "all": "GROUP BY ALL",
    "except_": "* EXCEPT",
    "with_ties": "WITH TIES",
    "groupingsets": "GROUPING SETS",
    "bracket": "an array",
    "placeholder": "a parameter marker",
    "tuple": "a row value",
    "order": "ORDER BY in a function call",
    "concat": "a sequence of string literals",
    "ilike": "ILIKE",
}


def unsupported_node(node: exp.Expr) -> CallerError:
    """Return the error for a node that is not on the allow-list."""
    name = _CONSTRUCTS.get(node.key) or re.sub(r"(?<=[a-z])(?=[A-Z])", " ", type(node).__name__).upper()
    return unsupported(name)


def allow_only(node: exp.Expr, *parts: str) -> None:
    """Raise an error if a syntax node has any argument besides `parts`, so that no clause is silently ignored."""
    for part, value in node.args.items():
        if value and part not in parts:
            raise unsupported(_CONSTRUCTS.get(part) or f"{part.strip('_').upper()} in {node.key.upper()}")


def operands(node: exp.Expr, operator: type[exp.Expr]) -> list[exp.Expr]:
    """Return the operands of a chain of one associative operator, without recursion."""
    pending, leaves = [node], []
    while pending:
        current = pending.pop()
        if isinstance(current, exp.Paren):
            pending.append(current.this)
        elif isinstance(current, operator):
            pending += (current.expression, current.this)
        else:
            leaves.append(current)
    return leaves


def to_sql(node: exp.Expr) -> str:
    """Return an expression as SQL, for EXPLAIN."""
    return node.sql(dialect=_DIALECT, normalize_functions=False)
