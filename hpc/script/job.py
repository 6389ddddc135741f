"""``structlearn.job()``: what a script of a sweep calls to log, to save and load, and to learn when to stop."""

import atexit
import os
import signal
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, cached_property, partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from structlearn.hpc.config.halving_rung import ENDED_BY_RUNG, requested_rung
from structlearn.hpc.library_warnings import keep_logged_warnings
from structlearn.hpc.run_folder import CONFIG_COPY, MESSAGES_DIR, STOP_FILE
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.hpc.runtime.stop_signals import ENDED_BY_SIGNAL
from structlearn.hpc.script.loader_workers import protect_loader_workers
from structlearn.hpc.script.protocol import ATTEMPT_VARIABLE, RUN_DIR_VARIABLE
from structlearn.hpc.script.ranks import ScriptRanks
from structlearn.hpc.script.row_writer import RowWriter, check_position, check_values

if TYPE_CHECKING:
    from structlearn.hpc.script.script_objects import ScriptObjects

_WARNING_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)
_SWEEP_KEYS: Final = frozenset({"command", "loggers", "run_dir"})
"""Keys of a run's configuration that are not values for the script."""
_OWN: Final = "structlearn job"
"""The entry of a checkpoint with the generators, the positions in the log and in the loop, and notes on containers."""


@cache
def job() -> Job:
    """Return the :class:`Job` of this script. Every call returns the same one.

    With it, a script is resumed after a preemption, takes part in halving, and appears in the report.
    Outside a sweep the script runs as before: nothing is written or loaded, and no signal handler is installed.

    Example:
        >>> import structlearn, torch
        >>> model = torch.nn.Linear(4, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> job = structlearn.job()
        >>> for epoch in job.epochs(10, model=model, optimizer=optimizer):  # in place of range(10)
        ...     loss = model(torch.randn(8, 4)).square().mean()
        ...     loss.backward()
        ...     optimizer.step()
        ...     optimizer.zero_grad()
        ...     job.log(train_loss=loss)
        >>> epoch
        9
    """
    run_dir = os.environ.get(RUN_DIR_VARIABLE)
    return Job(Path(run_dir) if run_dir else None)


