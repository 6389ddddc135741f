"""Decide whether a script of one rank gets the variables of a launcher, such as RANK.

By hand it has none, and many scripts take their presence as the sign to start NCCL. But a script that is written only
for torchrun cannot start without them. So they are set if the script always uses them, or if it uses them and
never checks whether they are set. A use inside an installed library shows only when the script fails without them.
"""

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from structlearn.jobs.scripts.script_source import ScriptSource, last_name

_ONE_RANK: Final = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
"""The variables that scripts check, with their values for one rank."""
_VARIABLES: Final = (
    *_ONE_RANK, "NODE_RANK", "MASTER_ADDR", "MASTER_PORT", "SLURM_PROCID", "SLURM_LOCALID", "SLURM_NTASKS",
)  # fmt: skip
_GROUP_STARTERS: Final = frozenset({"init_process_group", "init_device_mesh", "init_distributed", "init_rpc"})
_CONDITIONS: Final = (ast.If, ast.IfExp, ast.BoolOp, ast.Try, ast.With, ast.Match, ast.While, ast.Lambda)
_SHELL_USE: Final = re.compile(rf"\$\{{?({'|'.join(_VARIABLES)})\b")
_SHELL_CHECK: Final = re.compile(rf"""\$\{{({"|".join(_ONE_RANK)}):?[-+=]|-[nzv] +"?\$?\{{?({"|".join(_ONE_RANK)})\b""")
_COMPLAINT: Final = re.compile(
    rf"\b({'|'.join(_VARIABLES)})\b(?![:=]? ?-?\d)"  # with a value, as in Lightning's "LOCAL_RANK: 0", it is none
    r"|\b(init_process_group|torchrun|torch\.distributed\.(launch|run))\b"
)


def failed_for_rank_variables(last_lines: Sequence[str]) -> bool:
    """Return whether the last output of a failed script names one of the variables, or what needs or sets them."""
    error = "\n".join(last_lines).rpartition("Traceback (most recent call last)")[2]
    return _COMPLAINT.search(error) is not None


def needs_rank_variables(source: ScriptSource) -> bool:
    """Return whether its source shows that a script of one rank must get the variables."""
    nodes = [node for module in source.modules for node in ast.walk(module)]
    functions = {node.name: node for node in reversed(nodes) if isinstance(node, ast.FunctionDef)}
    if source.modules and not source.shell_text and _always_uses(source.modules[0].body, functions, set()):
        return True
    demanded = {check for node in nodes for check in _demands(node)}
    if _SHELL_CHECK.search(source.shell_text) or any(_is_check(node) and node not in demanded for node in nodes):
        return False
    return bool(demanded or _SHELL_USE.search(source.shell_text)) or any(map(_is_use, nodes))


def _always_uses(body: list[ast.stmt], functions: Mapping[str, ast.FunctionDef], seen: set[str]) -> bool:
    """Return whether statements use the variables outside any condition. Calls of the functions are followed."""
    for statement in body:
        if isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'":
            return _always_uses(statement.body, functions, seen)
        if isinstance(statement, ast.FunctionDef | ast.ClassDef):
            continue
        nodes = list(ast.walk(statement))
        if not any(isinstance(node, _CONDITIONS) for node in nodes):
            # A local function with the name of one of torch's may check the variables first.
            if any(_is_use(node) and last_name(node) not in functions for node in nodes):
                return True
            called = {last_name(node) for node in nodes if isinstance(node, ast.Call)} & functions.keys() - seen
            seen.update(called)
            if any(_always_uses(functions[name].body, functions, seen) for name in sorted(called)):
                return True
        if any(isinstance(node, ast.Return) for node in nodes):
            return False
    return False


def _is_use(node: ast.AST) -> bool:
    """Return whether an expression may fail without the variables."""
    if isinstance(node, ast.Call):
        return last_name(node) in _GROUP_STARTERS
    is_read = isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Load) and last_name(node.value) == "environ"
    return is_read and isinstance(node, ast.Subscript) and _text(node.slice) in _VARIABLES


def _is_check(node: ast.AST) -> bool:
    """Return whether code behaves differently without the variables, and does not fail."""
    match node:
        case ast.Compare(left=name, ops=[ast.In() | ast.NotIn()]):
            return _text(name) in _ONE_RANK
        case ast.Call(args=[name, *default]) if last_name(node) in {"get", "getenv"} and _text(name) in _ONE_RANK:
            default += [keyword.value for keyword in node.keywords]
            return not default or _text(default[0]) != _ONE_RANK[_text(name)]
        case ast.comprehension(iter=ast.Tuple(elts=names) | ast.List(elts=names)):
            return any(_text(name) in _ONE_RANK for name in names)
        case ast.Try(body=body, handlers=handlers):
            catching = [handler for handler in handlers if last_name(handler.type) in {"KeyError", "ValueError", ""}]
            falls_back = any(not _fails(handler.body) for handler in catching)
            return falls_back and any(_is_use(inner) for statement in body for inner in ast.walk(statement))
    return False


def _demands(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the checks in a statement whose only purpose is to fail, and those that fail: ``int(getenv("RANK"))``."""
    if isinstance(node, ast.Assert) or (isinstance(node, ast.If) and _fails(node.body)):
        refusal = ast.NotIn if isinstance(node, ast.Assert) else ast.In  # of a script that must not be a rank
        if not (isinstance(node.test, ast.Compare) and isinstance(node.test.ops[0], refusal)):
            yield from filter(_is_check, ast.walk(node.test))
    elif isinstance(node, ast.Call) and last_name(node) == "int":
        for argument in node.args:
            if isinstance(argument, ast.Call) and len(argument.args) + len(argument.keywords) == 1:
                yield from filter(_is_check, [argument])


def _fails(body: list[ast.stmt]) -> bool:
    last = body[-1]
    return isinstance(last, ast.Raise) or (isinstance(last, ast.Expr) and last_name(last.value) == "exit")


def _text(node: ast.expr) -> str:
    return str(node.value) if isinstance(node, ast.Constant) else ""
