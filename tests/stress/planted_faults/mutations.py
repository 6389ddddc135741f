"""Small faults that can be planted in a source file."""

import ast
import copy
from collections.abc import Iterator
from typing import NamedTuple

SWAPPED_OPERATORS = {
    ast.Add: ast.Sub, ast.Sub: ast.Add, ast.Mult: ast.Div, ast.Div: ast.Mult, ast.FloorDiv: ast.Mult,
    ast.And: ast.Or, ast.Or: ast.And,
    ast.Lt: ast.GtE, ast.LtE: ast.Gt, ast.Gt: ast.LtE, ast.GtE: ast.Lt, ast.Eq: ast.NotEq, ast.NotEq: ast.Eq,
}  # fmt: skip
SWAPPED_FUNCTIONS = {"min": "max", "max": "min", "any": "all", "all": "any"}


class Mutation(NamedTuple):
    node: ast.AST
    replacement: str

    def apply(self, source: str) -> str:
        """Return the source with this fault. The following lines keep their numbers."""
        lines = source.encode().splitlines(keepends=True)
        first, last = self.node.lineno - 1, self.node.end_lineno - 1
        before = b"".join(lines[:first]) + lines[first][: self.node.col_offset]
        after = lines[last][self.node.end_col_offset :] + b"".join(lines[last + 1 :])
        padding = "\n" * (last - first)
        return f"{before.decode()}({self.replacement}{padding}){after.decode()}"


def mutations(source: str) -> list[Mutation]:
    """Return all faults that can be planted in the functions of a file."""
    functions = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)]
    nodes = dict.fromkeys(node for function in functions for statement in function.body for node in _walk(statement))
    return [Mutation(node, replacement) for node in nodes for replacement in _replacements(node)]


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    """Leave out the wording of messages, and assertions."""
    if not isinstance(node, ast.JoinedStr | ast.Raise | ast.Assert):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _walk(child)


def _replacements(node: ast.AST) -> Iterator[str]:
    changed = copy.copy(node)
    match node:
        case ast.Expr(value=ast.Call()) | ast.AugAssign():  # the statement is left out
            yield "None"
        case ast.BinOp(op=operator) | ast.BoolOp(op=operator) if type(operator) in SWAPPED_OPERATORS:
            changed.op = SWAPPED_OPERATORS[type(operator)]()
            yield ast.unparse(changed)
        case ast.Compare(ops=[operator]) if type(operator) in SWAPPED_OPERATORS:
            changed.ops = [SWAPPED_OPERATORS[type(operator)]()]
            yield ast.unparse(changed)
        case ast.Call(func=ast.Name(id=name)) if name in SWAPPED_FUNCTIONS:
            changed.func = ast.Name(SWAPPED_FUNCTIONS[name])
            yield ast.unparse(changed)
        case ast.Constant(value=bool(value)):
            yield str(not value)
        case ast.Constant(value=int(value) | float(value)):
            yield str(value + 1)
    if isinstance(node, ast.BoolOp):  # one condition is forgotten
        yield ast.unparse(node.values[0])
    if isinstance(node, ast.BinOp):  # one term or factor is forgotten
        yield ast.unparse(node.left)
