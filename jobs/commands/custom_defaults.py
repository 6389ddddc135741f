"""Ask custom code for the defaults of its options, in a child process, so that this one needs no torch."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.code_use import code_uses
from structlearn.jobs.commands.submit_code_check import TIMEOUT_S
from structlearn.jobs.ranks.probes import python_command, run_with_timeout
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.training_runs import SweepRun

_MARK: Final = "structlearn-defaults:"
_PROGRAM: Final = f"""
import json, pkgutil, sys
request, *sys.path[:] = sys.argv[1:]
del sys.argv[1:]
sys.dont_write_bytecode = True
from structlearn.arguments.signatures import read_signature
defaults = []
for name, option in json.loads(request):
    try:
        default = read_signature(pkgutil.resolve_name(name)).parameters[option].default
    except Exception:
        default = None
    defaults.append(default if type(default) in (int, float) else None)
print("\\n{_MARK}" + json.dumps(defaults))
"""


def find_custom_defaults(wanted: Sequence[tuple[Run, str]]) -> list[Any]:
    """Return the number that the signature of a run's custom code gives a dotted key, for each pair; else None."""
    options = [_find_option(run, key) for run, key in wanted]
    distinct = list(dict.fromkeys(filter(None, options)))
    defaults: dict[tuple[str, str] | None, Any] = {}
    if distinct:
        command = [*python_command(_PROGRAM, 2 * TIMEOUT_S), json.dumps(distinct), *sys.path, str(Path.cwd())]
        _, is_answered, answer = run_with_timeout(command, TIMEOUT_S).out.rpartition(_MARK)
        if is_answered:
            defaults = dict(zip(distinct, json.loads(answer.partition("\n")[0]), strict=True))
    return [defaults.get(option) for option in options]


def _find_option(run: Run, key: str) -> tuple[str, str] | None:
    """Return the custom function or class that gets a key, and the option's name there."""
    if not isinstance(run, SweepRun) or run.resources.python:  # another Python may have another version of it
        return None
    for use in code_uses(run.config):
        if key.startswith(f"{use.key}."):
            return use.name, key.removeprefix(f"{use.key}.").removeprefix("options.")
    return None
