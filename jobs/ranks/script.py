"""``structlearn.train``: train a run from a script or a notebook, in separate processes.

python -m structlearn.jobs.ranks.python_api PID CONFIG RANKS PROGRESS     is the subprocess that the call starts

The caller's process neither loads MPI nor changes its signal handlers. It validates the configuration, shows the run's
output, and reads the result from the run's folder.
"""

import codecs
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path, PurePath
from types import FunctionType
from typing import Any, Final, get_args

from structlearn.hpc.config.check import check
from structlearn.hpc.config.folder import CONFIG, RECORD, check_goes_on, configured, freeze, read_status, resumable
from structlearn.hpc.config.launcher import OUR_LAUNCHER, promise
from structlearn.hpc.config.paths import expanded
from structlearn.hpc.config.read import put, values_in
from structlearn.hpc.config.root import Progress
from structlearn.hpc.errors import IF_OUT_OF_MEMORY, STOPPED, ConfigError, RunError
from structlearn.hpc.output import say
from structlearn.hpc.signals import end_with_parent
from structlearn.jobs.ranks.launch import outside
from structlearn.jobs.ranks.train import over, result, start

_KEPT: Final = 1 << 16
"""Number of characters at the end of the output that are searched for an error message."""


def train(
    config: Mapping[str, Any] | str | Path | None = None,
    *,
    ranks: int = 1,
    progress: Progress = "auto",
    **keys: Any,
) -> dict[str, Any]:
    """Train one run, as ``structlearn train`` does, and return its summary.

    It works in a script, in a notebook and in a test::

        summary = structlearn.train("digits.yaml", ranks=2, epochs=3, **{"optimizer.lr": 0.1})
        print(summary["test_accuracy"])

    Training runs in separate processes, which can import the same modules as the caller. Calling it again with the same
    configuration resumes the run. If the calling process is killed, the run stops at a checkpoint.

    Args:
        config: the configuration, as a dict or as the path of a YAML file; None: all defaults.
        ranks: number of MPI ranks on this machine.
        progress: what to show while training: auto (a bar on a terminal and lines elsewhere), bar, plain or none.
        **keys: configuration keys, possibly dotted, that override those in `config`. As on the command line, a section
            is replaced as a whole.

    Returns:
        The JSON object of ``structlearn train --json``: `state`, `test_accuracy`, `run_dir` and more; and `record`, the
        path of the run's record.

    Raises:
        ConfigError: the configuration is invalid; nothing has been started.
        RunError: the run has failed.
        KeyboardInterrupt: Ctrl-C, or a notebook's stop button. The run has written a checkpoint, unless a second
            interrupt killed it.
    """
    _check_alone()
    if not isinstance(ranks, int) or isinstance(ranks, bool) or ranks < 1:
        raise ConfigError(f"ranks: got {ranks!r}; give 1 or more")
    if progress not in get_args(Progress):
        raise ConfigError(f"progress: got {progress!r}; give one of {', '.join(get_args(Progress))}")
    settled = configured(_values(config, keys))
    check(settled, ranks, ranks)
    if not over(Path(settled.run_dir)):
        check_goes_on(settled)
        freeze(settled)
    return _run(Path(settled.run_dir), ranks, progress)


def _check_alone() -> None:
    """Raise ConfigError if this process is itself a rank."""
    if OUR_LAUNCHER in os.environ:
        raise ConfigError(
            "structlearn.train was called by a rank of a run, which has imported the script that starts runs; put the "
            "functions that the configuration names into a file of their own, or the call under if __name__ == "
            '"__main__":'
        )
    if (launcher := promise()) is not None and launcher.binding:
        raise ConfigError(
            f"structlearn.train starts its own ranks, but this process is one of {launcher.ranks} that a launcher has "
            f"started ({launcher.variable}); start the script without mpiexec or srun, or use the command structlearn "
            f"train there"
        )


