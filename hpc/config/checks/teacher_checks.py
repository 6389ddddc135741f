"""Check the teacher of ``distill`` as far as possible without loading it."""

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from structlearn import methods
from structlearn.hpc.config.checks.problems import collect_problems
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.custom_code import IMPORT_PATH, missing_module_problem
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError


def names_function(teacher: str) -> bool:
    """Return whether a teacher is given as ``package.module:function``, and not as a folder."""
    return re.match(IMPORT_PATH, teacher) is not None and not Path(teacher).exists()


def _check_teacher(key: str, given: str) -> None:
    """Raise ConfigError unless the teacher is a finished run, or a function whose module can be found."""
    path, allowed = Path(given), "give the folder of a run that has ended, or module:function, which returns a model"
    if names_function(given):
        if problem := missing_module_problem(key, given):
            raise ConfigError(problem)
    elif not path.exists():
        raise ConfigError(f"{key}: there is no {given}; {allowed}")
    elif not path.is_dir():
        raise ConfigError(f"{key}: {given} is a file, from which no model can be built without code; {allowed}")
    elif load_frozen_config(path) is None:
        raise ConfigError(f"{key}: {given} holds no run (no config.yaml); {allowed}")
    elif (state := read_status(path).get("state", "not known")) != "done":
        raise ConfigError(
            f"{key}: the run in {given} has not ended (its state is {state}); let it end first: the same structlearn "
            f"train resumes it"
        )


def teacher_problems(config: Config) -> Iterator[str]:
    """Check the teacher, which a resumed run needs, too."""
    for number, each in enumerate(config.regularizers):
        if not isinstance(each, methods.distill):
            continue
        key, given = f"regularizers.{number}.teacher", str(each.teacher)
        if Path(given).resolve() == Path(config.run_dir).resolve():
            yield f"{key}: {given} is this run's own run_dir; give another run_dir"
        else:
            yield from collect_problems(partial(_check_teacher, key, given))
