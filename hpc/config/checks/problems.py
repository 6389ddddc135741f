"""Adapt checks that raise ConfigError to those that yield their problems, so that all are reported at once."""

from collections.abc import Callable, Iterator

from structlearn.hpc.runtime.errors import ConfigError


def collect_problems(run_check: Callable[[], object]) -> Iterator[str]:
    """Run a check that raises ConfigError, and yield its problems."""
    try:
        run_check()
    except ConfigError as error:
        yield from error.problems
