"""The tree of a scalar expression. Only `generate` turns it into text.

An inner node is a fixed template of DuckDB's syntax with operands; those that rules inspect have classes in `nodes`.
The leaves are columns, literals, subqueries and the functions whose calls have traits. Nodes are immutable, and are
equal if their structures are, whatever their classes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from string import Formatter
from typing import Any, NoReturn, Protocol

from iotdb_cluster.common.cache import cached
from iotdb_cluster.table_sql.expressions.variables import Late, Variable, assume, current_trace, pinned

TEMPLATES_MAX = 2_048  # exceeds the number of templates in the source
LITERAL_SIZE = 24  # of any literal but a long string
SHORT_STRING_CHARS_MAX = 128
HOLE = "\0"  # the place of an operand in a template
_WRAPPERS = HOLE, f"({HOLE})"

# The traits of a leaf, which each expression that contains it inherits. They are plain bits, since `Flag` is slow.
VOLATILE = 1  # DuckDB assumes side effects, as it does for a check that raises an error
RANDOM = 2
COORDINATOR = 4  # only the query's own engine can evaluate it
RESERVES_VECTOR = 8  # it builds values outside DuckDB's memory limit
SUBQUERY = 16
LITERAL = 32
VARIABLE = 64  # a literal that is bound at execution


class HasSql(Protocol):
    """A value or sort key, which a template accepts in place of its expression."""

    @property
    def sql(self) -> Sql: ...


@cached("sql_templates", TEMPLATES_MAX)
def _parse_template(template: str) -> tuple[str, tuple[int, ...]]:
    """Return a template with anonymous fields, and the index of each field's argument."""
    anonymous = ""
    labels: dict[str | int, int] = {}
    indexes: list[int] = []
    for text, label, _, _ in Formatter().parse(template):
        anonymous += text.replace("{", "{{").replace("}", "}}")
        if label is not None:
            anonymous += "{}"
            indexes.append(int(label) if label.isdigit() else labels.setdefault(label or len(indexes), len(labels)))
    return anonymous, tuple(indexes)


class Sql:
    """An expression or a part of one, built from a template: `Sql("if({x} < 0, {}, {x})", x, refusal)`.

    Each `{}`, and each label where it first appears, takes the next argument. A string or number becomes part of its
    `template`, so it must be neither the user's text nor the name of a column: use `Literal` and `ColumnRef`.

    `columns` are the names of the columns that it reads, in order. `size` estimates the length of its text.
    """

    __slots__ = ("_hash", "_is_operand", "columns", "operands", "size", "template", "traits")

    name = ""  # of the column, if the expression is nothing more

    def __init__(self, template: str, *arguments: SqlArgument) -> None:
        anonymous, indexes = _parse_template(template)
        texts, operands = _flatten(map(arguments.__getitem__, indexes))
        self._set(anonymous.format(*texts), operands)

    def _set(self, template: str, operands: Sequence[Sql]) -> Sql:
        columns: list[str] = []
        size = len(template) - len(operands)
        traits = 0
        digest = hash(template)
        for operand in operands:
            columns += operand.columns
            size += operand.size
            traits |= operand.traits
            digest = hash((digest, operand._hash))
        self.template: str = template
        self.operands: tuple[Sql, ...] = tuple(operands)
        self.columns: tuple[str, ...] = tuple(dict.fromkeys(columns) if len(columns) > 1 else columns)
        self.size: int = size
        self.traits: int = traits
        self._hash: int = digest
        # Anything but a whole expression merges into its parent, so a tree does not depend on how it was assembled.
        self._is_operand: bool = template[:1] == "(" and template[-1] == ")"
        return self

    @property
    def is_volatile(self) -> bool:
        """Whether it checks values or has another side effect, so that DuckDB does not allow it in OVER."""
        return bool(self.traits & VOLATILE)

    @property
    def is_random(self) -> bool:
        """Whether two evaluations over the same row can differ."""
        return bool(self.traits & RANDOM)

    @property
    def is_portable(self) -> bool:
        """Whether any engine can evaluate it from its columns alone, so that it may move to a scan."""
        return not self.traits & COORDINATOR

    @property
    def is_fixed(self) -> bool:
        """Whether it is portable and reads no column."""
        return not (self.columns or self.traits & COORDINATOR)

    def reads_only(self, names: Container[str]) -> bool:
        """Return whether it is portable and reads no other columns."""
        return not self.traits & COORDINATOR and all(map(names.__contains__, self.columns))

    def walk(self, traits: int = 0) -> Iterator[Sql]:
        """Yield this node and those below it that have all these traits, from left to right. Skip repeated objects."""
        pending = [self]
        seen = set()
        while pending:
            node = pending.pop()
            if node.traits & traits == traits and id(node) not in seen:
                seen.add(id(node))
                yield node
                pending += reversed(node.operands)

    def replaced(self, replacements: Mapping[Sql, Sql]) -> Sql:
        """Replace the outermost expressions that are keys of `replacements`, except inside subqueries."""
        return self.rewritten(replacements.get) if replacements else self

    def with_columns(self, definitions: Mapping[str, Sql]) -> Sql:
        """Replace columns, given by name, with expressions, except inside subqueries."""
        return self.rewritten(lambda node: definitions.get(node.name) if node.columns else node)

    def rewritten(self, replacement: Callable[[Sql], Sql | None]) -> Sql:
        """Replace the outermost nodes for which a function returns an expression."""
        if (result := replacement(self)) is not None:
            return result
        operands = list(self.operands)
        has_changed = False
        for index, operand in enumerate(operands):
            operands[index] = operand.rewritten(replacement)
            has_changed |= operands[index] is not operand
        if not has_changed:
            return self
        rebuilt = Sql.__new__(type(self))
        for attribute in () if type(self) is Sql else self.__slots__:  # such as the symbol of a comparison
            setattr(rebuilt, attribute, getattr(self, attribute))
        return rebuilt._set(self.template, operands)

    def unwrapped(self) -> Sql:
        """Return the expression without redundant parentheses."""
        node = self
        while len(node.operands) == 1 and node.template in _WRAPPERS:
            node = node.operands[0]
        return node

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sql):
            return False
        if hash(self) != hash(other):  # this also tells the trace about both
            return False
        pending = [(self, other)]
        for left, right in pending:
            if left is not right:
                if left._hash != right._hash or left.template != right.template:
                    return False
                if type(left) is not type(right) and (isinstance(left, Leaf) or isinstance(right, Leaf)):
                    return False
                pending += zip(left.operands, right.operands, strict=True)
        return True

    def __hash__(self) -> int:
        if self.traits & LITERAL and (trace := current_trace.get(None)) is not None:
            trace.compared[id(self)] = self
        return self._hash

    def __bool__(self) -> bool:
        return self.size > 0

    def __add__(self, other: SqlText) -> Sql:
        return joined((self, other), "") if other else self

    def __radd__(self, other: str) -> Sql:
        return joined((other, self), "") if other else self

    def __format__(self, _specification: str) -> NoReturn:
        raise TypeError("an expression is not text: pass it to Sql() as an argument")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(map(repr, (self.template.replace(HOLE, '{}'), *self.operands)))})"


