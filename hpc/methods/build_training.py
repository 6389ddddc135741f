"""Build the training core of a run: its model with the configured methods, as ``structlearn.prepare`` does.

Stochastic weight averaging differs: a run schedules its start.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn import methods
from structlearn.arguments.option_error import OptionError
from structlearn.budget import StepPruner
from structlearn.hpc.config.checks.pruning_checks import size_target_of
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.config.sections.model import CustomModel, ModelConfig, TokenModel
from structlearn.hpc.config.sections.pruning import MaskFile
from structlearn.hpc.config.sections.regularization import CustomMethod
from structlearn.hpc.config.user_code import call_user_function, describe_user_error
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.methods import build_model
from structlearn.hpc.methods.build_model import DataSizes, enter_training_mode
from structlearn.hpc.methods.build_optimizer import load_optimizer_method
from structlearn.hpc.methods.optim.freezing import check_head_is_trained, freeze_parameters
from structlearn.hpc.methods.sparsity_levels import MaskFromFile
from structlearn.hpc.run_folder import is_resumable
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.method import Method, Setting, Task
from structlearn.methods.swa import UniformAverage
from structlearn.models.lstm import Recurrent
from structlearn.sharding.blocks import CannotShardError
from structlearn.tasks.batch_tree import Batch, describe_tree, iter_tensors, map_tensors, split_batch
from structlearn.tasks.model_call import ModelCall
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.seeding import seed_for
from structlearn.torch_utils.train_eval_modes import evaluating
from structlearn.training import IncompatibleMethodError
from structlearn.training.core import TrainingCore


class RunSwaAverage(UniformAverage):
    """The SWA average of a run. Its start follows from the run's progress, so epochs, batches and ranks may change."""

    is_due = False

    def schedule_start(self, wait: int, *, due: bool) -> None:
        """Start after ``wait`` more steps. Discard an average that started too early, because epochs were added."""
        if wait > 0 and self.steps:
            self.restart(0)
        self.wait, self.is_due = max(wait, 0), due


class RunSwa(Method):
    """The method of the key ``swa``."""

    name = "swa"
    last = True
    averages_weights = True

    def act(self, model: nn.Module, setting: Setting) -> RunSwaAverage:
        """Return an average whose start the run schedules."""
        return RunSwaAverage(model, 0)


def configured_methods(config: Config) -> dict[str, Method]:
    """Return a run's methods, by the keys that select them. Raises ConfigError if a custom one cannot be built.

    ``distill`` is left out: only training needs its teacher (``pretrained/teacher.py``).
    """
    found: dict[str, Method] = {"pruning.name": config.pruning}
    if (sparsity := config.sparsity) is not None:
        found["sparsity.name"] = MaskFromFile(**vars(sparsity)) if isinstance(sparsity, MaskFile) else sparsity
    if (optimizer := load_optimizer_method(config)) is not None:
        found["optimizer.name"] = optimizer
    for number, each in enumerate(config.regularizers):
        if isinstance(each, CustomMethod):
            found[f"regularizers.{number}.name"] = _custom_method(number, each)
        elif not isinstance(each, methods.distill):
            found[f"regularizers.{number}.name"] = each
    found |= {f"penalties.{number}": each for number, each in enumerate(config.penalties)}
    if config.optimizer.clip_norm is not None:
        found["optimizer.clip_norm"] = methods.clip(
            norm=config.optimizer.clip_norm, shorten=config.optimizer.clip_proximal
        )
    if config.ema is not None:
        found["ema"] = methods.ema(decay=config.ema.decay)
    if config.swa is not None:
        found["swa"] = RunSwa()
    return found


def _custom_method(number: int, section: CustomMethod) -> Method:
    made = call_user_function(f"regularizers.{number}", section, {})
    if not isinstance(made, Method):
        raise ConfigError(
            f"regularizers.{number}.name: {section.name} returned {type(made).__name__}, but a method is needed: "
            f"a class as in structlearn.methods"
        )
    return made


@contextmanager
def as_config_errors(methods: Mapping[str, Method]) -> Iterator[None]:
    """Turn the error of a method that does not fit the model into a ConfigError that names the method's key."""
    try:
        yield
    except IncompatibleMethodError as error:
        key = next(key for key, each in methods.items() if each is error.method)
        raise ConfigError(f"{key}: {error}") from error
    except CannotShardError as error:
        raise ConfigError(f"compute.shard: FSDP cannot shard this model: {error}; change that, or give 1") from error


def _check_model_fits_data(model: ModelConfig, example: Batch, data: DataSizes, task: Task) -> None:
    """Reject a built-in model that does not take this kind of input, or whose outputs do not fit the task."""
    if isinstance(model, CustomModel):
        return
    inputs = list(iter_tensors(split_batch(example)[0]))
    if len(inputs) != 1 or not data.input_shape or not data.outputs or task == "segmentation":
        raise ConfigError(
            f"model.name: {model.name} takes one tensor, and predicts classes or numbers for each sample, but this is "
            f"a task of the kind {task} with batches of {describe_tree(example)}; use a custom model"
        )
    tokens, takes_tokens = not inputs[0].is_floating_point(), isinstance(model, TokenModel)
    if takes_tokens == tokens and (task == "custom" or tokens == (task == "sequence")):
        return
    if takes_tokens != tokens:
        takes, given = ("int64 tokens", "numbers") if takes_tokens else ("numbers", "int64, which stands for tokens")
        why = f"takes {takes}, but the inputs are {given}; convert them"
    else:
        positions = "at each position" if takes_tokens else "for each sample"
        why = f"has outputs {positions}, but this is a {task}; give other targets"
    raise ConfigError(f"model.name: {model.name} {why}, or use a custom model")


