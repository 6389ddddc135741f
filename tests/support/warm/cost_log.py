"""The files in which ``cost_plugin.py``, and the processes that are forked for a test, log what the test costs."""

import atexit
import contextlib
import json
import os
from pathlib import Path

LOG_VARIABLE = "PYTEST_COST_LOG"
"""The path, without a suffix, of the files of the pytest process that has started this one."""
CASES_SUFFIX = ".jsonl"
"""That file has a line of JSON for each case."""
FORKED_SUFFIX = ".forked"
"""That file has a line with the CPU seconds of each forked process."""
RUNNING_SUFFIX = ".running"
"""That file names the running case, if its lines are recorded."""
_ROOT = Path(__file__).resolve().parents[3]


def read_cases(folder):
    """Return what the pytest processes of one step have logged, as a dict for each case."""
    return [json.loads(line) for file in sorted(folder.glob(f"*{CASES_SUFFIX}")) for line in _lines(file)]


def forked_seconds(folder):
    """Return the CPU time of the processes that were forked for one step, and of their parents."""
    return sum(float(line) for file in folder.glob(f"*{FORKED_SUFFIX}") for line in _lines(file))


def _lines(file):
    return file.read_text(encoding="utf-8").splitlines()


def log_warm_up():
    """Log the CPU time that a parent has taken so far. It counts in the totals, but for no case."""
    if LOG_VARIABLE in os.environ:
        file = Path(os.environ[LOG_VARIABLE]).with_name(f"parent-{os.getpid()}{FORKED_SUFFIX}")
        file.write_text(f"{sum(os.times()[:4])}\n", encoding="utf-8")


def log_forked_process(environ, usage):
    """Charge the CPU time of a process that has ended to the pytest process that it was forked for."""
    if LOG_VARIABLE in environ:
        with contextlib.suppress(FileNotFoundError), open(environ[LOG_VARIABLE] + FORKED_SUFFIX, "a") as file:
            print(usage.ru_utime + usage.ru_stime, file=file)


def line_recorder():
    """A ``coverage.Coverage`` for the package's source, or None if no lines are wanted."""
    if not os.environ.get("PYTEST_LINES") or LOG_VARIABLE not in os.environ:
        return None
    import coverage

    recorder = coverage.Coverage(
        data_file=os.environ[LOG_VARIABLE] + ".lines",
        data_suffix=True,
        config_file=False,
        include=[f"{_ROOT}/{folder}/*" for folder in ("structlearn", "hpc", "jobs", "analysis")],
    )
    recorder.set_option("run:disable_warnings", ["no-data-collected", "trace-changed"])
    return recorder


def record_lines_of_forked_process():
    """Record the lines that this process runs under the name of the running case."""
    try:
        with open(os.environ[LOG_VARIABLE] + RUNNING_SUFFIX) as file:
            case = file.read()
    except KeyError, FileNotFoundError:
        return
    recorder = line_recorder()
    if recorder is None:
        return
    recorder.start()
    recorder.switch_context(case)
    atexit.register(_save_lines, recorder)


def _save_lines(recorder):
    from coverage import CoverageException

    with contextlib.suppress(CoverageException):  # a test may have limited the size of this process's files
        recorder.save()