def _values(config: Mapping[str, Any] | str | Path | None, keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the plain values of a configuration, with `keys` applied as overrides."""
    if isinstance(config, Mapping):
        values = _plain(config)
    elif config is None or isinstance(config, str | Path):
        values = values_in(None if config is None else expanded(config))
    else:
        raise ConfigError(f"got {type(config).__name__}, but a configuration is a dict, or the path of a YAML file")
    for key, value in keys.items():
        put(values, key, _plain(value))
    return values  # type: ignore[no-any-return]


def _plain(value: Any) -> Any:
    """Convert a value to YAML's types: paths, functions and classes become names, numpy values become Python's."""
    match value:
        case Mapping():
            return {key: _plain(each) for key, each in value.items()}
        case list() | tuple():
            return [_plain(each) for each in value]
        case PurePath():
            return str(value)
        case type() | FunctionType():
            if value.__module__ == "__main__":
                raise ConfigError(
                    f"{value.__qualname__} is defined in this script or notebook, which the run does not load; put it "
                    f"into a file of its own, such as mine.py, and give 'mine:{value.__qualname__}'"
                )
            return f"{value.__module__}:{value.__qualname__}"
    return value.tolist() if hasattr(value, "tolist") else value


def _run(run_dir: Path, ranks: int, progress: str) -> dict[str, Any]:
    """Train the run whose configuration is frozen in a folder, and return its summary."""
    began = time.time()
    options = [str(os.getpid()), str(run_dir / CONFIG), str(ranks), progress]
    code, interrupts, said = _follow([sys.executable, "-m", __name__, *options], _environment(ranks))
    if interrupts:
        how = "ended at once" if interrupts > 1 else "stopped"
        goes_on = "go on from its last checkpoint" if resumable(run_dir) else "start over"
        raise KeyboardInterrupt(f"the run in {run_dir} has {how}; make the same call again to {goes_on}")
    status = read_status(run_dir)
    fresh = status.get("heartbeat", 0) >= began
    if code == 0 or (code == STOPPED and fresh and "error" not in status):
        return {**result(run_dir), "record": str(run_dir / RECORD)}
    _, known, message = f"\n{said}".rpartition("\nstructlearn: ")
    if fresh and "error" in status:
        message = status["error"]
    elif not known:
        message = f"{run_dir}: the run has ended with exit code {code}, and did not say why; see its output"
        message += f". {IF_OUT_OF_MEMORY}" if code == -signal.SIGKILL else ""
    raise (ConfigError if code == ConfigError.exit_code else RunError)(message.strip())


def _environment(ranks: int) -> dict[str, str]:
    """Return the run's environment, in which its processes have the same import path as this one."""
    path = os.pathsep.join(os.path.abspath(folder) for folder in sys.path)  # noqa: PTH100 - an empty text is this folder
    return outside(os.environ) | {"PYTHONPATH": path, "PYTHONSAFEPATH": "1", OUR_LAUNCHER: str(ranks)}


def _follow(program: list[str], environment: Mapping[str, str]) -> tuple[int, int, str]:
    """Run a program and show its output. Return its exit code, the number of interrupts, and the end of its output.

    On a terminal, the program writes to standard output directly, so that it can draw a progress bar. A notebook shows
    only what this process writes. The program gets its own process group; otherwise a terminal's Ctrl-C would reach it
    in addition to the signal sent from here.
    """
    pipe = subprocess.PIPE
    direct = sys.stdout is sys.__stdout__
    outputs = {"stdout": None, "stderr": pipe} if direct else {"stdout": pipe, "stderr": subprocess.STDOUT}
    decoder, said, interrupts = codecs.getincrementaldecoder("utf-8")("replace"), "", 0
    with subprocess.Popen(program, env=environment, stdin=subprocess.DEVNULL, process_group=0, **outputs) as child:
        read, out = (child.stderr, sys.stderr) if direct else (child.stdout, sys.stdout)
        assert read is not None
        while True:
            try:
                while content := os.read(read.fileno(), _KEPT):
                    text = decoder.decode(content)
                    said = (said + text)[-_KEPT:]
                    out.write(text)
                    out.flush()
                return child.wait(), interrupts, said
            except KeyboardInterrupt:
                interrupts += 1
                child.send_signal(signal.SIGTERM if interrupts == 1 else signal.SIGKILL)
            except BaseException:  # for example, the output cannot be written
                child.terminate()
                raise


def main() -> int:
    """Train as the command line does, and stop if the parent process exits."""
    parent, config, ranks, progress = sys.argv[1:]
    end_with_parent(int(parent), signal.SIGTERM)
    try:
        return start(
            Path(config), (), ranks=int(ranks), progress=progress, as_json=False, print_config=False, print_schema=False
        )
    except RunError as error:
        say(f"structlearn: {error}", sys.stderr)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