def build_plain_model(config: Config, data: DataSizes, example: Batch, task: Task) -> nn.Module:
    """Build a run's model without its methods and its saved weights. Raises ConfigError if it does not fit the data."""
    _check_model_fits_data(config.model, example, data, task)
    model = build_model.build_model(config.model, data, config.seed)
    if _lazy_tensors(model):
        _initialize_lazy_layers(config, model, example)
    return model


def _lazy_tensors(model: nn.Module) -> list[str]:
    return [name for name, each in (*model.named_parameters(), *model.named_buffers()) if nn.parameter.is_lazy(each)]


def _initialize_lazy_layers(config: Config, model: nn.Module, example: Batch) -> None:
    """Give lazy layers their weights by a pass on the example, since methods and the optimizer need their shapes."""
    cause = "the model does not call it in evaluation mode"
    try:
        with (
            seeded_global_rngs(seed_for(config.seed, "init", 3)),
            trial_pass(model),
            evaluating(model),
            torch.no_grad(),
        ):
            ModelCall.from_signature(model, example)(model, map_tensors(torch.clone, example))
    except Exception as error:  # noqa: BLE001 - it is the user's code, and may fail only after its lazy layers
        cause = describe_user_error(error)
    if left := _lazy_tensors(model):
        raise ConfigError(
            f"model.name: {left[0]} of {config.model.name} is lazy, and has no weights after a pass ({cause}); give "
            f"that layer its sizes, or call the model on a batch in the function that builds it"
        )


def build_training(
    config: Config,
    methods: Mapping[str, Method],
    data: DataSizes,
    example: Batch,
    task: Task,
    num_targets: int,
    load: Callable[[nn.Module], None] = lambda _: None,
    deviation: torch.Tensor | None = None,
    steps: int | None = None,
    complete: Callable[[nn.Module, Setting], Setting] | None = None,
    model: nn.Module | None = None,
) -> TrainingCore:
    """Build a run's model and apply its methods, on the host. Used for training and for export.

    Args:
        config: the run.
        methods: the result of :func:`configured_methods`.
        data: sizes of inputs and outputs.
        example: a batch of two samples, or its inputs if they are one tensor.
        task: what the model is trained for.
        num_targets: number of targets in the mean training loss: one for each sample (text: for each character).
        load: loads the initial weights into the model, before methods change it.
        deviation: standard deviation by which regression targets were divided, if they were.
        steps: optimizer steps of the whole run, if it is built for training.
        complete: adds the inputs, and what else the caller knows of the loaded model, to the methods' setting. By
            default, the inputs are those of `example`.
        model: the result of :func:`build_plain_model`, if the caller has needed it earlier.
    """
    if model is None:
        model = build_plain_model(config, data, example, task)
    for layer in model.modules():
        if isinstance(layer, Recurrent):
            layer.carries = config.data.carries_state
    load(model)
    enter_training_mode(model)
    frozen = build_model.freeze_patterns(config.model, model)
    freeze_parameters(model, frozen)
    if build_model.pretrained_path(config.model) is None:
        trained = None if isinstance(config.model, CustomModel) else False  # a function of the user's may load weights
    else:
        trained = True  # also where a checkpoint follows: its tensors have names and shapes by what methods do here
    setting = Setting(
        "custom" if config.task else task,
        num_targets,
        trained=trained,
        deviation=deviation,
        steps=steps,
        batch_size=config.data.batch_size,
        will_shard=config.compute.shard > 1,
    )
    if complete is None:
        setting = replace(setting, inputs=ModelCall.from_signature(model, example).inputs(example))
    else:
        setting = complete(model, setting)
    training = TrainingCore(model, list(methods.values()), setting, seed=config.seed)
    check_head_is_trained(training.model, frozen)
    return training


def begin_training(
    config: Config,
    training: TrainingCore,
    optimizer: Optimizer,
    samples: Callable[[], Any] | None,
    length: RunLength,
    notify: Callable[[str], None],
) -> None:
    """Hook the methods into the optimizer, which creates the pruner. Collective.

    `samples` returns typical inputs, the same on all ranks; None: the training's example serves.

    Raises:
        ConfigError: a size cannot be reached. All ranks raise it if one does.
    """
    section, target = size_target_of(config.pruning)
    if target is not None and target.until_step is not None and is_resumable(Path(config.run_dir)):
        training.setting = replace(training.setting, steps=None)  # the saved schedule holds
    problem = ""
    try:
        training.begin(optimizer, samples, warn=notify)
    except IncompatibleMethodError as error:
        cause = error.__cause__
        if target is None or not isinstance(cause, OptionError) or error.method is not training.unit_removal:
            raise
        problem = f"{section}.{cause.option}: {cause.reason}"
    if isinstance(training.pruner, StepPruner) and not is_resumable(Path(config.run_dir)):
        try:
            training.pruner.limit.check_other_uses()
        except OptionError as error:
            problem = f"{section}.{error.option}: {error.reason}"
    if target is not None:
        for of_rank in training.replicas.to("ask whether the size can be reached").all_gather(problem):
            if of_rank:
                raise ConfigError(of_rank)
    training.cuts.leave_counting_to_caller()
    training.cuts.follow_run(length.total_epochs, None if config.steps else length.steps_per_epoch)
