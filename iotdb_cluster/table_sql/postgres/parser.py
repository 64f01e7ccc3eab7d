"""The syntax that only the PostgreSQL dialect has. The lexer has folded unquoted words to lower case."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any, ClassVar

from sqlglot import exp
from sqlglot.parser import IsPredicatePrecedence
from sqlglot.tokenizer_core import TokenType

from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.parse.parser import (
    INTERVAL_FIELDS,
    OPERATOR_TOKEN,
    Conversion,
    Operator,
    QueryParser,
    QueryTokenizer,
    TableGrammar,
    UnaryPlus,
)
from iotdb_cluster.tables.errors import semantic_error

_JSON_OPERATORS = ("->", "->>", "#>", "#>>", "?")
POSTGRES_OPERATORS = frozenset(
    (
        *QueryParser.OPERATORS,
        "&",
        "|",
        "#",
        "<<",
        ">>",
        "@>",
        "<@",
        "&&",
        "^@",
        "~~",
        "~~*",
        "!~~",
        "!~~*",
        *_JSON_OPERATORS,
    )
)

_KEYWORD_FUNCTIONS = (
    *("current_catalog", "current_date", "current_role", "current_schema", "current_time", "current_timestamp"),
    *("current_user", "localtime", "localtimestamp", "session_user", "user"),
)
_TYPE_ALIASES = {
    "boolean": "bool",
    "smallint": "int2",
    "int": "int4",
    "integer": "int4",
    "bigint": "int8",
    "xid": "int8",
    "real": "float4",
    "decimal": "numeric",
    "dec": "numeric",
    "char": "bpchar",
    "character": "bpchar",
}
_STANDARD_OPERATORS: dict[str, type[exp.Expr]] = {
    "=": exp.EQ,
    "<>": exp.NEQ,
    "!=": exp.NEQ,
    "<": exp.LT,
    "<=": exp.LTE,
    ">": exp.GT,
    ">=": exp.GTE,
    "+": exp.Add,
    "-": exp.Sub,
    "*": exp.Mul,
    "/": exp.Div,
    "%": exp.Mod,
    "||": exp.DPipe,
}
_TABLE_KEYWORDS = ("FILL METHOD", "ASOF", "QUALIFY")


class _Tokenizer(QueryTokenizer):
    KEYWORDS: ClassVar = {
        **{word: token for word, token in QueryTokenizer.KEYWORDS.items() if word not in _TABLE_KEYWORDS},
        **{symbol: OPERATOR_TOKEN for symbol in POSTGRES_OPERATORS if len(symbol) > 1},
        "ISNULL": TokenType.ISNULL,
        "NOTNULL": TokenType.NOTNULL,
        "OVERLAPS": TokenType.OVERLAPS,
        "SIMILAR TO": TokenType.SIMILAR_TO,
    }


class PostgresParser(QueryParser):
    """Parses PostgreSQL's operators, type names, arrays and keyword functions."""

    OPERATORS: ClassVar = POSTGRES_OPERATORS
    IS_PREDICATE_PRECEDENCE: ClassVar = IsPredicatePrecedence.LOW
    INTERVAL_UNITS: ClassVar = frozenset(INTERVAL_FIELDS)
    FUNCTION_PARSERS: ClassVar = {
        name: parse for name, parse in QueryParser.FUNCTION_PARSERS.items() if name != "TRY_CAST"
    } | {"OVERLAY": lambda self: self.closed(self.overlay())}

    def operand(self, *args: Any, **options: Any) -> exp.Expr | None:
        if self._match_text_seq("PG_CATALOG", ".") and self._next.token_type not in (
            TokenType.L_PAREN,
            TokenType.STRING,
        ):
            self._retreat(self._index - 2)
        if self._curr.token_type is TokenType.ROW and self._next.token_type is TokenType.L_PAREN:
            self._advance()
            return self.expression(exp.Tuple(expressions=self._parse_wrapped_csv(self._parse_disjunction)))
        if self._curr.token_type is TokenType.VAR and self._is_typed_literal():
            conversion = self.converted(exp.Null())
            conversion.set("this", self._required(self._parse_string()))
            return conversion
        return super().operand(*args, **options)

    def postfix(self, value: exp.Expr) -> exp.Expr | None:
        if self._match_text_seq("COLLATE"):
            self._match_text_seq("PG_CATALOG", ".")
            return self.expression(exp.Collate(this=value, expression=self._required(self._parse_id_var())))
        return super().postfix(value)

    def infix(self, left: exp.Expr) -> exp.Expr | None:
        if not self._match_text_seq("OPERATOR", "("):
            return super().infix(left)
        self._match_text_seq("PG_CATALOG", ".")
        symbol = self._curr.text
        self._advance()
        self._match_r_paren()
        build = _STANDARD_OPERATORS.get(symbol) or partial(Operator, symbol=symbol)
        return self.expression(build(this=left, expression=self._parse_term()))

    def converted(self, value: exp.Expr) -> Conversion:
        is_qualified = self._match_text_seq("PG_CATALOG", ".")
        if not self._match_set((TokenType.VAR, TokenType.IDENTIFIER)):
            self.raise_error("Expected a type")
        name = self._prev.text
        if self._prev.token_type is TokenType.VAR and not is_qualified:
            name = _TYPE_ALIASES.get(name, name)
        if name == "double" and self._match_text_seq("PRECISION"):
            name = "float8"
        if name == "bpchar" and self._match_text_seq("VARYING"):
            name = "varchar"
        modifiers = self._parse_wrapped_csv(self._parse_unary) if self._curr.token_type is TokenType.L_PAREN else []
        if name == "float" and not modifiers:
            name = "float8"
        if name in ("time", "timestamp") and not self._match_text_seq("WITHOUT", "TIME", "ZONE"):
            name += "tz" if self._match_text_seq("WITH", "TIME", "ZONE") else ""
        if name == "interval" and self._match_texts(INTERVAL_FIELDS):
            raise unsupported("a cast to an interval with fields")
        if self._match_pair(TokenType.L_BRACKET, TokenType.R_BRACKET):
            name += "[]"
        return self.expression(Conversion(this=value, to=name, safe=False, modifiers=modifiers))

    def trim(self) -> exp.Anonymous:
        call = super().trim()
        call.set("this", "btrim" if call.name == "trim" else call.name)
        return call

    def substring(self) -> exp.Anonymous:
        call = super().substring()
        if len(call.expressions) == 1 and self._match(TokenType.FOR):
            one = Conversion(this=exp.true(), to="int4")  # a literal would be taken for a placeholder
            call.set("expressions", [*call.expressions, one, self._required(self._parse_bitwise())])
        return call

    def overlay(self) -> exp.Anonymous:
        arguments = self._parse_csv(self._parse_bitwise)
        for keyword in ("PLACING", "FROM", "FOR"):
            if not self._match_text_seq(keyword):
                break
            arguments.append(self._required(self._parse_bitwise()))
        return exp.Anonymous(this="overlay", expressions=arguments)

    def _parse_table(self, *args: Any, **options: Any) -> exp.Expr | None:
        if self._is_word("ONLY"):  # no table has children
            self._advance()
        return super()._parse_table(*args, **options)

    def _parse_table_alias(self, *args: Any, **options: Any) -> exp.TableAlias | None:
        if self._is_word("ASOF") and self._starts_asof_join():
            return None
        return super()._parse_table_alias(*args, **options)

    def _starts_asof_join(self) -> bool:
        """Return whether the ASOF after a table cannot be meant as its alias, which PostgreSQL would take it for."""
        following = [token.text.upper() for token in self._tokens[self._index + 1 : self._index + 3]]
        if self._next.token_type not in (TokenType.JOIN, TokenType.LEFT, TokenType.INNER):
            return following == ["(", "TOLERANCE"]
        qualifiers = {name.text for name, dot in pairwise(self._tokens) if dot.token_type is TokenType.DOT}
        return self._curr.text not in qualifiers and (self._prev.text in qualifiers or self._follows_hold())

    def _follows_hold(self) -> bool:
        """Return whether the previous token ends a call of HOLD."""
        depth = 0
        for index in range(self._index - 1, 0, -1):
            kind = self._tokens[index].token_type
            depth += (kind is TokenType.R_PAREN) - (kind is TokenType.L_PAREN)
            if not depth:
                return kind is TokenType.L_PAREN and self._tokens[index - 1].text.upper() == "HOLD"
        return False

    def _parse_join(self, *args: Any, **options: Any) -> exp.Join | None:
        if not self._is_word("ASOF") or self._next.token_type is TokenType.L_PAREN:
            return super()._parse_join(*args, **options)
        self._advance()
        join = super()._parse_join(*args, **options)
        self._required(join).set("method", "ASOF")
        return join

    def _parse_null(self) -> exp.Expr | None:
        is_unknown = self._prev.token_type in (TokenType.IS, TokenType.NOT) and self._match_text_seq("UNKNOWN")
        return exp.Null() if is_unknown else super()._parse_null()

    def _parse_query_modifiers(self, this: Any) -> Any:
        query = super()._parse_query_modifiers(this)
        if isinstance(query, exp.Select) and query.args.get("from_") and query.args.get("joins"):
            items = [clause.this for clause in (query.args["from_"], *query.args["joins"])]
            names = [item.alias or (item.text("db"), item.name) for item in items if item.alias_or_name]
            if len(set(names)) < len(names):
                raise semantic_error("a table name appears twice in FROM: give one an alias", "42712")
        return query

    def _is_typed_literal(self) -> bool:
        if self._next.token_type is TokenType.STRING:
            return self._curr.text != "interval"
        words = self._curr.text, self._next.text
        if words[0] in ("time", "timestamp") and words[1] in ("with", "without"):
            return True
        return words in (("double", "precision"), ("character", "varying"))

    def _parse_column(self) -> exp.Expr | None:
        token = self._curr
        is_keyword = token.token_type is TokenType.VAR and token.text in _KEYWORD_FUNCTIONS
        if not is_keyword or self._next.token_type is TokenType.L_PAREN:
            return super()._parse_column()
        self._advance()
        return exp.Anonymous(this=token.text, expressions=[])

    def _parse_factor_operand(self) -> exp.Expr | None:
        value = self._parse_at_time_zone(self._parse_unary())
        while self._match(TokenType.CARET):
            value = self.expression(Operator(this=value, expression=self._parse_unary(), symbol="^"))
        return value

    def _parse_unary(self) -> exp.Expr | None:
        if self._match(TokenType.TILDE):  # it binds less tightly than arithmetic
            return self.expression(exp.BitwiseNot(this=self._parse_term()))
        if self._match(TokenType.PLUS):
            return self.expression(UnaryPlus(this=self._parse_unary()))
        return super()._parse_unary()


class _PostgresGrammar(TableGrammar):
    NULL_ORDERING = "nulls_are_large"
    Tokenizer = _Tokenizer
    Parser = PostgresParser


POSTGRES_GRAMMAR = _PostgresGrammar()
