"""A callback that makes a Lightning script a run of a sweep. Nothing imports this module, so Lightning stays optional.

It serves `lightning`, and `pytorch_lightning` if the script has imported that instead.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from typing import Any

import torch

from structlearn.hpc.script.checkpoints import get_rng_states, set_rng_states
from structlearn.hpc.script.job import job
from structlearn.hpc.script.row_writer import is_scalar


def _callback_class() -> Any:
    """Return the base class of callbacks from the package that the script uses; the two do not accept each other's."""
    names = ("lightning.pytorch", "pytorch_lightning")
    default = "pytorch_lightning" if not find_spec("lightning") and find_spec("pytorch_lightning") else names[0]
    return import_module(next((name for name in names if name in sys.modules), default)).Callback


class JobCallback(_callback_class()):  # type: ignore[misc]
    """Records what a module logs, saves a checkpoint after each epoch, resumes from it, and stops when it should.

    For example::

        trainer = lightning.Trainer(max_epochs=9, callbacks=[JobCallback()])

    Outside a sweep it does nothing. In a sweep it replaces Lightning's handlers of SIGTERM and SIGUSR1, so Lightning
    does not requeue the job itself.

    It saves and restores the trainer's parts itself, between two epochs. Lightning's own resume cannot be started by a
    callback, and does not restore the order of the batches. The parts are the module, optimizers, schedulers, precision
    plugin, callbacks, data module and the loaders' generators. It never reads Lightning's own checkpoints: keep those
    apart for each run with ``default_root_dir=structlearn.job().run_dir``.

    In a sweep, ``fit(ckpt_path=...)`` and a second ``fit`` are errors. FSDP, DeepSpeed, and callbacks that add
    parameter groups during training are not supported. If you use `pytorch_lightning`, import it before this module.
    """

    def __init__(self) -> None:
        self._resumed: dict[str, Any] | None = None
        """What must be restored right before the first epoch."""
        self._has_new_epoch = False
        self._last_step = 0
        self._recorded: dict[str, dict[str, Any]] = {"epoch": {}, "step": {}}
        """The tensors that each table has got. Lightning keeps a metric until it is logged again."""

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Move to the front, so that a checkpoint is saved and restored before other callbacks begin an epoch."""
        if job().run_dir is not None:
            trainer.callbacks = [self, *(each for each in trainer.callbacks if each is not self)]

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Load the last checkpoint."""
        if job().run_dir is None:
            return
        if trainer.ckpt_path is not None:
            raise ValueError(
                f"JobCallback resumes from the run's own checkpoints, but fit got ckpt_path={trainer.ckpt_path}; "
                f"leave it out, and load initial weights with load_from_checkpoint"
            )
        if state := job().load().get("trainer"):
            _load_trainer_state(trainer, state)
            self._resumed = {key: state[key] for key in ("metrics", "generators")} | {"rng": get_rng_states()}
            self._last_step = trainer.global_step

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Take over the signals, for which Lightning has just installed its own handlers."""
        if job().run_dir is not None:
            job().begin_loop(replace_handlers=True)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        """Finish the previous epoch, which is complete only now that its schedulers have stepped; stop if asked to."""
        if self._resumed is not None:
            set_rng_states(self._resumed["rng"])
            for generator, state in zip(_loader_generators(trainer), self._resumed["generators"], strict=True):
                generator.set_state(state)
            trainer.callback_metrics.update(self._resumed["metrics"])
            self._recorded = {table: dict(self._resumed["metrics"]) for table in self._recorded}
            self._resumed = None
        self._finish_epoch(trainer)
        if job().should_stop():
            job().exit()

    def on_train_batch_end(self, trainer: Any, *_: Any, **_named: Any) -> None:
        """Record the metrics of every `log_every_n_steps`-th step."""
        step, every = trainer.global_step, trainer.log_every_n_steps
        is_due = job().run_dir is not None and every and step // every > self._last_step // every
        if is_due and (values := self._new_metrics(trainer, "step")):
            job().log(values, step=step)
        self._last_step = step

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Note that there is an epoch to record."""
        self._has_new_epoch = job().run_dir is not None

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Finish the last epoch."""
        self._finish_epoch(trainer)

    def on_test_end(self, trainer: Any, pl_module: Any) -> None:
        """Add the test scores to the last epoch."""
        if job().run_dir is not None:
            job().log(self._new_metrics(trainer, "epoch"))

    def _finish_epoch(self, trainer: Any) -> None:
        if self._has_new_epoch:
            self._has_new_epoch = False
            job().log(self._new_metrics(trainer, "epoch"), epoch=trainer.current_epoch, step=trainer.global_step)
            job().save(trainer=_trainer_state(trainer))

    def _new_metrics(self, trainer: Any, table: str) -> dict[str, Any]:
        """Return the metrics that a table has not got yet, without Lightning's copies `NAME_step`, `NAME_epoch`."""
        metrics, before = dict(trainer.callback_metrics), self._recorded[table]
        self._recorded |= {table: metrics, "step": metrics}
        copies = {f"{name}_{suffix}" for name in metrics for suffix in ("step", "epoch")} | {"step", "epoch"}
        return {
            name: value
            for name, value in metrics.items()
            if name not in copies and value is not before.get(name) and is_scalar(value)
        }