type SqlText = Sql | str
"""An expression, or fixed text such as a keyword or the parameter of a lambda."""
type SqlArgument = Sql | HasSql | str | float


def _flatten(arguments: Iterable[Any]) -> tuple[list[str], list[Sql]]:
    """Return the text that each argument adds to a template, and the operands of all."""
    texts = []
    operands = []
    for argument in arguments:
        node = getattr(argument, "sql", argument)
        if not isinstance(node, Sql):
            texts.append(str(node))
        elif node._is_operand:
            texts.append(HOLE)
            operands.append(node)
        else:
            texts.append(node.template)
            operands += node.operands
    return texts, operands


def joined(parts: Iterable[SqlArgument], separator: str = ", ") -> Sql:
    """Return a list of expressions, or a chain of one operator."""
    texts, operands = _flatten(parts)
    return operands[0] if texts == [HOLE] else Sql.__new__(Sql)._set(separator.join(texts), operands)


def as_sql(text: SqlText) -> Sql:
    return text if isinstance(text, Sql) else joined((text,))


class Leaf(Sql):
    """A node without operands. Its `template` only identifies it among the leaves of its class."""

    __slots__ = ()

    def __init__(self, identity: str, size: int, columns: tuple[str, ...] = (), traits: int = 0) -> None:
        self.template = identity
        self.operands = ()
        self.columns = columns
        self.size = size
        self.traits = traits
        self._hash = hash(identity)
        self._is_operand = True


class ColumnRef(Leaf):
    """A column, by its name, which is unique in the statement."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        Leaf.__init__(self, name, len(name), (name,))
        self.name = name


class Literal(Leaf):
    """A string, a BLOB, or any other value whose text DuckDB casts to its type `sql_type`.

    `source` may be a variable, which reading `value` pins.
    """

    __slots__ = ("source", "sql_type")

    def __init__(self, source: Late[Any], sql_type: str = "VARCHAR") -> None:
        value = source
        traits = LITERAL
        if isinstance(source, Variable):  # `assume_same_equalities` makes up for this look at the value
            value = current_trace.get().values[source.slot]
            traits |= VARIABLE
        size = assume(_literal_size, source) if isinstance(value, str | bytes) else LITERAL_SIZE
        Leaf.__init__(self, f"{sql_type} {value}", size, traits=traits)
        self.source = source
        self.sql_type = sql_type

    @property
    def value(self) -> Any:
        return pinned(self.source)


class BulkText(Leaf):
    """A long string of data. It does not count towards the size of its expression, and has a limit of its own."""

    __slots__ = ("content",)

    def __init__(self, content: str) -> None:
        Leaf.__init__(self, f"bulk {content}", LITERAL_SIZE)
        self.content = content


def assume_same_equalities(compared: Collection[Sql]) -> None:
    """Restrict a plan to the executions in which the same literals of these expressions are equal.

    The planner then finds the same expressions equal, such as `x + 1` in the select list and in GROUP BY.
    """
    if not any(sql.traits & VARIABLE for sql in compared):
        return
    by_type: dict[str, list[object]] = {}
    for node in joined(compared).walk(LITERAL):
        if isinstance(node, Literal):
            by_type.setdefault(node.sql_type, []).append(node.source)
    for sources in by_type.values():
        assume(_first_equals, *sources)


def _first_equals(*values: object) -> list[int]:
    """Return, for each value, the index of the first that has the same text."""
    firsts: dict[str, int] = {}
    return [firsts.setdefault(str(value), index) for index, value in enumerate(values)]


def _literal_size(value: str | bytes) -> int:
    if len(value) <= SHORT_STRING_CHARS_MAX:
        return LITERAL_SIZE
    return LITERAL_SIZE + 2 * len(value.encode(errors="replace") if isinstance(value, str) else value)


class EngineFunction(Leaf):
    """The name of a function of the engine whose calls have traits. Calls with different `numbers` are unequal."""

    __slots__ = ("function",)

    def __init__(self, function: str, traits: int, number: int = 0) -> None:
        Leaf.__init__(self, f"{function} {number}", len(function), traits=traits)
        self.function = function


EMPTY = Sql("")