class Job:
    """A script's view of its run. Get it from :func:`job`.

    On several ranks, every rank must call :meth:`epochs`, :meth:`load`, :meth:`save`, :meth:`should_stop` and
    :meth:`exit`, after `init_process_group` if the script calls it. For :meth:`log`, rank 0 is enough. The ranks agree
    through a gloo group of their own, through mpi4py if the script has imported it, or else through files. A rank waits
    30 minutes for the others, and one minute in the first :meth:`save`. A run resumes only on the same number of ranks.

    A resumed script ends bit-identical, with shuffling and dropout, if its kernels are deterministic and it passes in
    all state that changes. Note that:

    - A DataLoader's own `generator` is such state. With `persistent_workers`, the workers' generators cannot be saved.
    - DistributedDataParallel regroups its gradients after the first step of each start. On more than two ranks that can
      change the last bits.
    - A script has one resumable loop. Sharded tensors (FSDP) cannot be saved.

    In a sweep, the workers of a DataLoader survive a SIGTERM that reaches all processes. Call :func:`job` before the
    script starts any worker, also one of a Pool: under `forkserver`, Python's default start method, the first worker
    starts the parent of all later ones. Otherwise the script can still save after its current step, but cannot finish
    its epoch. As outside a sweep, a script with workers needs ``if __name__ == "__main__":`` around its training.

    Attributes:
        run_dir: the run's folder, also for the script's own files; None outside a sweep.
        config: the run's values from the sweep file, such as `lr` and `seed`; empty outside a sweep.
    """

    def __init__(self, run_dir: Path | None) -> None:
        self.run_dir, self.config = run_dir, _read_config(run_dir) if run_dir else {}
        folder = run_dir or Path()
        self._ranks = ScriptRanks(folder / MESSAGES_DIR / os.environ.get(ATTEMPT_VARIABLE, ""))
        self._rows = RowWriter(folder)
        self._signalled = self._listening = self._has_looped = self._has_saved = False
        self._reason, self._rung, self._finished_epochs = "", 0, 0
        self._loop_epoch: int | None = None
        self._logged_epochs = 0
        """Under halving, the epochs that the run has reached. Only rank 0 knows them."""
        if run_dir is not None:
            rung, epochs = requested_rung(), self.config.get("epochs")
            self._rung = 0 if isinstance(epochs, int) and rung >= epochs else rung
            self._handle_signals(_WARNING_SIGNALS)  # by default they would end the script
            protect_loader_workers(lambda: self._signalled)
            atexit.register(self._rows.flush)
            keep_logged_warnings(run_dir, lambda: self.rank == 0)

    @property
    def rank(self) -> int:
        """This process's rank, under torchrun, srun or mpiexec."""
        return self._ranks.rank

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return self._ranks.size

    @cached_property
    def _objects(self) -> "ScriptObjects":
        from structlearn.hpc.script.script_objects import ScriptObjects  # loads torch

        return ScriptObjects()

    def epochs(self, epochs: int, /, **state: Any) -> Iterator[int]:
        """Yield the numbers of ``range(epochs)`` that are left to train.

        It loads the last checkpoint before the first epoch, and saves one after each. If the script should stop, it
        exits between two epochs, so code after the loop runs only when the training is complete.

        Args:
            epochs: the number of epochs of the whole run.
            **state: all that changes from epoch to epoch, as for :meth:`save`. It is restored in place, so a number
                must be in a dict or a list.
        """
        if self.run_dir is None:
            yield from range(epochs)
            return
        from structlearn.hpc.script.script_objects import check_restorable

        check_restorable(state)
        self.begin_loop()
        restored = self.load(**state)
        for name, item in state.items():
            if item is not None and restored[name] is not item:
                raise RunError(
                    f"job.epochs: {name} cannot take its saved state in place, which has another shape or type; "
                    f"pass it in a dict or a list"
                )
        first = self._rows.epoch = self._logged_epochs = self._finished_epochs
        try:
            for epoch in range(first, epochs):
                if self.should_stop():
                    self.exit()
                self._loop_epoch = epoch + 1
                yield epoch
                self.log()
                self._finished_epochs = epoch + 1
                self._write_checkpoint(self.run_dir, state)
        finally:
            self._loop_epoch = None

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Add numbers to the record: ``job.log(epoch=3, valid_loss=0.2)`` or ``job.log({"val/acc": 0.9}, epoch=3)``.

        Values may be tensors or numpy scalars; None is skipped. Only rank 0's are recorded. Two names are special:

        - `epoch`: the epoch that has just finished, counted from 0 or from 1. In :meth:`epochs` it is the current one.
        - `step`: without an `epoch`, the values go into the table of steps. This does not wait for the device.

        With neither, the values belong to the current or last epoch. In a script that never gives an epoch, a repeated
        name begins the next one. Steps may wait in memory for up to 5 s, and a kill loses those.

        After a requeue, :meth:`load` discards the rows after its checkpoint. With checkpoints of your own, each name
        replaces its values from the epoch or step at which it is logged again. Give `epoch` then: without it, a restart
        may look like a continuation, and the run gets a warning.

        Each row gets `seconds`: the time since the command was started, as if it had never been interrupted. The names
        `samples`, `tokens`, `network_bytes` and `train_seconds` are costs. Log them as totals from the run's start,
        over all ranks.

        Halving counts epochs, so a script that trains by steps should number its evaluations as epochs. A script that
        has not stopped at its rung ends here, when it logs a later epoch. Without checkpoints, it starts from the
        beginning if it is promoted.

        Raises:
            TypeError: a value is not a single number.
            ValueError: `epoch` or `step` is not a whole number from 0.
        """
        values = {name: value for name, value in {**(values or {}), **named}.items() if value is not None}
        epoch, step = (check_position(name, values.pop(name, None)) for name in ("epoch", "step"))
        check_values(values)
        if self.run_dir is None or self.rank > 0:
            return
        if self._loop_epoch is not None and (epoch is not None or step is None):
            epoch = self._loop_epoch
        elif epoch is not None:
            epoch = self._rows.count_from_one(epoch)
        self._rows.add_row(values, epoch, step)
        if self._rung and (epoch is not None or step is None):
            self._logged_epochs = self._rows.epochs_of_run(self._rung)
            if self._rung < self._logged_epochs:
                self._exit_alone(ENDED_BY_RUNG)

    def should_stop(self) -> bool:
        """Return whether to save and exit now: the job is preempted, out of time or cancelled, or is at its rung.

        All ranks get the same result from the same call. It may be called after every step.
        """
        if self.run_dir is None:
            return False
        self._listen()
        if not self._reason:
            own = ENDED_BY_SIGNAL if self._signalled or (self.rank == 0 and (self.run_dir / STOP_FILE).exists()) else ""
            at_rung = 0 < self._rung <= self._logged_epochs
            votes = self._ranks.all_gather(ENDED_BY_RUNG if at_rung else own, "agree on a stop")
            self._reason = next(filter(None, votes), "")
            if self._reason and self.rank == 0:
                self._rows.write_event("told", reason=self._reason)
        return bool(self._reason)

    def save(self, **state: Any) -> None:
        """Write a checkpoint, without pickle. A kill at any moment leaves the previous one intact.

        Each rank's state is kept, with the global random number generators of torch (CPU and current GPU), numpy and
        Python. The last two checkpoints are kept, and a damaged one is skipped.

        Args:
            **state: objects with `state_dict` (models, optimizers, schedulers, gradient scalers), random number
                generators, tensors, arrays, numbers and text; also in dicts, lists, tuples, deques and sets.

        Raises:
            TypeError: something can only be stored with pickle.
            RunError: the checkpoint could not be written.
        """
        if self.run_dir is None:
            return
        if not self._has_saved:
            self._ranks.require_all("job.save")
            self._has_saved = True
        self._write_checkpoint(self.run_dir, state)

    def _write_checkpoint(self, run_dir: Path, state: Mapping[str, Any]) -> None:
        from structlearn.hpc.script.checkpoints import get_rng_states, save_checkpoint

        log = self._rows.state_dict() if self.rank == 0 else None
        states, notes = self._objects.state_dict(state)
        own = {"rng": get_rng_states(), "log": log, "epochs": self._finished_epochs, "notes": notes}
        save_checkpoint(run_dir, self._ranks, self._rows.epoch, states | {_OWN: own})
        if self.rank == 0:
            self._rows.write_event("saved")

    def load(self, **state: Any) -> dict[str, Any]:
        """Restore the last checkpoint, with the global random number generators. Call it right before the loop.

        For example, ``first = job.load(model=model, step=0)["step"]`` after ``job.save(model=model, step=step + 1)``.

        Args:
            **state: the objects to restore in place, and defaults for plain values. What containers hold is restored
                in place too, at any depth. A tensor that the script had replaced or added comes back on its device.

        Returns:
            All that was saved, by name; what is not in `state` has its tensors on the CPU. Without a checkpoint,
            `state` itself.

        Raises:
            RunError: the checkpoint lacks an object, or none can be used.
            TypeError: an optimizer has a scheduler that is not given. ``scheduler=None`` says that it has no state.
        """
        if self.run_dir is None:
            return state
        from structlearn.hpc.script.checkpoints import load_checkpoint, set_rng_states
        from structlearn.hpc.script.script_objects import check_has_scheduler, is_restorable, restore

        self._listen()
        self._objects.remember(state)
        if (saved := load_checkpoint(self.run_dir, self._ranks)) is None:
            check_has_scheduler(state)
            if self.rank == 0:
                self._rows.write_event("no_checkpoint")
            return state
        own = saved.pop(_OWN)
        if missing := [name for name, item in state.items() if name not in saved and is_restorable(item)]:
            raise RunError(
                f"job.load: the checkpoint in {self.run_dir} has no {', '.join(missing)}, only "
                f"{', '.join(saved)}. Save and load the same names, or remove the run's checkpoints to start over"
            )
        restored = restore(state, saved, own.get("notes", {}))
        set_rng_states(own["rng"])
        self._finished_epochs = own["epochs"]
        if self.rank == 0:
            self._rows.load_state_dict(own["log"])
            self._logged_epochs = self._rows.epoch
        return state | restored

    def exit(self) -> NoReturn:
        """End the script as unfinished: it is started again when its job is requeued, or when it is promoted."""
        if self.run_dir is not None:
            if self.rank == 0:
                self._rows.write_event("exit", reason=self._reason or ENDED_BY_SIGNAL)
            self._ranks.barrier("exit")  # a launcher ends all ranks once one has exited
        # torchrun would print a traceback, and exit with 1. The supervisor knows from the log.
        sys.exit(0 if self.run_dir is not None and "TORCHELASTIC_RUN_ID" in os.environ else EXIT_STOPPED)

    def begin_loop(self, *, replace_handlers: bool = False) -> None:
        """Note that the training loop begins. For callbacks, which may have to replace a framework's signal handlers.

        Raises:
            RunError: it is the second loop, which would be resumed from the checkpoints of the first.
        """
        if self._has_looped:
            raise RunError(
                "a script can resume only one training loop, and this is its second. Sweep over the folds or phases, "
                "or use job.save and job.load with the number of the loop"
            )
        self._has_looped = True
        self._listen()
        if replace_handlers:
            self._handle_signals((*_WARNING_SIGNALS, signal.SIGTERM), replace=True)

    def _listen(self) -> None:
        """Make SIGTERM a request to stop, too. A script that never asks must still be ended by it."""
        protect_loader_workers(lambda: self._signalled)  # the script may have imported torch since
        if not self._listening:
            self._listening = True
            self._handle_signals([signal.SIGTERM])
            if self.rank == 0:
                self._rows.write_event("listening")

    def _handle_signals(self, numbers: Iterable[signal.Signals], *, replace: bool = False) -> None:
        """Take signals as requests to stop. The script's own handlers are still called, unless they are replaced."""
        for number in numbers if threading.current_thread() is threading.main_thread() else ():
            signal.signal(number, partial(self._on_signal, os.getpid(), None if replace else signal.getsignal(number)))

    def _on_signal(self, pid: int, previous: Any, number: int, frame: FrameType | None) -> None:
        self._signalled = True
        if callable(previous):
            previous(number, frame)
        elif number == signal.SIGTERM and os.getpid() != pid:  # multiprocessing ends a forked worker so, and joins it
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    def _exit_alone(self, reason: str) -> NoReturn:
        """End rank 0, and with it the others."""
        self._rows.write_event("exit", reason=reason)
        if self.world_size == 1:
            sys.exit(EXIT_STOPPED)
        sys.stdout.flush()
        os._exit(EXIT_STOPPED)  # at a normal exit, MPI would wait for the others


def _read_config(run_dir: Path) -> dict[str, Any]:
    import yaml

    try:
        config = yaml.safe_load((run_dir / CONFIG_COPY).read_text(encoding="utf-8"))
        return {key: value for key, value in config.items() if key not in _SWEEP_KEYS}
    except (OSError, ValueError, AttributeError, yaml.YAMLError) as error:
        raise RunError(
            f"{RUN_DIR_VARIABLE} names {run_dir}, but that is not the folder of a run ({error}). Sweeps set this "
            f"variable themselves; unset it"
        ) from error
