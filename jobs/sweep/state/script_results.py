"""Which of the values that a script has logged is the result of a finished run, for halving and searches."""

import contextlib
from pathlib import Path

from structlearn.arguments.selected_epoch import Rule, implied_answer
from structlearn.jobs.scripts.launch_file import ScriptLaunch


def script_answer(run_dir: Path, name: str, rule: Rule | None = None) -> str:
    """Return whether a run counts with the `best` or the `last` value of a name, under a new `rule` or else its own."""
    if rule:
        return rule.answer or implied_answer(name)
    with contextlib.suppress(OSError, ValueError):
        return ScriptLaunch.read(run_dir).answer or implied_answer(name)
    return implied_answer(name)
