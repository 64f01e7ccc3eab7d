"""The grammar rules of expressions and SELECT. A method has the name of its rule and takes the rule's children."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeIs

from lark.lexer import Token

from iotdb_cluster.sql.ast.expressions import (
    Between,
    Binary,
    Call,
    Case,
    Cast,
    Constant,
    ConstantKind,
    Expression,
    IsNull,
    Match,
    Member,
    Path,
    TimeOperand,
    Unary,
)
from iotdb_cluster.sql.ast.nesting import check_nesting, extend_chain
from iotdb_cluster.sql.ast.queries import (
    ByCondition,
    ByCount,
    BySession,
    ByVariation,
    Explain,
    Fill,
    IntoTarget,
    OrderKey,
    Query,
    SelectItem,
)
from iotdb_cluster.sql.ast.statements import Duration, GroupByTime
from iotdb_cluster.sql.names import IDENTIFIER, node_of, unquote
from iotdb_cluster.sql.rules.common import Clause, check_names, fields_of, raise_syntax_error, require_root
from iotdb_cluster.sql.rules.legacy_select import finish_legacy_select, with_continuous_targets
from iotdb_cluster.sql.source import SOURCE
from iotdb_cluster.sql.times import (
    duration_of,
    int64_of,
    integer_of,
    is_duration,
    remainder_of,
    semantic_error,
    time_of,
)

_OPERATORS = {"EQ": "=", "NE": "!=", "LT": "<", "LE": "<=", "GT": ">", "GE": ">=", "AND": "&", "OR": "|"}
_OPERATORS |= {"PLUS": "+", "MINUS": "-", "STAR": "*", "DIV": "/", "MOD": "%"}
_COMPARISONS = frozenset(("=", "!=", "<", "<=", ">", ">="))


def _duration(word: Any) -> Duration:
    if not is_duration(word):
        raise_syntax_error(word)
    source = SOURCE.get()
    return duration_of(word, source.context.precision, calendar_years=not source.grammar.legacy_select)


def _integer(constant: Expression) -> int:
    if not (isinstance(constant, Constant) and constant.kind is ConstantKind.NUMBER and constant.text.isdecimal()):
        raise_syntax_error()
    return int64_of(constant.text)


def _is_named_option(argument: Expression, name: str) -> bool:
    """Return whether an argument is a binary operation on the word `name`, such as `KEEP >= 2`."""
    return isinstance(argument, Binary) and isinstance(argument.left, Path) and argument.left.text.upper() == name


def _number(constant: Expression) -> float:
    if not isinstance(constant, Constant) or constant.kind is not ConstantKind.NUMBER:
        raise_syntax_error()
    return float(constant.text)


def _is_sum(expression: Expression) -> TypeIs[Binary]:
    return isinstance(expression, Binary) and expression.op in ("+", "-")


def _has_time(expression: Expression) -> bool:
    """Return whether an expression is the time column, or a sum that has it."""
    while _is_sum(expression) and not isinstance(expression.right, TimeOperand):
        expression = expression.left
    return isinstance(expression, TimeOperand) or _is_sum(expression)


def _with_durations(expression: Expression) -> Expression:
    """Return a sum in which words such as `1m` are durations instead of series, and added up where possible."""
    terms: list[tuple[str, Expression]] = []
    first = expression
    while _is_sum(first):
        terms.append((first.op, first.right))
        first = first.left
    if not any(map(_is_duration_word, (first, *(term for _, term in terms)))) or not terms:
        return expression
    total = _as_duration(first)
    for op, term in reversed(terms):
        right = _as_duration(term)
        if _is_timestamp(total) and _is_timestamp(right):
            time = timestamp_of(total) + (timestamp_of(right) if op == "+" else -timestamp_of(right))
            total = Constant(ConstantKind.TIME, str(int64_of(str(time))))
        else:
            total = Binary(op, total, right)
    return total


def _is_duration_word(term: Expression) -> TypeIs[Path]:
    return isinstance(term, Path) and is_duration(term.text)


def _as_duration(term: Expression) -> Expression:
    return Constant(ConstantKind.NUMBER, str(_duration(term.text).total)) if _is_duration_word(term) else term


def _is_timestamp(term: Expression) -> bool:
    kinds = ConstantKind.NUMBER, ConstantKind.TIME
    return isinstance(term, Constant) and term.kind in kinds and integer_of(term.text) is not None


class ExpressionRules:
    """The grammar rules of expressions: operands, operators and calls."""

    def constant(self, token: Token) -> Constant:
        match token.type:
            case "STRING":
                return Constant(ConstantKind.STRING, unquote(token))
            case "BINARY":
                return Constant(ConstantKind.BINARY, str(token))
            case "TRUE" | "FALSE":
                return Constant(ConstantKind.BOOLEAN, str(token))
            case "NULL":
                return Constant(ConstantKind.NULL, str(token))
            case "DATETIME":
                source = SOURCE.get()
                source.used_zone = True
                time = time_of(token, source.context, lenient=True)
                return Constant(ConstantKind.TIME, str(time), remainder_of(token, source.context.precision))
        return Constant(ConstantKind.NUMBER, str(token))

    def time(self, _: Token) -> TimeOperand:
        return TimeOperand()

    def path(self, *nodes: Token) -> str:
        check_names(*nodes)
        return ".".join(map(node_of, nodes))

    def operand(self, path: str) -> Expression:
        if path != "NaN":
            return Path(path)
        return Constant(ConstantKind.NUMBER if SOURCE.get().grammar.legacy_select else ConstantKind.NULL, path)

    def signed(self, sign: Token, child: Expression) -> Expression:
        if isinstance(child, Constant) and child.kind is ConstantKind.NUMBER and child.text[0] not in "+-":
            return Constant(child.kind, f"{sign}{child.text}")
        return Unary("-", child) if sign.type == "MINUS" else child

    def negation(self, child: Expression) -> Unary:
        return Unary("!", child)

    def binary(self, left: Expression, operator: Token, right: Expression) -> Expression:
        op = _OPERATORS[operator.type]
        is_time = isinstance(left, Constant) and left.kind is ConstantKind.TIME
        if is_time and op in "+-" and isinstance(right, Path) and is_duration(right.text):
            shift = _duration(right.text).total
            time = timestamp_of(left) + (shift if op == "+" else -shift)
            return Constant(ConstantKind.TIME, str(int64_of(str(time))))
        if op in _COMPARISONS and (_has_time(left) or _has_time(right)):
            return Binary(op, _with_durations(left), _with_durations(right))
        return extend_chain(op, left, right) if op in "&|" else Binary(op, left, right)

    def not_(self) -> bool:
        return True

    def member(self, child: Expression, *rest: Any) -> Member:
        negated = rest[0] is True
        if not all(isinstance(value, Constant) for value in rest[negated:]):
            raise_syntax_error()
        return Member(child, tuple(rest[negated:]), negated)

    def is_null(self, child: Expression, *rest: Any) -> IsNull:
        return IsNull(child, rest[0] is True)

    def between(self, child: Expression, *rest: Any) -> Between:
        negated = rest[0] is True
        low, _, high = rest[negated:]
        if _has_time(child):
            child, low, high = map(_with_durations, (child, low, high))
        return Between(child, low, high, negated)

    def like(self, child: Expression, *rest: Any) -> Match:
        negated = rest[0] is True
        pattern, *escape = map(unquote, rest[negated:])
        return Match(child, pattern, True, negated, *escape)

    def regexp(self, child: Expression, *rest: Any) -> Match:
        return Match(child, unquote(rest[-1]), like=False, negated=rest[0] is True)

    def call(self, name: Token, *rest: Any) -> Expression:
        if not rest:
            if name.lower() != "now":
                raise_syntax_error(name)
            source = SOURCE.get()
            source.used_now = True
            return Constant(ConstantKind.TIME, str(source.context.now))
        arguments: list[Expression] = []
        attributes = []
        uses_keywords = False
        for argument in rest:
            pair = isinstance(argument, Binary) and argument.op == "=" and isinstance(argument.left, Constant)
            if isinstance(argument, Token):  # SUBSTRING(x FROM 1 FOR 2)
                if name.upper() != "SUBSTRING":
                    raise_syntax_error(argument)
                arguments.append(Constant(ConstantKind.NUMBER, str(argument)))
                uses_keywords = True
            elif pair and argument.left.kind is ConstantKind.STRING:
                if not isinstance(argument.right, Constant) or argument.right.kind is not ConstantKind.STRING:
                    raise semantic_error("Attributes of functions should be quoted with '' or \"\"")
                attributes.append((argument.left.text, argument.right.text))
            else:
                arguments.append(argument)
        return Call(str(name), tuple(arguments), tuple(attributes), uses_keywords)

    def cast(self, word: Token, child: Expression, kind: Token | Expression) -> Cast:
        if isinstance(kind, Token):
            return Cast(child, str(kind))
        match kind:
            case Binary("=", Constant(ConstantKind.STRING, "type"), Constant(ConstantKind.STRING, name)):
                return Cast(child, name, str(word))
        return raise_syntax_error(word)

    def branch(self, condition: Expression, value: Expression) -> tuple[Expression, Expression]:
        return condition, value

    def case(self, _: Token, *parts: Any) -> Case:
        branches = [part for part in parts if isinstance(part, tuple)]
        subject = None if isinstance(parts[0], tuple) else parts[0]
        otherwise = None if isinstance(parts[-1], tuple) else parts[-1]
        if subject is not None:
            branches = [(Binary("=", subject, value), result) for value, result in branches]
        return Case(tuple(branches), otherwise)


class GroupRules:
    """The grammar rules of GROUP BY."""

    def duration(self, token: Token) -> Duration:
        return _duration(token)

    def _windows(self, left_open: bool, start: Expression, end: Expression, *lengths: Duration) -> Clause:
        low, high = timestamp_of(start), timestamp_of(end)
        self._require_lengths(lengths)
        if low >= high:
            raise semantic_error("Start time should be smaller than endTime in GroupBy")
        return {"grouping": GroupByTime(low, high, lengths[0], lengths[-1], left_open)}

    def _require_lengths(self, lengths: Sequence[Duration]) -> None:
        if lengths[0].total <= 0:
            raise semantic_error("The second parameter time interval should be a positive integer.")
        if lengths[-1].total <= 0:
            raise semantic_error("The third parameter time slidingStep should be a positive integer.")

    def closed_open(self, *parts: Any) -> Clause:
        return self._windows(False, *parts)

    def open_closed(self, *parts: Any) -> Clause:
        return self._windows(True, *parts)

    def unbounded(self, *words: Token) -> Clause:
        """Parse a GROUP BY without a range, such as GROUP BY(10s). Each run of a continuous query supplies one."""
        source, lengths = SOURCE.get(), [_duration(word) for word in words]
        if source.window is None:
            raise semantic_error("The query time range should be specified in the GROUP BY TIME clause.")
        self._require_lengths(lengths)
        source.interval = str(words[0])
        return {"grouping": GroupByTime(*source.window, lengths[0], lengths[-1], False)}

    def levels(self, _equals: Token, level: Token) -> Clause:
        return {"levels": (int64_of(level),)}

    def level(self, token: Token) -> int:
        return int64_of(token)

    def group_by(self, *groups: Any) -> Clause:
        fields: Clause = {}
        for group in groups:
            if isinstance(group, Token):  # the optional word TIME
                continue
            if isinstance(group, int):
                if "levels" not in fields:
                    raise_syntax_error()
                fields["levels"] += (group,)
                continue
            clause = self._by_call(group) if isinstance(group, Call) else group
            if not isinstance(clause, dict) or fields.keys() & clause.keys():
                raise_syntax_error()
            fields |= clause
        return fields

    def _by_call(self, call: Call) -> Clause:
        """Convert VARIATION, SESSION, CONDITION, COUNT or TAGS, which parse as calls, to a GROUP BY clause."""
        ignore_null = True
        arguments = []
        for argument in call.arguments:
            if _is_named_option(argument, "IGNORENULL"):
                value = argument.right if isinstance(argument, Binary) else None
                if not isinstance(value, Constant) or value.kind is not ConstantKind.BOOLEAN:
                    raise_syntax_error()
                ignore_null = value.text.lower() == "true"
            else:
                arguments.append(argument)
        match call.name.upper(), arguments:
            case "TAGS", _:
                if not all(isinstance(argument, Path) for argument in arguments):
                    raise_syntax_error()
                return {"tags": tuple(argument.text for argument in arguments if isinstance(argument, Path))}
            case "VARIATION", [key]:
                return {"grouping": ByVariation(key, 0.0, ignore_null)}
            case "VARIATION", [key, delta]:
                return {"grouping": ByVariation(key, _number(delta), ignore_null)}
            case "SESSION", [Path(text)]:
                return {"grouping": BySession(_duration(text))}
            case "CONDITION", [_]:
                raise semantic_error("Keep threshold in group by condition should be set")
            case "CONDITION", [condition, keep]:
                if isinstance(keep, Binary) and _is_named_option(keep, "KEEP"):
                    return {"grouping": ByCondition(condition, keep.op, _integer(keep.right), ignore_null)}
                return {"grouping": ByCondition(condition, ">=", _integer(keep), ignore_null)}
            case "COUNT", [key, size]:
                return {"grouping": ByCount(key, _integer(size), ignore_null)}
        return raise_syntax_error()


def timestamp_of(expression: Expression) -> int:
    """Return the timestamp of an integer or date literal. Raises a syntax error for any other expression."""
    if not isinstance(expression, Constant) or expression.kind not in (ConstantKind.NUMBER, ConstantKind.TIME):
        raise_syntax_error()
    try:
        return int64_of(expression.text)
    except ValueError:
        raise_syntax_error()


class SelectRules:
    """The grammar rules of SELECT. Each clause returns a dict of `Query` fields, which `select` combines."""

    def last(self) -> Clause:
        return {"last": True}

    def item(self, expression: Expression, alias: Token | None = None) -> SelectItem:
        if alias is not None and alias.type == "ID":
            check_names(alias, description=IDENTIFIER)
        return SelectItem(expression, None if alias is None else str(unquote(alias)))

    def from_clause(self, *paths: str) -> Clause:
        for path in paths:
            require_root(path)
        return {"from_": paths}

    def where(self, condition: Expression) -> Clause:
        return {"where": condition}

    def having(self, condition: Expression) -> Clause:
        return {"having": condition}

    def fill(self, fill: Fill) -> Clause:
        return {"fill": fill}

    def fill_method(self, method: Expression, *bounds: Duration) -> Fill:
        if isinstance(method, Constant) and method.kind is not ConstantKind.NULL and not bounds:
            return Fill("value", method)
        word = method.text.lower() if isinstance(method, Path) else ""
        match word, bounds, SOURCE.get().grammar.legacy_select:
            case "linear", (before, after), True:
                return Fill(word, bound=before, after=after)
            case "linear", (_,), _:
                raise semantic_error("Only FILL(PREVIOUS) support specifying the time duration threshold.")
            case "previous" | "linear", () | (_,), _:
                return Fill(word, bound=next(iter(bounds), None))
            case "previousuntillast", () | (_,), True:
                return Fill("until_last", bound=next(iter(bounds), None))
        return raise_syntax_error()

    def order_key(self, expression: Expression, *rest: Any) -> OrderKey:
        descending = any(isinstance(argument, Token) and argument.type == "DESC" for argument in rest)
        nulls = next((argument for argument in rest if isinstance(argument, bool)), None)
        return OrderKey(expression, descending, nulls)

    def nulls_first(self) -> bool:
        return True

    def nulls_last(self) -> bool:
        return False

    def order(self, *keys: OrderKey) -> Clause:
        return {"order": keys}

    def _positive(self, name: str, value: str, number: Token) -> int:
        if int64_of(number) <= 0:
            raise semantic_error(f"{name} <{value}>: {value} should be greater than 0.")
        return int(number)

    def limit(self, number: Token) -> Clause:
        return {"limit": self._positive("LIMIT", "N", number)}

    def offset(self, number: Token) -> Clause:
        return {"offset": int64_of(number)}

    def slimit(self, number: Token) -> Clause:
        return {"slimit": self._positive("SLIMIT", "SN", number)}

    def soffset(self, number: Token) -> Clause:
        return {"soffset": int64_of(number)}

    def align(self, *words: Token) -> Clause:
        return {"by_device": words[-1].type == "_DEVICE"}

    def aligned(self) -> bool:
        return True

    def target(self, *parts: Any) -> IntoTarget:
        aligned = parts[0] is True
        device, *names = parts[aligned:]
        if "*" in device or not (names or SOURCE.get().grammar.into_paths):
            raise_syntax_error()
        if names:
            require_root(device)
        return IntoTarget(device, tuple(map(node_of, names)), aligned)

    def into(self, *targets: IntoTarget) -> Clause:
        return {"into": targets}

    def select(self, *parts: SelectItem | Clause) -> Query:
        items = tuple(part for part in parts if isinstance(part, SelectItem))
        query = Query(items, **{"from_": (), **fields_of(parts)})
        keys = [getattr(query.grouping, name, None) for name in ("key", "condition")]
        clauses = [query.where, query.having, *keys, *(key.expression for key in query.order)]
        check_nesting([*(item.expression for item in query.items), *(node for node in clauses if node is not None)])
        if SOURCE.get().grammar.legacy_select:
            return finish_legacy_select(query)
        return query if all(target.names for target in query.into) else with_continuous_targets(query)

    def analyze(self) -> bool:
        return True

    def explain(self, *parts: Any) -> Explain:
        if SOURCE.get().grammar.legacy_keywords:
            raise_syntax_error()
        return Explain(parts[-1], analyze=len(parts) > 1)
