"""``structlearn.train``: train a run from a script or a notebook.

python -m structlearn.jobs.ranks.python_api PID CONFIG RANKS PROGRESS     is the subprocess that the call starts

The caller's process neither loads MPI nor changes its signal handlers. It validates the configuration, shows the run's
output, and reads the result from the run's folder. Only a run from objects trains there (``hpc/in_process/``).
"""

import codecs
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, get_args

from structlearn.arguments.user_paths import expand_user_path
from structlearn.hpc.code_copy.overlay.programs import OVERLAY_VARIABLE, STARTUP_FOLDER
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.checks.exchange_warnings import compression_warnings
from structlearn.hpc.config.frozen_config import check_can_resume, freeze_config, resolve_run_config
from structlearn.hpc.config.loading import load_raw_values
from structlearn.hpc.config.overrides import check_one_length, set_dotted_key
from structlearn.hpc.config.python_values import convert_argument, find_objects
from structlearn.hpc.config.required_keys import check_required_keys
from structlearn.hpc.config.run_config import Config, ProgressMode
from structlearn.hpc.machine.launcher import RANKS_VARIABLE, detect_launch
from structlearn.hpc.machine.thread_binding import restore_cores, unset_binding_variables, without_binding_variables
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_FILE, is_resumable, read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, OUT_OF_MEMORY_ADVICE, ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import ENDED_BY_SIGNAL, end_with_parent
from structlearn.jobs.ranks.mpi_launch import without_launcher_variables
from structlearn.jobs.ranks.start_training import (
    check_unchanged,
    is_done_without_checkpoint,
    run_training,
    summary_from_status,
)

_SHORT_KEYS: Final = {"batch_size": "data.batch_size", "lr": "optimizer.lr"}
_TAIL_CHARS: Final = 1 << 16
"""Number of characters at the end of the output that are searched for an error message."""


def train(
    config: Mapping[str, Any] | str | Path | None = None,
    *,
    ranks: int = 1,
    progress: ProgressMode = "auto",
    **keys: Any,
) -> dict[str, Any]:
    """Train one run, as ``structlearn train`` does, and return its summary.

    It works in a script, in a notebook and in a test. The same call again resumes the run, or reports that it is done.
    A name or a method may stand for its section: `optimizer="auto"`, `pruning=methods.budget(flops=0.5)`.

    Without objects, training runs in separate processes. They can import the same modules as the caller, but do not see
    what the script or notebook itself defines. If the calling process is killed, the run stops at a checkpoint. Under
    mpiexec or srun with several ranks, use the command instead.

    **With objects**, one rank trains in this process, whose generators and torch settings are restored afterwards.

    - `model` is a module. The run trains a copy, starting from its weights: **the object is not changed**, and
      :func:`load` returns the result. A run that has begun ignores the weights of later calls, and refuses another
      architecture or other data. To compile the model, set `compute.compile`.
    - `data` is a Dataset, `(inputs, targets)`, a dict of these under `train`, `valid` and `test`, or anything else that
      a custom data function may return. Missing splits are held out. Of each DataLoader, the run takes the dataset and
      the collate function. It takes the batch size of training, and always shuffles.
      As in your own loop, your model gets the inputs and your loss the targets as they were collated, but with
      float32 for float64 unless that is the model's type. The keys `data.convert_inputs`, `data.encode_targets` and
      `data.standardize_targets` ask for more.
    - Options go beside the object: `data={"name": dataset, "test": 0}`, `model={"name": net, "freeze": ["0.*"]}`.
    - `loss`, `task`, `metrics`, `callbacks` and a teacher may be objects too, or functions and classes of the notebook.
      A resumed run compares only the names of your own.

    Args:
        config: the configuration, as a dict or as the path of a YAML file; None: all defaults.
        ranks: number of MPI ranks on this machine.
        progress: what to show while training: auto (a bar on a terminal and lines elsewhere), bar, plain or none.
        **keys: configuration keys, possibly dotted, that override those in `config`. As on the command line, a section
            is replaced as a whole. `batch_size` and `lr` are short for `data.batch_size` and `optimizer.lr`. A
            rate needs the name of its optimizer: `optimizer="adamw", lr=1e-3`.

    Returns:
        The JSON object of ``structlearn train --json``: `state`, `test_accuracy`, `run_dir` and more; and `record`, the
        path of the run's record.

    Raises:
        ConfigError: the configuration is invalid; nothing has been started.
        RunError: the run has failed.
        KeyboardInterrupt: Ctrl-C, or a notebook's stop button. The run has written a checkpoint, unless a second
            interrupt killed it.

    Example:
        >>> import structlearn
        >>> summary = structlearn.train({"run_dir": "runs/digits"}, epochs=3, batch_size=64, progress="none")
        >>> summary["state"], summary["test_accuracy"] > 0.8
        ('done', True)
        >>> scores = structlearn.evaluate("runs/digits")
        >>> predictions = structlearn.predict("runs/digits")
        >>> len(predictions["class"]) == scores["test_samples"]
        True
        >>> import torch
        >>> net, x = torch.nn.Linear(4, 2), torch.randn(500, 4)
        >>> data = torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())
        >>> structlearn.train(model=net, data=data, optimizer="auto", epochs=3, run_dir="r", progress="none")["state"]
        'done'
    """
    values = _config_values(config, keys)
    if not isinstance(ranks, int) or isinstance(ranks, bool) or ranks < 1:
        raise ConfigError(f"ranks: got {ranks!r}; give 1 or more")
    if progress not in get_args(ProgressMode):
        raise ConfigError(f"progress: got {progress!r}; give one of {', '.join(get_args(ProgressMode))}")
    has_objects = _check_objects(values, ranks)
    _check_not_a_rank()
    restore_cores()
    if has_objects:
        with without_binding_variables():
            from structlearn.hpc.in_process.object_run import train_objects

        return _summary(train_objects(values, progress, _check_start))
    settled = resolve_run_config(values)
    check_config(settled, ranks, ranks)
    check_required_keys(settled, values)
    for warning in compression_warnings(settled, values):
        print_notice(warning)
    if not is_done_without_checkpoint(Path(settled.run_dir)):
        check_can_resume(settled)
        freeze_config(settled)
    elif not Path(settled.run_dir, CONFIG_FILE).exists():  # only its record is left
        check_unchanged(settled)
        freeze_config(settled)
    return _train_in_subprocess(Path(settled.run_dir), ranks, progress)


