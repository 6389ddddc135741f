"""Attempts of a script in this process, as its supervisor would start them."""

import os
import signal
from unittest.mock import patch

import structlearn
from structlearn.hpc.script.protocol import ScriptLog, begin_attempt


class Killed(BaseException):
    """Stands for SIGKILL."""


def make_run(run_dir, config="command: python train.py\n"):
    run_dir.mkdir(parents=True, exist_ok=True)
    (run_dir / "config.yaml").write_text(config)
    return run_dir


def attempt(run_dir, script, rung=0):
    """Run a function as a script; return its result, or why it did not end: rung, signal or killed."""
    if not (run_dir / "config.yaml").exists():
        make_run(run_dir)
    handlers = {each: signal.signal(each, signal.SIG_DFL) for each in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)}
    structlearn.job.cache_clear()
    with patch.dict(os.environ, begin_attempt(run_dir, rung)), patch("structlearn.hpc.script.job.atexit") as atexit:
        try:
            result = script()
        except SystemExit as end:
            result = ScriptLog(run_dir).stop_reason(end.code)
        except Killed:
            return "killed"
        finally:
            structlearn.job.cache_clear()
            for number, handler in handlers.items():
                signal.signal(number, handler)
    for call in atexit.register.call_args_list:
        call.args[0]()
    return result


def tables(run_dir):
    """Return the rows of epochs and of steps, without their times."""
    return [
        [{name: value for name, value in row.items() if name != "seconds"} for row in table]
        for table in ScriptLog(run_dir).tables()
    ]


def interrupt(how):
    """Kill the script, or send it a signal."""
    if how == "kill":
        raise Killed
    signal.raise_signal(how)
