"""The final (selected) model of a finished run, rebuilt from its last checkpoint."""

import operator
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from typing import Any, Final, NamedTuple

import torch
from torch import nn

from structlearn.arguments.sizes import find_size
from structlearn.folding.output_rescaling import rescale_outputs
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.pruning_checks import size_target_of
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.sections.pruning import budget_sizes
from structlearn.hpc.data.image_preprocessing import ImagePreprocessing, load_preprocessing
from structlearn.hpc.data.loading.batch_loader import order_name
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.files.checkpoints.manager import CheckpointManager, LoadedCheckpoint
from structlearn.hpc.files.checkpoints.run_checkpoints import open_run_checkpoints
from structlearn.hpc.methods.build_model import WIDTHS_KEY, apply_saved_plan, narrow_model, without_load_report
from structlearn.hpc.methods.build_training import build_training, configured_methods
from structlearn.hpc.methods.changed_attributes import SavedAttributes, load_attributes, owners_in
from structlearn.hpc.methods.code_change_probe import probes_differ, repeat_probe
from structlearn.hpc.methods.last_model import ModelNotStoredError, load_last_model, stored_and_reported_epochs
from structlearn.hpc.methods.layer_choices import with_recorded_layers
from structlearn.hpc.methods.loss_parameters import is_loss_parameter
from structlearn.hpc.methods.model_object import check_model_object, model_builder, needs_model_error
from structlearn.hpc.methods.scored_regularizers import (
    keep_for_evaluation,
    load_parameter_states,
    parameter_state_hooks,
    remove_from_model,
)
from structlearn.hpc.methods.sharded_analysis import find_model_call
from structlearn.hpc.methods.task_inputs import restore_inputs
from structlearn.hpc.methods.torch_state import load_model_state
from structlearn.hpc.run_folder import has_finished
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX, remember_objects, remembered_objects, using_objects
from structlearn.hpc.task.task_setup import needs_trial_batch
from structlearn.methods.method import Setting
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.rebuild.layer_description import TracedModule
from structlearn.regularizers import Regularizer, Regularizers
from structlearn.structure import Plan, Structure
from structlearn.tasks.batch_tree import Batch, map_tensors
from structlearn.tasks.model_call import ModelCall
from structlearn.tasks.stored_batch import from_stored
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.train_eval_modes import eval_modules, evaluating
from structlearn.training.core import TrainingCore
from structlearn.training.plain import export_verified

STEPS_FROM_SCRATCH_KEY: Final = "steps_from_scratch"
"""In `FinishedRun.data`, the steps of a run that is known to have started from random weights."""
_DOMINANT_HEAD_POSTERIOR: Final = 0.999
"""Posterior above which Alrao's best head is considered equivalent to the mixture of all heads."""


