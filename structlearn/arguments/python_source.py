"""Parse the source of a user's script, which may run in a newer Python than structlearn does."""

import ast
import re
import warnings
from typing import Final

_LAZY_KEYWORD: Final = re.compile(rb"^([ \t]*)lazy[ \t]+(?=(?:import|from)\b)", re.MULTILINE)


def parse_python(source: bytes) -> ast.Module:
    """Parse a script without warnings about its code. Raises SyntaxError, or ValueError for null bytes."""
    with warnings.catch_warnings(action="ignore"):
        try:
            return ast.parse(source)
        except SyntaxError:  # Python 3.14 does not know the `lazy import` of 3.15
            return ast.parse(_LAZY_KEYWORD.sub(rb"\1", source))
