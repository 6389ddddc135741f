"""Put `structlearn.optimizer` into a script, and count the changed lines."""

import ast
import difflib
from collections.abc import Sequence
from typing import Final

OPTIMIZER_CALLS: Final = ("Adadelta", "Adam", "AdamW", "SGD", "configure_optimizers")


def with_structlearn(source: str, models: Sequence[str]) -> str:
    """Return the source with an import, and with each call that makes an optimizer replaced.

    Args:
        source: The script.
        models: The variable that holds the model, for each such call in the order of the lines.
    """
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    calls = [node for node in nodes if ast.unparse(node.func).endswith(OPTIMIZER_CALLS)]
    edited = source
    for call, model in zip(sorted(calls, key=lambda call: call.lineno), models, strict=True):
        text = ast.get_source_segment(source, call)
        assert text is not None
        edited = edited.replace(text, f"structlearn.optimizer({model})")
    return edited.replace("\nimport torch\n", "\nimport torch\nimport structlearn\n", 1)


def changed_lines(before: str, after: str) -> tuple[int, int]:
    """Return how many lines the diff adds and removes."""
    signs = [line[0] for line in difflib.ndiff(before.splitlines(), after.splitlines())]
    return signs.count("+"), signs.count("-")