class FinishedRun(NamedTuple):
    """A finished run and its final model."""

    config: Config
    model: nn.Module
    """The model, on the CPU, in evaluation mode."""
    example: Any
    """The model's inputs for two samples: zeros, (2, *input_shape), or those of `batch`."""
    data: dict[str, Any]
    """Dataset metadata needed to use the model."""
    skipped_checkpoints: tuple[str, ...]
    """Damaged checkpoints that were skipped for an older one, one sentence each."""
    fingerprint: str
    """Checksum of the training samples."""
    scaler: TargetScaler | None
    """The scaler that standardized regression targets in training; None if they were not standardized."""
    keep_eval: list[str]
    """Names of the modules that were in evaluation mode throughout training."""
    batch: Batch | None
    """A batch of two training samples, if batches are trees."""
    call: ModelCall
    """How the model takes a batch."""
    regularizers: Regularizers
    """The regularizers of the training. Which loss the run computed depends on them."""
    task_state: dict[str, Any]
    """The state with which a custom task or loss has scored this model."""
    is_pruned: bool
    """Whether units were removed from the model."""
    objects: dict[str, Any]
    """What this process has of the objects that the configuration names, for `using_objects`."""
    is_earlier_size: bool = False
    """Whether it is the model of a size before the run's last one."""
    is_above_budget: bool = False
    """Whether the run has ended before it reached the size that was asked for."""
    preprocessing: ImagePreprocessing | None = None
    """Turns images into the model's inputs, if that takes more than their mean and standard deviation."""
    recorded: Mapping[str, float] = MappingProxyType({})
    """The row of /epochs that belongs to this model."""
    is_rebuilt: bool = False
    """Whether the model comes from the last training state, because the run has stored another as its result."""
    stream: Mapping[str, Any] | None = None
    """The loader's state at the end of the run, if it has trained on a stream."""
    attached: tuple[Regularizer, ...] = ()
    """The regularizers that the model still has, because they may act in evaluation."""
    changes: tuple[str, ...] = ()
    """How the model differs from the one that the run has scored, as predicates: "has the mean weights ..."."""
    samples_may_differ: bool = False
    """Whether the run has read its data in a way that has been corrected since."""
    attributes: SavedAttributes = {}  # noqa: RUF012 - it is never modified
    """The attributes that training has changed. The model has its own already."""
    owners: Mapping[str, object] = MappingProxyType({})
    """The objects in the model that these belong to."""
    task_inputs: Example | None = None
    """The arguments of a custom task's first call of the model, if the run has stored them."""

    @property
    def inputs(self) -> Any:
        """What the model can be called with. Under a task, that may differ from the inputs of a batch."""
        return self.example if self.task_inputs is None else self.task_inputs

    def without_regularizers(self) -> FinishedRun:
        """Remove the `attached` regularizers from the model, in place, and return the run with these `changes`."""
        if not self.attached:
            return self
        device = next(self.model.parameters()).device
        example = map_tensors(lambda tensor: tensor.to(device), self.example if self.batch is None else self.batch)
        call = operator.call if self.batch is None else self.call
        changes = remove_from_model(self.attached, self.model, example, call)
        return self._replace(attached=(), changes=(*self.changes, *changes))

    @property
    def has_trial_batch(self) -> bool:
        """Whether the run's task was set up on a real batch: for trees, custom tasks, multi-label and segmentation."""
        return needs_trial_batch(self.config, self.data["task"], is_tree=self.batch is not None)


def _raise_code_changed(text: str) -> None:
    raise ConfigError(f"{text}. Restore it, and try again")