def _loader_generators(trainer: Any) -> list[torch.Generator]:
    """Return the generators that the training loaders have been given."""
    loaders = trainer.train_dataloader
    loaders = (
        loaders.values() if isinstance(loaders, dict) else loaders if isinstance(loaders, list | tuple) else [loaders]
    )
    owners = [owner for loader in loaders for owner in (loader, getattr(loader, "sampler", None))]
    return [each for owner in owners if isinstance(each := getattr(owner, "generator", None), torch.Generator)]


def _stateful_parts(trainer: Any) -> dict[str, Any]:
    """Return all objects of a trainer that have a state, but for the model and the loop."""
    return {
        **{f"optimizer {index}": each for index, each in enumerate(trainer.optimizers)},
        **{f"scheduler {index}": each.scheduler for index, each in enumerate(trainer.lr_scheduler_configs)},
        **{f"callback {each.state_key}": each for each in trainer.callbacks},
        **({"datamodule": trainer.datamodule} if trainer.datamodule is not None else {}),
        "precision": trainer.precision_plugin,
    }


def _trainer_state(trainer: Any) -> dict[str, Any]:
    """Return the state of a trainer between two epochs."""
    loop = trainer.fit_loop.state_dict()
    for counts in loop["epoch_progress"].values():  # the next epoch may have been counted as ready
        counts.update(dict.fromkeys(counts, trainer.current_epoch))
    module = {"state_dict": trainer.strategy.lightning_module_state_dict()}
    trainer.lightning_module.on_save_checkpoint(module)
    return {
        "module": module,
        "parts": {name: each.state_dict() for name, each in _stateful_parts(trainer).items()},
        "progress": {path: each for path, each in loop.items() if path.endswith("progress")},
        "epoch_loop": loop["epoch_loop.state_dict"],
        "should_stop": bool(trainer.should_stop),
        "metrics": dict(trainer.callback_metrics),
        "generators": [each.get_state() for each in _loader_generators(trainer)],
    }


def _load_trainer_state(trainer: Any, state: dict[str, Any]) -> None:
    """Restore :func:`_trainer_state`. The loop gets its counters, but is not told that it restarts."""
    trainer.lightning_module.on_load_checkpoint(state["module"])
    trainer.strategy.load_model_state_dict(state["module"], strict=trainer.lightning_module.strict_loading)
    for name, part in _stateful_parts(trainer).items():
        if state["parts"].get(name):
            part.load_state_dict(state["parts"][name])
    for path, progress in state["progress"].items():
        attrgetter(path)(trainer.fit_loop).load_state_dict(progress)
    trainer.fit_loop.epoch_loop.on_load_checkpoint(state["epoch_loop"])
    trainer.should_stop = state["should_stop"]
