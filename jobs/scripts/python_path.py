"""Find in a shell's text whether a Python may start without the run's ``PYTHONPATH``.

shlex does not serve: it takes the # of ``$#`` for a comment, and fails on the unpaired quotes of a here-document.
"""

import re
from typing import Final

_QUOTED: Final = r""""(?:\\.|[^"\\\n])*"|'[^'\n]*'|\\."""
_COMMENT: Final = re.compile(rf"({_QUOTED})|(?<![^\s;&|])#.*")
_SUBSTITUTED: Final = r"\$\((?:[^()\n]|\([^()\n]*\))*\)|\$\{[^}\n]*\}|`[^`\n]*`"
_ASSIGNMENT: Final = re.compile(
    rf"""(?P<quote>["'])?(?<![\w{{])PYTHONPATH=(?P<word>(?:(?(quote)(?!(?P=quote)))(?:{_QUOTED}|{_SUBSTITUTED}|[^\s;&|]))*)"""
)
"""A quote before the name ends the assigned word where it closes."""
_OWN_VALUE: Final = re.compile(r"\$[{(]?PYTHONPATH\b")
_REMOVAL: Final = re.compile(
    r"""\b(unset|export[ ]+-n)\b[^\n;&|]*[ \t"']PYTHONPATH\b
    | \benv\b[^\n;&|]*[ ](-u[ ]*|--unset[ =])["']?PYTHONPATH\b
    | \benv[ ]+(-i|-|--ignore-environment)[ ]
    | \bpython[\d.]*([ ]+-[bBdOPqsuv]+)*[ ]+-[bBdOPqsuv]*[EIS]""",
    re.VERBOSE,
)


def replaces_python_path(text: str) -> bool:
    """Return whether a command or a shell script replaces or removes the variable, or lets a Python ignore it."""
    code = _COMMENT.sub(r"\1", text).replace("\\\n", " ")
    return bool(_REMOVAL.search(code)) or not all(
        _OWN_VALUE.search(assignment["word"]) for assignment in _ASSIGNMENT.finditer(code)
    )