def load_finished_run(
    run_dir: Path,
    on_code_change: Callable[[str], None] = _raise_code_changed,
    *,
    plain: bool = True,
    size: float | str | None = None,
    like: nn.Module | None = None,
    last_epoch: bool = False,
) -> FinishedRun:
    """Load the final model from a run's newest intact checkpoint. The folder is not modified.

    Args:
        run_dir: the run's folder.
        on_code_change: called with a message if the code of a custom model has changed since training.
        plain: return a model of plain layers, whose regression outputs are in the targets' units. Otherwise return the
            model as the run evaluated it: Alrao mixes its heads, `variational` averages over draws, and regression
            outputs are standardized.
        size: one of the run's `pruning.sizes`; None: the last.
        like: a model like the object that the run was given. If it fits, later calls use it too.
        last_epoch: load the model of the last epoch, whichever the run has selected. With a custom optimizer, the
            caller must check that a model which `is_rebuilt` has the recorded scores.

    Raises:
        RunError: the run has not ended, its checkpoints are damaged, or it lacks the model of its reported epoch.
        ConfigError: there is no run, it has no such size, or its model's code has changed.
    """
    config = load_frozen_config(run_dir)
    if config is None:
        raise ConfigError(f"{run_dir}: holds no run (no config.yaml); give the folder that a run was trained in")
    checkpoints = open_run_checkpoints(run_dir, config, SingleProcess())
    shared, passed_over = _read_final_state(checkpoints, config, run_dir)
    earlier = {} if size is None else _earlier_size(config, shared, size, run_dir)
    size_index = find_size(budget_sizes(config.pruning), size) if earlier and size is not None else None
    stored_epoch, reported_epoch = stored_and_reported_epochs(run_dir, shared, size_index)
    epoch = shared["place"]["epoch"] if last_epoch else reported_epoch
    shared |= earlier
    data = {**shared["data"], "split": _split_settings(config, shared), "order": _order_positions(config, shared)}
    if not isinstance(config.model, CustomModel) and config.model.weights is None:  # a user's code may load weights
        data[STEPS_FROM_SCRATCH_KEY] = shared["place"]["step"]

    objects, owners = _find_objects(config, run_dir, like), dict[str, object]()
    with using_objects(objects):
        restore = partial(_restore_training, config, run_dir=run_dir, on_code_change=on_code_change, owners=owners)
        if stored_epoch == epoch:
            training, call = restore(shared)
        else:
            try:
                checkpoint = _checkpoint_of(checkpoints, epoch, config, is_checked=last_epoch)
                last = shared | {"answer_plan": shared["pruning"].get("plan", {})}
                last["answer_objects"] = {key: shared.get(key, {}) for key in ("task", "attributes")}
                training, call = restore(last, last_checkpoint=checkpoint)
                shared = last
            except ModelNotStoredError as reason:
                if last_epoch:
                    raise RunError(
                        f"{run_dir}: the model of its last epoch was not kept: {reason}. To get it, train with "
                        f"`answer: last` in another run_dir"
                    ) from None
                raise RunError(
                    f"{run_dir}: since `answer` or `monitor` has changed, its scores are those of epoch "
                    f"{reported_epoch}, whose model was not kept: {reason}. It has the model of epoch {stored_epoch}; "
                    f"submit the sweep with the earlier key to use that, or train again in another run_dir"
                ) from None
        load_parameter_states(training, checkpoints)
        is_cut = bool(selected_plan_of(shared))
        attached = keep_for_evaluation(training, shared.get("regularizers", {}), is_pruned=is_cut)
    if like is not None:
        remember_objects(run_dir, objects)
    model, example = training.model, call.inputs(stored_example(shared))
    keep_eval = eval_modules(model_traits(model).model)
    model.eval()
    scaler = None
    if standard := data.pop("targets", None):
        scaler = TargetScaler(*(torch.tensor(standard[key], dtype=torch.float64) for key in ("mean", "std")))
    batch = from_stored(shared.get("example_batch"))
    finished = FinishedRun(
        config, model, example, data, passed_over, shared["samples"], scaler, keep_eval, batch,
        call, training.regularizers, shared.get("answer_objects", shared).get("task", {}),
        is_cut or bool(data.get(WIDTHS_KEY)),
        objects, bool(earlier), size is None and _is_above_budget(config, shared), load_preprocessing(run_dir, data),
        _recorded_row(shared, epoch), epoch != stored_epoch, shared.get("stream"), tuple(attached),
        samples_may_differ=shared["samples_may_differ"],
        attributes=_selected_attributes(shared), owners=owners, task_inputs=_task_inputs(shared),
    )  # fmt: skip
    return _fold_to_plain(finished, run_dir) if plain else finished


def _read_final_state(
    checkpoints: CheckpointManager, config: Config, run_dir: Path
) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return the shared state with which a run has ended, and sentences on damaged checkpoints. Raises RunError."""
    found = checkpoints.read_shared(lazy=("network", "average", "regularizers", "answer"))
    if found is None:
        if has_finished(run_dir):
            raise RunError(
                f"{run_dir}: the run is done, but its last checkpoint was removed, and the network with it; train it "
                f"again in another run_dir"
            )
        raise RunError(f"{run_dir}: the run has not begun (it has no checkpoint); train it first")
    shared, passed_over = found
    if not shared["place"]["ended_by"]:
        damaged = "".join(f"\n  {text}" for text in passed_over)
        position = f"epoch {shared['place']['epoch']} of {config.total_epochs}"
        if config.length_key != "epochs":
            position = f"step {shared['place']['step']}"
        raise RunError(
            f"{run_dir}: the run has not ended (its checkpoint is of {position}), so there is no network that it ended "
            f"with; run the same structlearn train again to resume{damaged}"
        )
    return shared, passed_over


def _recorded_row(shared: Mapping[str, Any], epoch: int) -> dict[str, float]:
    table = shared["record"]["epochs"]
    epochs = table["epoch"].tolist()
    return {name: float(column[epochs.index(epoch)]) for name, column in table.items()} if epoch in epochs else {}


def _checkpoint_of(checkpoints: CheckpointManager, epoch: int, config: Config, *, is_checked: bool) -> LoadedCheckpoint:
    """Return the checkpoint with which the run has ended, if that was after `epoch`. Raises ModelNotStoredError."""
    loaded = checkpoints.read_newest(lazy=("network", "average", "regularizers", "answer", "sizes", "shards"))
    if loaded is None:
        raise ModelNotStoredError("its last checkpoint is damaged")
    if loaded.shared["place"]["epoch"] != epoch:
        raise ModelNotStoredError("the training has continued after it")
    if isinstance(config.optimizer, CustomOptimizer) and not is_checked:
        raise ModelNotStoredError("a custom optimizer may evaluate other weights than it trains")
    return loaded


def _find_objects(config: Config, run_dir: Path, like: nn.Module | None) -> dict[str, Any]:
    """Return a run's objects. Its model is built from `like`, or as this process remembers it, or from its file."""
    objects, name = remembered_objects(run_dir), config.model.name
    if _has_model_object(config):
        if like is not None:
            objects[name] = model_builder(run_dir, check_model_object(like))
        elif name not in objects:
            objects[name] = model_builder(run_dir, None)
    elif like is not None:
        raise ConfigError(f"model: the run in {run_dir} builds its own, with {name}; leave it out")
    return objects


