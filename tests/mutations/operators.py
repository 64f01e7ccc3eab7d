"""The kinds of mutations, and the rule for code that has no behavior."""

import ast
import copy
import re
from collections.abc import Iterator
from typing import NamedTuple

Variant = tuple[str, ast.AST]  # the kind of a mutation, and the node that replaces the original


def _both_ways(*pairs: tuple) -> dict:
    return dict(pairs) | {second: first for first, second in pairs}


BOUNDS = _both_ways((ast.Lt, ast.LtE), (ast.Gt, ast.GtE))
NEGATIONS = _both_ways(
    (ast.Lt, ast.GtE), (ast.Gt, ast.LtE), (ast.Eq, ast.NotEq), (ast.Is, ast.IsNot), (ast.In, ast.NotIn)
)
OPERATORS = _both_ways((ast.Add, ast.Sub), (ast.BitAnd, ast.BitOr), (ast.And, ast.Or), (ast.Mult, ast.FloorDiv))
OPPOSITES = _both_ways(("min", "max"), ("minimum", "maximum"), ("any", "all"), ("bisect_left", "bisect_right"))
INVARIANTS = ("check", "assert_never", "InvariantViolation")
ERROR_FACTORY = re.compile(r"(Error|_error)$")


class Change(NamedTuple):
    """The replacement of one node of a syntax tree."""

    kind: str
    parent: ast.AST | None
    old: ast.AST
    new: ast.AST


def changes_of(node: ast.AST, parent: ast.AST | None = None, *, in_error: bool = False) -> Iterator[Change]:
    """Yield the changes of a statement and its expressions, without those of the statements nested in it."""
    if has_no_behavior(node) or (in_error and _is_text(node)):
        return
    variants = _nested_variants(node) if isinstance(node, ast.JoinedStr) else _variants(node)
    yield from (Change(kind, parent, node, new) for kind, new in variants)
    if node is getattr(parent, "test", None) and not isinstance(node, ast.Compare | ast.UnaryOp | ast.Constant):
        yield Change("negation", parent, node, ast.UnaryOp(ast.Not(), node))
    if isinstance(node, ast.JoinedStr):
        return

    in_error |= isinstance(node, ast.Raise) or bool(ERROR_FACTORY.search(_called_name(node)))
    annotations = (getattr(node, "annotation", None), getattr(node, "returns", None))
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.stmt | ast.pattern) and child not in annotations:
            yield from changes_of(child, node, in_error=in_error)


def has_no_behavior(node: ast.AST) -> bool:
    """Return whether a node only logs or states an invariant, as `zip(strict=True)` does."""
    match node:
        case ast.Call(func=ast.Attribute(value=ast.Name(id="logger"))) | ast.keyword(arg="strict"):
            return True
        case ast.Call(func=ast.Name(id=name)):
            return name in INVARIANTS
        case ast.Expr(value=call) | ast.Raise(exc=ast.Call() as call):
            return has_no_behavior(call)
        case ast.If() if not any(
            isinstance(part, ast.Call | ast.Await | ast.NamedExpr) for part in ast.walk(node.test)
        ):
            return all(map(has_no_behavior, node.body + node.orelse))
    return False


def _is_text(node: ast.AST) -> bool:
    match node:
        case ast.JoinedStr() | ast.Constant(value=str()):
            return True
        case ast.BinOp(left=first, right=second) | ast.IfExp(body=first, orelse=second):
            return _is_text(first) or _is_text(second)
    return False


def _called_name(node: ast.AST) -> str:
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name
    return ""


def _with(node: ast.AST, **fields: object) -> ast.AST:
    changed = copy.copy(node)
    vars(changed).update(fields)
    return changed


def _spliced(node: ast.AST, field: str, index: int, *replacement: ast.AST) -> ast.AST:
    """Return a copy of a node in which an element of a list is replaced or removed."""
    elements = getattr(node, field)
    return _with(node, **{field: [*elements[:index], *replacement, *elements[index + 1 :]]})


def _variants(node: ast.AST) -> Iterator[Variant]:
    if other := OPERATORS.get(type(getattr(node, "op", None))):
        yield "operator", _with(node, op=other())
    yield from _statement_variants(node) if isinstance(node, ast.stmt) else _expression_variants(node)


def _statement_variants(node: ast.stmt) -> Iterator[Variant]:
    match node:
        case ast.Expr(value=ast.Call() | ast.Await()):
            yield "dropped call", ast.Pass()
        case ast.Assign(targets=targets) | ast.Delete(targets=targets):
            if not any(isinstance(part, ast.Name) for target in targets for part in getattr(target, "elts", [target])):
                yield "dropped assignment", ast.Pass()
        case ast.AugAssign():
            yield "dropped assignment", ast.Pass()
        case ast.Raise():
            yield "dropped raise", ast.Pass()
        case ast.Return(value=None):
            yield "jump", ast.Pass()
        case ast.Break():
            yield "jump", ast.Continue()
        case ast.Continue():
            yield "jump", ast.Break()
            yield "jump", ast.Pass()


def _expression_variants(node: ast.AST) -> Iterator[Variant]:
    match node:
        case ast.Compare():
            for index, operator in enumerate(map(type, node.ops)):
                yield "negation", _spliced(node, "ops", index, NEGATIONS[operator]())
                if operator in BOUNDS:
                    yield "bound", _spliced(node, "ops", index, BOUNDS[operator]())
        case ast.UnaryOp(op=ast.Not() | ast.Invert()):
            yield "negation", node.operand
        case ast.BoolOp(values=[first, second]) | ast.BinOp(left=first, op=ast.BitAnd() | ast.BitOr(), right=second):
            yield "dropped operand", first
            yield "dropped operand", second
        case ast.BoolOp():
            yield from (("dropped operand", _spliced(node, "values", index)) for index in range(len(node.values)))
        case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
            for index, loop in enumerate(node.generators):
                for position in range(len(loop.ifs)):
                    yield "dropped filter", _spliced(node, "generators", index, _spliced(loop, "ifs", position))
        case ast.Constant(value=bool(value)):
            yield "boolean", ast.Constant(not value)
        case ast.Constant(value=int(value)):
            yield "off by one", ast.Constant(0 if value == 1 else value + 1)
        case ast.Call():
            opposite = OPPOSITES.get(_called_name(node))
            if opposite and ast.unparse(node.func) != "self.all":  # a registry's listing, which has no opposite
                field = "id" if isinstance(node.func, ast.Name) else "attr"
                yield "opposite", _with(node, func=_with(node.func, **{field: opposite}))
            for index, keyword in enumerate(node.keywords):
                if not has_no_behavior(keyword):
                    yield "dropped keyword", _spliced(node, "keywords", index)


def _nested_variants(node: ast.AST) -> Iterator[Variant]:
    """Yield copies of a node with a change at any depth. An f-string is replaced as a whole."""
    yield from _variants(node)
    for field, value in ast.iter_fields(node):
        if isinstance(value, ast.AST):
            yield from ((kind, _with(node, **{field: new})) for kind, new in _nested_variants(value))
        elif isinstance(value, list):
            for index, child in enumerate(value):
                if child is not None:
                    yield from ((kind, _spliced(node, field, index, new)) for kind, new in _nested_variants(child))
