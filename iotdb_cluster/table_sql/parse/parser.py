"""The sqlglot grammar of queries. It parses a statement's shape, in which numbers replace all literals.

All function calls are parsed as `exp.Anonymous`, so only `functions` decides which exist. Trees are cached and shared
between threads: never modify one.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, ClassVar

from sqlglot import exp
from sqlglot.dialects.dialect import Dialect
from sqlglot.errors import SqlglotError
from sqlglot.generator import Generator
from sqlglot.parser import Parser
from sqlglot.tokenizer_core import Token, TokenType
from sqlglot.tokens import Tokenizer

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import STATEMENT_CACHE_CHARS_MAX, STATEMENT_TOKENS_MAX
from iotdb_cluster.common.password_masking import masked_excerpt
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.errors import SHOWN_CHARS_MAX, row_pattern_error, too_complex, unsupported
from iotdb_cluster.table_sql.expressions.casts import type_named
from iotdb_cluster.table_sql.expressions.temporal.units import UNITS
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.tables.errors import semantic_error, syntax_error

PARSE_CACHE_CHARS = 200_000  # total length of the cached shapes; a tree takes about 100 bytes per character
NODES_MAX = 3 * STATEMENT_TOKENS_MAX  # created while parsing, which also bounds backtracking

# sqlglot's other keywords, such as LOCK, LOAD or type names, are ordinary names here.
_KEYWORDS = re.split(
    ", ?",
    "||,>=,<=,<>,!=,ALL,AND,ANY,AS,ASC,ASOF,BETWEEN,CASE,CROSS,CUBE,DESC,DISTINCT,ELSE,END,ESCAPE,EXCEPT,EXISTS,FALSE,"
    "FETCH,FILTER,FIRST,FOR,FROM,FULL,GROUP BY,GROUPING SETS,HAVING,ILIKE,IN,INNER,INTERSECT,INTO,IS,JOIN,LATERAL,LEFT,"
    "LIKE,LIMIT,NATURAL,NEXT,NOT,NULL,OFFSET,ON,OR,ORDER BY,OUTER,OVER,PARTITION BY,QUALIFY,RANGE,RECURSIVE,RIGHT,"
    "ROLLUP,ROW,ROWS,SELECT,SOME,TABLE,TABLESAMPLE,THEN,TRUE,UNION,USING,VALUES,WHEN,WHERE,WINDOW,WITH",
)
_FILL = TokenType.PREWHERE  # token types cannot be added, so FILL METHOD borrows an unused one
OPERATOR_TOKEN = TokenType.IRLIKE  # likewise for the operators that become an `Operator`
_MATCH_OPERATORS = ("~*", "!~", "!~*")
_QUANTIFIERS = {TokenType.ANY: exp.Any, TokenType.SOME: exp.Any, TokenType.ALL: exp.All}
_CLAUSES = (
    TokenType.WHERE,
    TokenType.GROUP_BY,
    TokenType.HAVING,
    TokenType.WINDOW,
    TokenType.QUALIFY,
    _FILL,
    TokenType.ORDER_BY,
)
_LIMITS = (TokenType.LIMIT, TokenType.OFFSET, TokenType.FETCH)
_NOT_BEFORE_COMMA = {TokenType.COMMA, TokenType.L_PAREN, TokenType.SELECT, TokenType.GROUP_BY, TokenType.ORDER_BY}
_NOT_AFTER_COMMA = {TokenType.R_PAREN, TokenType.FROM, *_CLAUSES} - {TokenType.WINDOW}
WINDOW_TABLES = ("TUMBLE", "HOP", "CUMULATE", "SESSION", "VARIATION", "CAPACITY", "HOLD")
INTERVAL_FIELDS = ("YEAR", "MONTH", "DAY", "HOUR", "MINUTE", "SECOND")
# Syntax of other systems that this dialect cannot parse. It gets a better message than "syntax error".
_FOREIGN_SYNTAX = {
    r"\bTABLE\s*\(": "this table function",
    r"\b(?:UN)?PIVOT\s*\(": "PIVOT",
    r"\bSIMILAR\s+TO\b": "SIMILAR TO",
    r"\bOVERLAY\s*\(": "overlay",
    r"\)\s*OVERLAPS\b": "OVERLAPS",
    r"\bARRAY\s*\[\s*\[": "an array with several dimensions",
    r"\bCOLLATE\b": "COLLATE",
    r"\bFOR\s+(?:UPDATE|SHARE)\b": "row locking",
    r"[\w\")]\s+TOLERANCE\s+(?:[0-9]|INTERVAL\b)": "TOLERANCE after the condition",
}


class Fill(exp.Expression):
    """The FILL clause; `this` is the method."""

    arg_types: ClassVar = {"this": True, "constant": False, "bound": False, "time": False, "groups": False}


class Conversion(exp.Expression):
    """CAST or TRY_CAST; `to` is the name of the type."""

    arg_types: ClassVar = {"this": True, "to": True, "safe": False, "modifiers": False}


class UnaryPlus(exp.Expression):
    """The prefix operator +, which sqlglot would drop."""


class Operator(exp.Expression):
    """A binary operator that is looked up in `SqlDialect.operators` by its `symbol`."""

    arg_types: ClassVar = {"this": True, "expression": True, "symbol": True}


class WindowTable(exp.Expression):
    """A call of a window table function such as TUMBLE; `this` is its name."""

    arg_types: ClassVar = {"this": True, "expressions": True}


class TableArgument(exp.Expression):
    """The input of a `WindowTable`; `expressions` are its sort keys."""

    arg_types: ClassVar = {"this": True, "partition_by": False, "expressions": False}


class QueryTokenizer(Tokenizer):
    KEYWORDS: ClassVar = {
        **{word: Tokenizer.KEYWORDS[word] for word in _KEYWORDS},
        **dict.fromkeys(_MATCH_OPERATORS, OPERATOR_TOKEN),
        "::": TokenType.DCOLON,
        "=>": TokenType.FARROW,
        "FILL METHOD": _FILL,
    }
    COMMANDS = set()  # noqa: RUF012


def _ordered_clause_parser(clause: TokenType) -> Callable[[QueryParser], Any]:
    """Return the parser of a clause. sqlglot accepts clauses in any order; this one does not."""
    earlier = _CLAUSES[: _CLAUSES.index(clause)] if clause in _CLAUSES else _CLAUSES

    def parse(parser: QueryParser) -> Any:
        standard: Callable[[Parser], Any] = Parser.QUERY_MODIFIER_PARSERS[clause]
        parsed = ("fill", parser.fill()) if clause is _FILL else standard(parser)
        if parser._curr.token_type in earlier:
            parser.raise_error("This clause must come earlier")
        return parsed

    return parse


class QueryParser(Parser):
    """Parses the queries of table sessions. Other dialects extend it."""

    OPERATORS: ClassVar = frozenset(("~", *_MATCH_OPERATORS))
    INTERVAL_UNITS: ClassVar = frozenset(unit.upper() for unit in UNITS if len(unit) > 1)  # a letter is an alias
    COLUMN_OPERATORS: ClassVar = {TokenType.DOT: None}
    BRACKETS: ClassVar = frozenset()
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
    QUERY_MODIFIER_PARSERS: ClassVar = {clause: _ordered_clause_parser(clause) for clause in (*_CLAUSES, *_LIMITS)}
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
        if not self._match_texts(("PREVIOUS", "NEXT", "LINEAR", "CONSTANT")):
            self.raise_error("Expected PREVIOUS, NEXT, LINEAR or CONSTANT")
        fill = Fill(this=self._prev.text.upper())
        if fill.this == "CONSTANT":
            fill.set("constant", self._required(self._parse_unary()))
        if fill.this in ("PREVIOUS", "NEXT") and self._match_text_seq("TIME_BOUND"):
            fill.set("bound", self._duration())
        if self._match_text_seq("TIME_COLUMN"):
            fill.set("time", self._number())
        if self._match_text_seq("FILL_GROUP"):
            fill.set("groups", self._parse_csv(self._number))
        return fill

    def conversion(self, *, safe: bool) -> Conversion:
        value = self._required(self._parse_disjunction())
        if not self._match(TokenType.ALIAS):
            self.raise_error("Expected AS and a type")
        conversion = self.converted(value)
        conversion.set("safe", safe)
        return conversion

    def converted(self, value: exp.Expr) -> Conversion:
        """Parse the name of a type, and return the conversion of a value to it."""
        if not self._match(TokenType.VAR):
            self.raise_error("Expected a type")
        name = self._prev.text.upper()
        if name == "DOUBLE":
            self._match_text_seq("PRECISION")
        if self._match(TokenType.L_PAREN):
            type_named(name)  # the error for an unknown type names its replacement
            raise unsupported(f"the type {name} with a length or precision")
        return Conversion(this=value, to=name, safe=False)

    def operand(self, *args: Any, **options: Any) -> exp.Expr | None:
        """Parse a literal, column, call or parenthesized expression."""
        token, following = self._curr, self._next.token_type
        if token.token_type in _QUANTIFIERS and following is TokenType.L_PAREN:
            self._advance()
            inner = self._required(self._parse_paren())
            return _QUANTIFIERS[token.token_type](this=inner.this if isinstance(inner, exp.Paren) else inner)
        is_array = token.token_type is TokenType.VAR and token.text.lower() == "array"
        if is_array and following in (TokenType.L_PAREN, TokenType.L_BRACKET):
            return self._array()
        if self._next.token_type in (TokenType.STRING, TokenType.NUMBER) and self._is_word("INTERVAL"):
            self._advance(2)
            interval = exp.Interval(this=exp.Literal(this=self._prev.text, is_string=True))
            if self._is_word(*self.INTERVAL_UNITS):
                self._advance()
                interval.set("unit", exp.Var(this=self._prev.text))
            if self._is_word("TO"):
                raise unsupported("an interval with a range of fields")
            return interval
        return super()._parse_type(*args, **options)

    def _is_word(self, *words: str) -> bool:
        return self._curr.token_type is TokenType.VAR and self._curr.text.upper() in words

    def _parse_table_part(self, schema: bool = False) -> exp.Expr | None:
        is_wrapped = self._match_pair(TokenType.TABLE, TokenType.L_PAREN)
        if not self._is_word(*WINDOW_TABLES) or self._next.token_type is not TokenType.L_PAREN:
            return self._required(None) if is_wrapped else super()._parse_table_part(schema)
        name = self._curr.text
        self._advance()
        call = WindowTable(this=name, expressions=self._parse_wrapped_csv(self._window_table_argument))
        if is_wrapped:
            self._match_r_paren()
        return call

    def _window_table_argument(self) -> exp.Expr:
        is_named, name = self._next.token_type is TokenType.FARROW, self._curr.text
        is_table = name.upper() == "DATA" if is_named else self._prev.token_type is TokenType.L_PAREN
        self._advance(2 * is_named)
        if is_table:
            self._match(TokenType.TABLE)
            value: exp.Expr = TableArgument(
                this=self._required(self._parse_table()),
                partition_by=self._keys_after(TokenType.PARTITION_BY, self._parse_bitwise),
                expressions=self._keys_after(TokenType.ORDER_BY, self._parse_ordered),
            )
        else:
            value = self._required(self._parse_disjunction())
        return exp.Kwarg(this=exp.Var(this=name), expression=value) if is_named else value

    def _keys_after(self, keyword: TokenType, parse_key: Callable[[], exp.Expr | None]) -> list[exp.Expr]:
        """Parse one key, or several in parentheses, if the keyword comes next."""
        if not self._match(keyword):
            return []
        if self._curr.token_type is TokenType.L_PAREN:
            return self._parse_wrapped_csv(parse_key)
        return [self._required(parse_key())]

    def postfix(self, value: exp.Expr) -> exp.Expr | None:
        """Parse one operator that follows an operand, if there is one."""
        if self._match(TokenType.L_BRACKET):
            index = None if self._curr.token_type is TokenType.COLON else self._parse_disjunction()
            if self._match(TokenType.COLON):
                index = exp.Slice(this=index, expression=self._parse_disjunction())
            self._close_bracket()
            return self.expression(exp.Bracket(this=value, expressions=[self._required(index)]))
        return self.converted(value) if self._match(TokenType.DCOLON) else None

    def infix(self, left: exp.Expr) -> exp.Expr | None:
        """Parse an operator with the precedence of || and its right operand, if there is one."""
        token = self._curr
        if self._match(TokenType.DPIPE):
            return self.expression(exp.DPipe(this=left, expression=self._parse_term()))
        if token.text in self.OPERATORS and token.token_type is not TokenType.IDENTIFIER:
            self._advance()
            return self.expression(Operator(this=left, expression=self._parse_term(), symbol=token.text))
        if self._match_set(self.BITWISE):
            return self.expression(self.BITWISE[token.token_type](this=left, expression=self._parse_term()))
        return None

    def _parse_type(self, *args: Any, **options: Any) -> exp.Expr | None:
        value = self.operand(*args, **options)
        while value is not None and (applied := self.postfix(value)) is not None:
            value = applied
        return value

    def _parse_bitwise(self) -> exp.Expr | None:
        value = self._parse_term()
        while value is not None and (applied := self.infix(value)) is not None:
            value = applied
        return value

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

    def _array(self) -> exp.Array:
        """Parse ARRAY with its elements, or with a subquery as `this`."""
        self._advance(2)
        if self._prev.token_type is TokenType.L_BRACKET:
            array = exp.Array(expressions=self._parse_csv(self._parse_disjunction))
            self._close_bracket()
        else:
            array = exp.Array(this=self._required(self._parse_select()))
            self._match_r_paren()
        return array

    def _close_bracket(self) -> None:
        if not self._match(TokenType.R_BRACKET):
            self.raise_error("Expected ]")

    def _parse_cube_or_rollup(self, with_prefix: bool = False) -> exp.Cube | exp.Rollup | None:
        """Parse ROLLUP or CUBE. Unlike sqlglot, accept conditions such as `kw > 5` as keys."""
        if with_prefix or not self._match_set((TokenType.CUBE, TokenType.ROLLUP)):
            return super()._parse_cube_or_rollup(with_prefix)
        kind = exp.Cube if self._prev.token_type is TokenType.CUBE else exp.Rollup
        return self.expression(kind(expressions=self._parse_wrapped_csv(self._parse_disjunction)))

    def _parse_grouping_set(self) -> exp.Expr | None:
        return self._parse_grouping_sets() or self._parse_cube_or_rollup() or self._parse_disjunction()

    def _parse_bracket(self, this: exp.Expr | None = None) -> exp.Expr | None:
        """Leave subscripts to `postfix`: sqlglot would adjust their literals, which are placeholders here."""
        return this

    def _parse_table(self, *args: Any, **options: Any) -> exp.Expr | None:
        is_lateral = self._match(TokenType.LATERAL)
        table = super()._parse_table(*args, **options)
        if table is not None and self._match_text_seq("WITH", "ORDINALITY"):
            table.set("ordinality", True)
            table.set("alias", self._parse_table_alias())
        return exp.Lateral(this=self._required(table)) if is_lateral else table

    def _parse_from(self, *args: Any, **options: Any) -> exp.From | None:
        """Parse FROM. sqlglot would ignore a leading one before any other query than a SELECT."""
        clause = super()._parse_from(*args, **options)
        if clause is not None and self._curr.token_type in (TokenType.VALUES, TokenType.TABLE, TokenType.L_PAREN):
            self.raise_error("Expected SELECT")
        return clause

    def _parse_join(self, *args: Any, **options: Any) -> exp.Join | None:
        first, tolerance = self._curr.token_type, None
        if self._match_text_seq("ASOF", "(", "TOLERANCE"):
            tolerance = self._duration()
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

    def _duration(self) -> exp.Expr:
        return self._required(self.operand()) if self._is_word("INTERVAL") else self._number()

    def _number(self) -> exp.Expr:
        return self._required(self._parse_number())

    def _required(self, node: exp.Expr | None) -> exp.Expr:
        if node is None:
            self.raise_error("Expected a value")
        return node or exp.Null()


class _Generator(Generator):
    TRANSFORMS: ClassVar = {
        **Generator.TRANSFORMS,
        exp.Array: lambda self, node: f"ARRAY[{self.expressions(node, flat=True)}]",
        Conversion: lambda self, node: f"CAST({self.sql(node, 'this')} AS {node.args['to']})",
        UnaryPlus: lambda self, node: f"+{self.sql(node, 'this')}",
        Operator: lambda self, node: f"{self.sql(node, 'this')} {node.args['symbol']} {self.sql(node, 'expression')}",
    }


class TableGrammar(Dialect):
    """The sqlglot dialect of table sessions."""

    NULL_ORDERING = "nulls_are_last"
    SUPPORTS_LIMIT_ALL = True
    SUPPORTS_USER_DEFINED_TYPES = False
    Tokenizer = QueryTokenizer
    Parser = QueryParser
    Generator = _Generator


_STATEMENT = "statement"
_TABLE_GRAMMAR = TableGrammar()
_trees: Cache[tuple[type, str], exp.Expr] = Cache("table_query_trees", bytes_max=PARSE_CACHE_CHARS)


def parse(statement: QueryText) -> exp.Expr:
    """Parse a statement, or return its cached syntax tree. Raises CallerError."""
    shape = statement.shape
    key = type(statement.grammar), shape
    tree = _trees.get(key)
    if tree is None:
        tree = _parse(statement)
        if len(shape) <= STATEMENT_CACHE_CHARS_MAX:
            _trees.put(key, tree, len(shape))
    return tree


def parse_as_subquery(statement: QueryText) -> exp.Expr:
    """Parse the query of a view, which is bound like a subquery. Its nodes remember the statement."""
    subquery = exp.Subquery(this=parse(statement).copy())
    subquery.meta[_STATEMENT] = statement
    return subquery


def statement_of(node: exp.Expr, outermost: QueryText) -> QueryText:
    """Return the query that has the literals of a node: that of a view, or else the `outermost` one."""
    statement: QueryText = node.root().meta_get(_STATEMENT) or outermost
    return statement


def _parse(statement: QueryText) -> exp.Expr:
    shape, grammar = statement.shape, statement.grammar or _TABLE_GRAMMAR
    tokens: list[Token] = []
    try:
        tokens = grammar.tokenize(shape)
        _check_tokens(statement, tokens)
        trees = grammar.parser(max_nodes=NODES_MAX).parse(tokens, shape)
    except SqlglotError as error:
        details = (getattr(error, "errors", None) or [{}])[0]
        if isinstance(error.__context__, RecursionError) or "Maximum number" in str(details.get("description")):
            raise too_complex() from None
        place = details.get("line"), details.get("col")
        offset = next((token.start for token in tokens if (token.line, token.col) == place), len(shape))
        raise _invalid(statement, offset) from None
    if len(trees) != 1 or trees[0] is None:
        raise syntax_error("expected exactly one query")
    return trees[0]


def _check_tokens(statement: QueryText, tokens: list[Token]) -> None:
    """Refuse stray commas and dots, which sqlglot ignores."""
    kinds = [TokenType.COMMA, *(token.token_type for token in tokens), TokenType.R_PAREN]
    kinds[1:] = [TokenType.VAR if pair == (TokenType.ALIAS, TokenType.SELECT) else pair[1] for pair in pairwise(kinds)]
    for before, token, after in zip(kinds, tokens, kinds[2:], strict=False):
        kind = token.token_type
        if (kind is TokenType.COMMA and (before in _NOT_BEFORE_COMMA or after in _NOT_AFTER_COMMA)) or (
            kind is TokenType.DOT and after in (TokenType.DOT, TokenType.NUMBER)
        ):
            raise _invalid(statement, token.start)
        if kind is TokenType.ALIAS and after in (TokenType.FROM, TokenType.COMMA, TokenType.R_PAREN):
            raise _invalid(statement, token.start)


def _invalid(statement: QueryText, offset: int) -> CallerError:
    if (error := row_pattern_error(statement.shape)) is not None:
        return error
    for pattern, construct in _FOREIGN_SYNTAX.items():
        if re.search(pattern, statement.shape, re.IGNORECASE):
            return unsupported(construct)
    excerpt = statement.restore(masked_excerpt(statement.shape, offset, offset + SHOWN_CHARS_MAX))
    rest = " ".join(excerpt.split())
    return syntax_error(f"syntax error at or near: {rest or 'the end'}").at(statement.source_offset(offset))


_CONSTRUCTS = {
    "into": "SELECT INTO",
    "sample": "TABLESAMPLE",
    "laterals": "LATERAL",
    "on": "DISTINCT ON in a call",
    "kwarg": "a named argument of this function",
    "except_": "* EXCEPT",
    "with_ties": "WITH TIES",
    "groupingsets": "GROUPING SETS",
    "placeholder": "a parameter marker",
    "tuple": "a row value",
    "order": "ORDER BY in a function call",
    "concat": "a sequence of string literals",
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


def named_arguments(call: exp.Expr, parameters: Sequence[str]) -> dict[str, exp.Expr]:
    """Return a call's arguments by parameter. Those given as `name => value` must follow the others."""
    arguments, unnamed = dict[str, exp.Expr](), iter(parameters)
    for argument in call.expressions:
        if is_named := isinstance(argument, exp.Kwarg):
            unnamed = iter(())
        name = argument.this.name.lower() if is_named else next(unnamed, "")
        if name not in parameters or name in arguments:
            raise semantic_error(f"{call.name} takes these arguments, once each: {', '.join(parameters)}", "42883")
        arguments[name] = argument.expression if is_named else argument
    return arguments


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
    return node.sql(dialect=_TABLE_GRAMMAR, normalize_functions=False)
