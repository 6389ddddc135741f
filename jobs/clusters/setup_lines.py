"""`resources.setup` as lines of a batch script, in which a failing command ends the job and is named.

``set -e`` would not do. It ignores a failure before ``&&``, and it also applies inside ``module`` and the scripts that
activate environments, which are not written for it.
"""

import functools
import re
import shlex
from typing import Final

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.ranks.probes import run_with_timeout

_UNCHECKED: Final = re.compile(r"\s*(#|$|(\[\[?|test|command -v) .*&&)")
"""Comments, empty lines, and commands under a condition, which may well be false."""
_TIMEOUT_S: Final = 60.0


@functools.cache
def checked_setup_lines(setup: tuple[str, ...]) -> tuple[str, ...]:
    """Return each command, followed by a check of its exit code. A command may span lines, as an `if` does.

    Raises:
        ConfigError: bash cannot parse the lines.
    """
    script, pending, problem = [], [], ""
    for line in "\n".join(setup).splitlines():
        pending.append(line)
        command = "\n".join(pending)
        problem = _syntax_problem(command)
        if problem:
            continue
        script.append(command)
        if not _UNCHECKED.match(command):
            name = shlex.quote(" ".join(pending))
            script.append(f'(exit $?) || {{ echo "structlearn: resources.setup: exit code $? from" {name}; exit 1; }}')
        pending = []
    if pending:
        raise ConfigError(f"resources.setup: got {pending[0]!r}, which bash cannot read ({problem}); correct the line")
    return tuple(script)


def _syntax_problem(command: str) -> str:
    """Return why a text is no complete command; empty if it is one. Nothing is executed."""
    if command.endswith("\\"):
        return "it ends with a backslash"
    result = run_with_timeout(("/bin/bash", "--norc", "-O", "extglob", "-n", "-c", "--", command), _TIMEOUT_S, {})
    return result.err.partition("\n")[0].rpartition(": ")[2]  # an unfinished here-document is only a warning