def _check_objects(values: dict[str, Any], ranks: int) -> bool:
    """Return whether the values hold objects. Raises ConfigError if other processes would need them."""
    objects = {key: given for key, _, given in find_objects(values)}
    instances = [key.removesuffix(".name") for key, given in objects.items() if not given.is_definition]
    if objects and not instances:
        name = next(iter(objects.values())).value.__name__
        raise ConfigError(
            f"{name} is defined in this script or notebook, which the run does not load; put it into a file of its "
            f"own, such as mine.py, and give 'mine:{name}'. Or, on one rank, give the model or the data as an object"
        )
    launcher = detect_launch()
    if instances and (ranks > 1 or (launcher is not None and launcher.has_peers)):
        raise ConfigError(
            f"{', '.join(instances)}: an object can be given to one rank only; for several ranks, name a function that "
            f"returns it, in a file of its own: model='mine:build' for build() in mine.py"
        )
    return bool(instances)


def _check_start(config: Config) -> bool:
    """Check a run of one rank, and return whether it has to start. Raises ConfigError."""
    check_config(config, 1, 1)
    if is_done_without_checkpoint(Path(config.run_dir)):
        check_unchanged(config)
        return False
    check_can_resume(config)
    return True


def _summary(run_dir: Path) -> dict[str, Any]:
    return {**summary_from_status(run_dir), "record": str(run_dir / RECORD_FILE)}


def _check_not_a_rank() -> None:
    """Raise ConfigError if this process is itself a rank."""
    if RANKS_VARIABLE in os.environ:
        raise ConfigError(
            "structlearn.train was called by a rank of a run, which has imported the script that starts runs; put the "
            "functions that the configuration names into a file of their own, or the call under if __name__ == "
            '"__main__":'
        )
    if (launcher := detect_launch()) is not None and launcher.has_peers:
        raise ConfigError(
            f"structlearn.train starts its own ranks, but this process is one of {launcher.ranks} that a launcher has "
            f"started ({launcher.variable}); start the script without {launcher.torch_launcher or 'mpiexec or srun'}, "
            f"or use the command structlearn train there"
        )


