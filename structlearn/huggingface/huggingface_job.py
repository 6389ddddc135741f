"""Makes a script with transformers' `Trainer` a run of a sweep. `structlearn.huggingface` exports the callback."""

import json
import shutil
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import transformers
from transformers.trainer import TRAINER_STATE_NAME

from structlearn.hpc.run_folder import RESUME_DIR
from structlearn.hpc.script.checkpoints import get_rng_states, set_rng_states
from structlearn.hpc.script.job import job
from structlearn.hpc.script.row_writer import is_scalar

OLD_TRANSFORMERS: Final = (
    f"structlearn.huggingface needs transformers 4.51 or newer, and {transformers.__version__} is installed; run "
    f"pip install --upgrade transformers"
)

try:
    from transformers.trainer_callback import ExportableState
except ImportError as error:
    raise ImportError(OLD_TRANSFORMERS) from error

_TIMINGS: Final = ("_runtime", "_per_second", "_preparation_time")


class JobCallback(transformers.TrainerCallback):  # type: ignore[misc]
    """Records what a Trainer logs, saves checkpoints without pickle, resumes from them, and stops when it should.

    A callback cannot tell Trainer where to resume, so it is added by :meth:`attach`, which returns that::

        trainer.train(resume_from_checkpoint=JobCallback.attach(trainer))

    Outside a sweep this is ``trainer.train()``. Each evaluation is an epoch of the record; without evaluations, each
    pass over the data is. It saves after each evaluation and pass, every `save_steps` steps, and at a stop, which
    may come after any step. Frozen parameters are not saved. Give Trainer an `output_dir` inside the run's folder; with
    ``save_strategy="no"`` it writes no checkpoints of its own.

    A resumed run is bit-identical, with two exceptions. Random augmentation or masking in the data set or collator is
    exact only after a resume between passes. The first training `loss` after a resume averages only the steps since.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._frozen = {name for name, each in trainer.model.named_parameters() if not each.requires_grad}
        self._resumed: dict[str, Any] = {}
        """What is yet to be restored."""
        self._epoch = self._epoch_step = self._saved_step = self._pass_step = 0
        """The record's last epoch; the steps at its end, at the last checkpoint, and at the start of this pass."""

    @classmethod
    def attach(cls, trainer: Any) -> str | None:
        """Add the callback to a Trainer, and load the run's last checkpoint.

        Returns:
            The value for `resume_from_checkpoint`: None, or a temporary folder with the weights and Trainer's position.
            It has no optimizer and no generators, which Trainer would unpickle; the callback restores those.

        Raises:
            ValueError: the Trainer shards its model, or builds it anew in `train`.
        """
        run_dir = job().run_dir
        if run_dir is None:
            return None
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled or trainer.model_init is not None:
            raise ValueError(
                "JobCallback cannot save a model under DeepSpeed or FSDP, or one from model_init. Use Trainer's own "
                "checkpoints with an output_dir in job.run_dir, and call job.log and job.should_stop from a callback"
            )
        callback = cls(trainer)
        trainer.add_callback(callback)
        job().begin_loop()
        state = job().load().get("trainer")
        return None if state is None else callback._prepare_resume(state, run_dir / RESUME_DIR)

    def _prepare_resume(self, state: dict[str, Any], folder: Path) -> str:
        trainer = self._trainer
        self._resumed = state | {"rng": get_rng_states(), "folder": folder}
        self._epoch, self._epoch_step, self._saved_step = state["position"]
        if hasattr(trainer, "run"):  # structlearn.huggingface.Trainer
            trainer.run.load_state_dict(self._resumed.pop("model"))
        else:
            trainer.model.load_state_dict(self._resumed.pop("model"), strict=not self._frozen)
        trainer.save_model(str(folder), _internal_call=True)
        if trainer.args.should_save:
            (folder / TRAINER_STATE_NAME).write_text(state["state"], encoding="utf-8")
        trainer.accelerator.wait_for_everyone()
        return str(folder)

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Restore the optimizer, the schedule and the other callbacks, which exist only now."""
        if not self._resumed:
            return
        for name, part in self._parts().items():
            part.load_state_dict(self._resumed["parts"][name])
        for name, callback in self._stateful_callbacks().items():
            vars(callback).update(self._resumed["callbacks"].get(name, {}))
        del self._resumed["parts"]
        self._trainer.accelerator.wait_for_everyone()
        if args.should_save:
            shutil.rmtree(self._resumed["folder"])

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Save between two passes over the data, before the next one is shuffled."""
        self._pass_step = state.global_step
        if self._resumed and self._resumed["between_passes"]:
            self._restore_generators()
        self._save_and_stop(state, is_due=True, between_passes=True)

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Save within a pass, after the previous step has been logged and evaluated."""
        if self._resumed:
            self._restore_generators()
        if state.global_step > self._pass_step:
            at_interval = args.save_strategy == "steps" and state.global_step % state.save_steps == 0
            self._save_and_stop(
                state, is_due=at_interval or state.global_step == self._epoch_step, between_passes=False
            )

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Count an epoch, unless the evaluations do."""
        if args.eval_strategy == "no":
            self._log_epoch({}, state)

    def on_log(self, args: Any, state: Any, control: Any, logs: Mapping[str, Any], **_: Any) -> None:
        """Record the training loss, the learning rate and the gradient's norm."""
        if "loss" in logs:
            job().log(_scores(logs), step=state.global_step)

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Mapping[str, Any], **_: Any) -> None:
        """Record an evaluation as an epoch; one before the first step as step 0."""
        if state.global_step:
            self._log_epoch(metrics, state)
        else:
            job().log(_scores(metrics), step=0)

    def on_predict(self, args: Any, state: Any, control: Any, metrics: Mapping[str, Any], **_: Any) -> None:
        """Add the test scores to the last epoch."""
        job().log(_scores(metrics))

    def _log_epoch(self, metrics: Mapping[str, Any], state: Any) -> None:
        self._epoch += state.global_step > self._epoch_step
        self._epoch_step = state.global_step
        job().log(_scores(metrics), epoch=self._epoch, step=state.global_step)

    def _restore_generators(self) -> None:
        set_rng_states(self._resumed["rng"])
        self._resumed = {}

    def _save_and_stop(self, state: Any, *, is_due: bool, between_passes: bool) -> None:
        stops = job().should_stop()
        if (is_due or stops) and state.global_step > self._saved_step:
            self._saved_step, trainer = state.global_step, self._trainer
            weights = {name: each for name, each in trainer.model.state_dict().items() if name not in self._frozen}
            saved = {
                "model": trainer.run.state_dict() if hasattr(trainer, "run") else weights,
                "parts": {name: part.state_dict() for name, part in self._parts().items()},
                "callbacks": {name: each.state()["attributes"] for name, each in self._stateful_callbacks().items()},
                "state": json.dumps(asdict(state)),
                "position": [self._epoch, self._epoch_step, self._saved_step],
                "between_passes": between_passes,
            }
            job().save(trainer=saved)
        if stops:
            job().exit()

    def _parts(self) -> dict[str, Any]:
        trainer = self._trainer
        parts = {"optimizer": trainer.optimizer, "schedule": trainer.lr_scheduler, "scaler": trainer.accelerator.scaler}
        return {name: part for name, part in parts.items() if part is not None}

    def _stateful_callbacks(self) -> dict[str, Any]:
        callbacks = self._trainer.callback_handler.callbacks
        return {type(each).__name__: each for each in callbacks if isinstance(each, ExportableState)}


def _scores(logs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the numbers among Trainer's logs, without timings and without its fractional epoch."""
    return {
        name: value
        for name, value in logs.items()
        if name not in {"epoch", "step"} and not name.endswith(_TIMINGS) and is_scalar(value)
    }