def _has_model_object(config: Config) -> bool:
    return config.model.name.startswith(OBJECT_PREFIX) and "architecture" in getattr(config.model, "options", ())


def _is_above_budget(config: Config, shared: Mapping[str, Any]) -> bool:
    has_target = size_target_of(config.pruning)[1] is not None
    return has_target and shared["pruning"]["pruner"]["progress"]["reached"] < config.levels


def _earlier_size(config: Config, shared: Mapping[str, Any], size: float | str, run_dir: Path) -> dict[str, Any]:
    """Return the entries of a shared state that hold the model of a size; none if it is the run's final model."""
    if not (sizes := budget_sizes(config.pruning)):
        raise ConfigError(f"{run_dir}: got the size {size}, but this run has no pruning.sizes; leave the size out")
    try:
        index = find_size(sizes, size)
    except ValueError as error:
        raise ConfigError(f"{run_dir}: {error}") from None
    if index < len(kept := shared.get("sizes", [])) and kept[index]:
        return dict(kept[index])
    if index < len(kept) or index >= shared["pruning"]["pruner"]["progress"]["reached"]:
        raise RunError(f"{run_dir}: the run was stopped before it reached the size {size}, and has no such model")
    return {}


def _split_settings(config: Config, shared: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that reproduce a run's split, and its checksum."""
    settings = {key: value for key, value in vars(config.data).items() if key in {"test", "validation", "train_size"}}
    return {**shared["data"]["split"], "settings": settings, "checksum": shared["samples"]}


def _order_positions(config: Config, shared: Mapping[str, Any]) -> dict[str, list[int]]:
    """Return how far a run, and those that its weights come from, have got in each order of samples."""
    positions = dict(shared["data"].get("order", {}))
    name = order_name(config.seed, shared["samples"], shared.get("partition", ""))
    positions[name] = max(list(shared["order"]), positions.get(name, []))
    return positions


def _fold_to_plain(finished: FinishedRun, run_dir: Path) -> FinishedRun:
    """Return a run with its model in plain torch layers. Raises RunError if there are none."""
    finished = finished.without_regularizers()
    try:
        model = export_verified(finished.model, finished.inputs)
    except ValueError as error:
        raise RunError(f"{run_dir}: its network has no plain weights: {error}") from error
    if finished.scaler is not None and finished.config.task is None:  # a custom task's outputs need not be targets
        rescale_outputs(model, finished.scaler.std, finished.scaler.mean)
    return finished._replace(model=model, changes=(*finished.changes, *describe_best_head(finished.model)))


def describe_best_head(model: nn.Module) -> tuple[str, ...]:
    """Return the change in taking only Alrao's best head, unless that is as good as the mixture of all heads."""
    posterior = model_traits(model).best_head_weight()
    if posterior >= _DOMINANT_HEAD_POSTERIOR:
        return ()
    return (f"has Alrao's best head (posterior {posterior:.3f}), whereas the run's scores mix all heads",)


def _restore_training(
    config: Config,
    shared: Mapping[str, Any],
    run_dir: Path,
    on_code_change: Callable[[str], None],
    last_checkpoint: LoadedCheckpoint | None = None,
    *,
    owners: dict[str, object],
) -> tuple[TrainingCore, ModelCall]:
    """Return the final model with its methods, and how it takes a batch, from the shared state of a checkpoint.

    With `last_checkpoint`, the model is that of its training state. This may raise ModelNotStoredError.
    `owners` is filled with the objects in the model that have attributes.
    """
    data, batch = shared["data"], stored_example(shared)
    calls, inputs = list[ModelCall](), list[Any]()
    attributes, host = _selected_attributes(shared), torch.device("cpu")

    def load(model: nn.Module) -> None:
        probe = shared["probe"]
        if probes_differ(probe, repeat_probe(probe, config.model, model, batch)):
            if _has_model_object(config):
                raise needs_model_error(run_dir, "the same weights give other outputs than in training")
            on_code_change(
                f"{run_dir}: {config.model.name} gives different outputs than when the run was trained, with the same "
                f"weights: its code has changed"
            )
        calls.append(find_model_call(model, batch))
        task_inputs = _task_inputs(shared)
        inputs.append(ModelCall.from_signature(model, batch).inputs(batch) if task_inputs is None else task_inputs)
        narrow_model(model, inputs[0], data.get(WIDTHS_KEY, {}))
        owners.update(owners_in(model, "model"))
        _check_takes_attributes(owners, attributes, run_dir)

    def complete(_: nn.Module, setting: Setting) -> Setting:
        return with_recorded_layers(replace(setting, inputs=inputs[0]), data)

    sizes = SimpleNamespace(input_shape=tuple(data["input_shape"]), outputs=data["outputs"])
    methods = configured_methods(config)
    with without_load_report(config.model):
        training = build_training(
            config, methods, sizes, batch, data["task"], num_targets=1, load=load, complete=complete
        )
    model = training.model
    if plan := selected_plan_of(shared):
        units = config.pruning.units if isinstance(config.pruning, UnitRemoval) else ("channels",)
        hooks = parameter_state_hooks(model, training.regularizers.each)
        cut = apply_saved_plan(Structure(model, inputs[0], units), plan)
        for hook in hooks:
            hook.after_cut(cut)
    if last_checkpoint is not None:
        load_last_model(model, config, last_checkpoint, is_above_size=_is_above_budget(config, shared))
        load_attributes(owners, attributes, host)
    else:
        model_traits(model).resize_for(shared["answer"])
        with evaluating(model):  # the mode in which the state was saved: `eval()` may merge adapters into weights
            load_model_state(model, shared["answer"], skips=is_loss_parameter)
            load_attributes(owners, attributes, host)
    return training, calls[0]


def _task_inputs(shared: Mapping[str, Any]) -> Example | None:
    return restore_inputs(shared["task_inputs"]) if "task_inputs" in shared else None


def _selected_attributes(shared: Mapping[str, Any]) -> SavedAttributes:
    attributes: SavedAttributes = shared.get("answer_objects", {}).get("attributes", {})
    return attributes


def _check_takes_attributes(owners: Mapping[str, object], attributes: SavedAttributes, run_dir: Path) -> None:
    """Raise ConfigError if a model was rebuilt from traces, in which the attributes that have changed are constants."""
    traced = {path for path, owner in owners.items() if isinstance(owner, TracedModule)}
    for path, entries in attributes.items():
        is_lost_helper = path not in owners and any(path.startswith(f"{each}.") for each in traced)
        for name, entry in entries.items():
            is_tensor = isinstance(entry["value"], list) and entry["value"][0] in {"tensor", "host"}
            if is_lost_helper or (path in traced and not is_tensor):
                raise needs_model_error(run_dir, f"training has changed {path}.{name}")


def selected_plan_of(shared: Mapping[str, Any]) -> Plan:
    """Return the pruning plan of the selected model in a shared state."""
    return Plan.from_dict(shared["answer_plan"])


def stored_example(shared: Mapping[str, Any]) -> Batch:
    """Return ``DataSet.example`` of a run."""
    if "example_batch" in shared:
        return from_stored(shared["example_batch"])
    data = shared["data"]
    return torch.zeros(2, *data["input_shape"], dtype=getattr(torch, data["input_type"]))