def _config_values(config: Mapping[str, Any] | str | Path | None, keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the plain values of a configuration, with `keys` applied as overrides."""
    if isinstance(config, Mapping):
        values = {key: convert_argument(key, value) for key, value in config.items()}
    elif config is None or isinstance(config, str | Path):
        values = load_raw_values(None if config is None else expand_user_path(config))
    else:
        raise ConfigError(
            f"got {type(config).__name__}, but a configuration is a dict, or the path of a YAML file; "
            "objects go by keyword: model=..., data=..."
        )
    check_one_length(key for key, value in keys.items() if value is not None)
    for key, value in keys.items():
        if key not in _SHORT_KEYS:
            set_dotted_key(values, key, convert_argument(key, value))
    for short, key in _SHORT_KEYS.items():  # last, because `data` and `optimizer` replace their whole sections
        if short in keys:
            set_dotted_key(values, key, convert_argument(key, keys[short]))
    return values


def _train_in_subprocess(run_dir: Path, ranks: int, progress: str) -> dict[str, Any]:
    """Train the run whose configuration is frozen in a folder, and return its summary."""
    began = time.time()
    options = [str(os.getpid()), str(run_dir / CONFIG_FILE), str(ranks), progress]
    code, interrupts, output_tail = _run_and_stream(
        [sys.executable, "-m", __name__, *options], _subprocess_environment(ranks)
    )
    if interrupts:
        how = "ended at once" if interrupts > 1 else "stopped"
        action = "resume from its last checkpoint" if is_resumable(run_dir) else "start over"
        raise KeyboardInterrupt(f"the run in {run_dir} has {how}; make the same call again to {action}")
    status = read_status(run_dir)
    fresh = status.get("heartbeat", 0) >= began
    is_stop = "error" not in status or status.get("ended_by") == ENDED_BY_SIGNAL
    if code == 0 or (code == EXIT_STOPPED and fresh and is_stop):
        return _summary(run_dir)
    _, known, message = f"\n{output_tail}".rpartition("\nstructlearn: ")
    if fresh and "error" in status:
        message = status["error"]
    elif not known:
        message = f"{run_dir}: the run has ended with exit code {code}, without an error message; see its output"
        message += f". {OUT_OF_MEMORY_ADVICE}" if code == -signal.SIGKILL else ""
    raise (ConfigError if code == ConfigError.exit_code else RunError)(message.strip())


def _subprocess_environment(ranks: int) -> dict[str, str]:
    """Return the run's environment, in which its processes have the same import path as this one."""
    path = os.pathsep.join(os.path.abspath(folder) for folder in sys.path)  # noqa: PTH100 - an empty text is this folder
    if OVERLAY_VARIABLE in os.environ:  # this is a script of a sweep, and they must read the submitted code too
        path = os.pathsep.join([STARTUP_FOLDER, path])
    return without_launcher_variables(os.environ) | {
        "PYTHONPATH": path,
        "PYTHONSAFEPATH": "1",
        RANKS_VARIABLE: str(ranks),
    }


def _run_and_stream(program: list[str], environment: Mapping[str, str]) -> tuple[int, int, str]:
    """Run a program and show its output. Return its exit code, the number of interrupts, and the end of its output.

    On a terminal, the program writes to standard output directly, so that it can draw a progress bar. A notebook shows
    only what this process writes. The program gets its own process group; otherwise a terminal's Ctrl-C would reach it
    in addition to the signal sent from here.
    """
    pipe = subprocess.PIPE
    direct = sys.stdout is sys.__stdout__
    outputs = {"stdout": None, "stderr": pipe} if direct else {"stdout": pipe, "stderr": subprocess.STDOUT}
    decoder, output_tail, interrupts = codecs.getincrementaldecoder("utf-8")("replace"), "", 0
    with subprocess.Popen(program, env=environment, stdin=subprocess.DEVNULL, process_group=0, **outputs) as child:
        read, out = (child.stderr, sys.stderr) if direct else (child.stdout, sys.stdout)
        assert read is not None
        while True:
            try:
                while content := os.read(read.fileno(), _TAIL_CHARS):
                    text = decoder.decode(content)
                    output_tail = (output_tail + text)[-_TAIL_CHARS:]
                    out.write(text)
                    out.flush()
                return child.wait(), interrupts, output_tail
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
    unset_binding_variables()
    try:
        return run_training(Path(config), (), ranks=int(ranks), progress=progress)
    except RunError as error:
        print_notice(str(error))
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
