"""Assemble what a run trains: the model with its methods, the optimizer and the task."""

import logging
import operator
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import asdict, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.used_values import UsedValue
from structlearn.hpc.accelerator import device_setup
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.comm.shard_groups import ShardGroups
from structlearn.hpc.config.checks.all_checks import check_length
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength, with_known_steps
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.config.sections.tokens import TokensPerParameter
from structlearn.hpc.config.user_code import call_user_function
from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.data.calibration_batch import FixedBatches, saliency_batch_indices
from structlearn.hpc.data.field_layout import TARGET_AXIS_KEY
from structlearn.hpc.data.trees.tree_hash import hash_tree
from structlearn.hpc.exchange.sync_batch_norm import prepare_local_passes
from structlearn.hpc.methods.build_model import describe_modes, init_weights
from structlearn.hpc.methods.build_optimizer import build_checked_optimizer
from structlearn.hpc.methods.build_training import (
    as_config_errors,
    begin_training,
    build_plain_model,
    build_training,
    configured_methods,
)
from structlearn.hpc.methods.changed_attributes import owners_in
from structlearn.hpc.methods.code_change_probe import has_long_sample, probe_model
from structlearn.hpc.methods.custom_pruning import load_pruning_method
from structlearn.hpc.methods.layer_choices import choose_layers, describe_layer_choices
from structlearn.hpc.methods.loss_parameters import attach_loss_parameters
from structlearn.hpc.methods.model_check import check_added_norms, check_model, example_output
from structlearn.hpc.methods.optim.parameter_groups import UserParameters, divide_parameters
from structlearn.hpc.methods.pretrained import load_weights
from structlearn.hpc.methods.pretrained.brief_training import optimizer_for_weights
from structlearn.hpc.methods.pretrained.model_origin import check_origins
from structlearn.hpc.methods.pretrained.pruned_widths import inherit_widths
from structlearn.hpc.methods.pretrained.teacher import distillation_methods
from structlearn.hpc.methods.sharded_analysis import ShardedAnalysis, find_model_call
from structlearn.hpc.methods.task_inputs import TaskTrial
from structlearn.hpc.methods.used_values.of_methods import method_choices
from structlearn.hpc.methods.used_values.of_model import model_choices
from structlearn.hpc.methods.used_values.of_optimizer import optimizer_choices
from structlearn.hpc.methods.used_values.of_scores import score_choices
from structlearn.hpc.run_warnings import show_and_save
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.task.copied_targets import check_next_tokens
from structlearn.hpc.task.metrics.metric_set import MetricSet
from structlearn.hpc.task.metrics_setup import prepare_metrics
from structlearn.hpc.task.plain_loss import LOSS_FACTS_KEY, LossFacts, RowLossTask, TreeLossTask
from structlearn.hpc.task.plain_loss_setup import find_tree_reduction
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.task.supervised_setup import (
    adapt_to_data,
    batch_notes,
    constant_scores,
    loss_notes,
    split_batch_notes,
    target_scale_notes,
    trial_prediction,
)
from structlearn.hpc.task.task import Task
from structlearn.hpc.task.task_setup import (
    TaskData,
    build_task,
    check_model_takes,
    has_plain_loss,
    needs_trial_batch,
)
from structlearn.methods.method import Method, Setting
from structlearn.regularizers.self_distillation import declare_trained_outputs
from structlearn.tasks.batch_tree import Batch, map_tensors, split_batch
from structlearn.tasks.model_call import ModelCall
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.restore_state import preserve_rng_state, seed_generators, trial_pass
from structlearn.torch_utils.seeding import seed_for
from structlearn.torch_utils.shards import has_shards
from structlearn.torch_utils.weight_count import count_weights
from structlearn.training.core import TrainingCore
from structlearn.training.model_analysis import ModelAnalysis


class RunModel(NamedTuple):
    """The parts of a run that belong to its model. ``Components`` describes them."""

    training: TrainingCore
    model: nn.Module
    optimizer: Optimizer
    task: Task
    metrics: MetricSet
    scoring_batches: FixedBatches
    data: dict[str, Any]
    probe: Tensor | None
    choices: dict[str, UsedValue]
    """What was chosen for the keys of the model, the optimizer, the methods and the scores."""
    parameters: int | None
    """The parameters that `tokens.per_parameter` counts; None without that key."""
    owners: dict[str, object]
    """The objects whose attributes custom code may change: those in the model, and in a custom loss or task."""


class _PlainModel(NamedTuple):
    """What is learned from the model before methods change it."""

    probe: Tensor | None
    call: ModelCall
    output: Tensor | None
    """The shape of one sample's output, where a custom loss needs it."""
    failed: bool
    """Whether it has raised an error for the example, or was given only short sequences."""
    has_trained_outputs: bool | None
    """Whether ``model.weights`` has trained all its outputs; None: not known."""
    task: TaskTrial | None
    """The user's task, if there is one."""
    task_inputs: Example | None
    """The arguments of that task's first call of the model, if it makes one."""

    def example_inputs(self, example: Batch) -> Any:
        """Return the model's inputs for the data's example."""
        return self.call.inputs(example) if self.task_inputs is None else self.task_inputs

    def inputs(self, model: nn.Module, batch: Batch) -> Any:
        """Return the model's inputs for a batch. Those of the example stand in where a task makes no call."""
        if self.task is None or self.task_inputs is None:
            return self.call.inputs(batch)
        device = next(model.parameters()).device
        found = None if has_shards(model) else self.task.first_call(model, batch, device)  # FSDP must see a pass end
        return map_tensors(lambda tensor: tensor.to(device), self.task_inputs) if found is None else found

    def typical_inputs(self, model: nn.Module, loader: BatchLoader, *, on_host: bool) -> Any:
        """Return the model's inputs for a real batch, the same on all ranks."""
        needs_batch = self.call.needs_labels or self.task_inputs is not None
        inputs = self.inputs(model, loader.first_batch() if needs_batch else (loader.example_inputs(), None))
        return map_tensors(Tensor.cpu, inputs) if on_host else inputs


def build_run_model(
    config: Config,
    dataset: DataSet,
    loader: BatchLoader,
    pretrained: load_weights.PretrainedWeights | None,
    device: torch.device,
    comm: Communicator,
    notify: Callable[[str], None],
    groups: ShardGroups | None = None,
    plain_model: nn.Module | None = None,
) -> RunModel:
    """Build, check and initialize a run's model, the same on all ranks, with all that trains it. Collective.

    `plain_model` is the result of ``build_plain_model``, if the caller has needed it earlier.
    """
    example, (warn, note) = dataset.example, _warn_and_note(Path(config.run_dir), comm.rank, notify)
    config, counted, parameters = _resolve_tokens(config, dataset, comm.size)
    methods = {
        **configured_methods(config),
        **optimizer_for_weights(config, pretrained),
        "pruning.name": load_pruning_method(config),
        **distillation_methods(config, dataset, comm),
    }
    tried = needs_trial_batch(config, dataset.task, is_tree=dataset.example_batch is not None)
    plain, named = list[_PlainModel](), list[UserParameters]()
    widths: dict[str, Any] = {}
    owners: dict[str, object] = {}
    analysis = ModelAnalysis() if groups is None else ShardedAnalysis(config, writes=comm.rank == 0)

    def init_model(network: nn.Module) -> None:
        failed, call, probe = _try_model(config, dataset, network, analysis, comm)
        for line in (*describe_modes(network), *(() if config.task else call.keyword_notes(network, example))):
            note(line)
        output = None if config.loss is None or tried or has_plain_loss(config) else example_output(network, example)
        task, task_inputs = _try_task(config, dataset, loader, network, device, comm.rank)
        inputs = call.inputs(analysis.shortened(example)) if task_inputs is None else analysis.shortened(task_inputs)
        widths.update(inherit_widths(config, network, inputs, pretrained, comm, analysis))
        plain.append(_PlainModel(probe, call, output, failed, load(network), task, task_inputs))
        init_weights(config, network, dataset, loader, comm)
        named.append(UserParameters(network))
        owners.update(owners_in(network, "model") if config.uses_custom_code else {})

    def complete_setting(network: nn.Module, setting: Setting) -> Setting:
        return choose_layers(
            replace(setting, inputs=plain[0].example_inputs(example), has_task=config.task is not None),
            config, network, plain[0].call, plain[0].task, loader.first_batch, device, comm,
        )  # fmt: skip

    with as_config_errors(methods):
        load = load_weights.make_weight_loader(config, comm, pretrained, dataset, note, warn)
        deviation = None if dataset.scaler is None else dataset.scaler.std
        length = RunLength.of(config, loader.steps_per_epoch)
        training = build_training(
            config, methods, dataset, example, dataset.task, _count_targets(dataset, comm), init_model, deviation,
            length.total_steps, complete=complete_setting,
            model=counted if plain_model is None else plain_model,
        )  # fmt: skip
        training.analysis = analysis
        check_added_norms(config, training.model, example)
        model = _place_model(config, training, device, groups)
        torch.manual_seed(seed_for(config.seed, "forward", comm.rank))  # dropout differs from rank to rank
        user = _build_user_object(config, dataset, methods, model, plain[0].task, named[0], comm, note)
        optimizer, of_optimizer = _build_optimizer(config, training, named.pop(), comm, notify, warn)
        declare_trained_outputs(training.regularizers, plain[0].has_trained_outputs)
        # The exchange comes later, since it may be chosen by timing a step.
        training.connect(RankProcesses(comm), lambda level, text: (warn if level >= logging.WARNING else notify)(text))
        typical_inputs = partial(plain[0].typical_inputs, model, loader, on_host=groups is not None)
        begin_training(config, training, optimizer, typical_inputs if len(dataset.valid) else None, length, warn)
    probe, call, about = plain[0].probe, plain[0].call, dataset.metadata() | widths | describe_layer_choices(training)
    trial_batch = loader.first_batch if tried or has_plain_loss(config) else None
    data = TaskData(
        dataset.task,
        dataset.outputs,
        dataset.scaler,
        trial_batch,
        dataset.train.has_soft_labels,
        field_axis=about.get(TARGET_AXIS_KEY),
    )
    as_forward = operator.call if training.shards is None else training.shards.call
    task = build_task(config, data, model, call, training.regularizers, note, as_forward, user)
    # A count may be drawn at random, as that of masked tokens.
    task.typical_count = comm.all_gather(task.typical_count, "try the task")[0] if tried else None
    about |= _agree_on_loss(task, model, config, dataset, loader, comm, note)
    if isinstance(task, SupervisedTask):
        task = _adapt_task(task, model, plain[0], config, dataset, loader, comm, note)
        about["constant"] = constant_scores(task, config, dataset, about["constant"])
    elif config.task is not None or config.loss is not None:
        about["constant"] = {}  # the loss is not that of the data's targets
    indices = [] if config.sparsity is None else saliency_batch_indices(dataset, config.data.batch_size, config.seed)
    metrics = prepare_metrics(config, task, model, dataset, loader, comm, groups.within if groups else None)
    return RunModel(
        training, model, optimizer, task, metrics, FixedBatches(loader, indices, partial(plain[0].inputs, model)),
        about, probe,
        of_optimizer | model_choices(config.model, dataset.input_shape, training.methods)
        | method_choices(config, training) | score_choices(config, task, metrics, comm), parameters,
        owners | ({} if user is None else owners_in(user, "task")),
    )  # fmt: skip


def _adapt_task(
    task: SupervisedTask,
    model: nn.Module,
    plain: _PlainModel,
    config: Config,
    dataset: DataSet,
    loader: BatchLoader,
    comm: Communicator,
    note: Callable[[str], None],
) -> SupervisedTask:
    """Return the task as the data and a trial prediction need it, and tell the user what they show. Collective."""
    was_probed = comm.all_gather(has_long_sample(plain.probe), "hear how the model was probed")[0]
    if plain.failed and not was_probed:
        check_model_takes(config, task, model, loader.first_batch())
    predicts = config.loss is not None and plain.output is None
    trial = trial_prediction(task, model, config, dataset, loader) if predicts else (plain.output, None)
    task = adapt_to_data(task, config, dataset, loader, trial, comm)
    notes = batch_notes(task, dataset, loader), loss_notes(task, config, dataset, comm.size)
    for text in chain(
        check_next_tokens(task, model, config, dataset, loader), *notes, target_scale_notes(dataset, loader)
    ):
        note(text)
    return task


def _agree_on_loss(
    task: Task,
    model: nn.Module,
    config: Config,
    dataset: DataSet,
    loader: BatchLoader,
    comm: Communicator,
    note: Callable[[str], None],
) -> dict[str, Any]:
    """Give the task what rank 0 has found out about a custom loss, and return it for the record. Collective."""
    if not isinstance(task, RowLossTask | TreeLossTask):
        return {}
    rows = min(config.data.batch_size, len(dataset.train))
    found = find_tree_reduction(task, model, loader, rows) if isinstance(task, TreeLossTask) else task.facts
    facts = comm.all_gather(asdict(found), "hear what the loss takes")[0]
    task.facts = LossFacts(**facts)
    if not task.facts.decomposes:
        for text in split_batch_notes(config, comm.size, "may be no plain mean over samples"):
            note(text)
    return {LOSS_FACTS_KEY: facts}


def _count_targets(dataset: DataSet, comm: Communicator) -> int:
    """Return the labelled training targets that rank 0 has counted. Those of random crops differ. Collective."""
    count = max(1, round(dataset.target_count * dataset.train.labelled_fraction()))
    return int(comm.all_gather(count, "count the targets")[0])


def _resolve_tokens(config: Config, dataset: DataSet, ranks: int) -> tuple[Config, nn.Module | None, int | None]:
    """Return the configuration with the steps of its `tokens`, and for `per_parameter` the model and its parameters.

    Raises:
        ConfigError: other keys do not fit the steps.
    """
    if not isinstance(config.tokens, TokensPerParameter):
        return with_known_steps(config, ranks), None, None
    model = build_plain_model(config, dataset, dataset.example, dataset.task)
    parameters = count_weights(model.parameters())
    config = with_known_steps(config, ranks, parameters)
    check_length(config, ranks)
    return config, model, parameters


def _try_task(
    config: Config, dataset: DataSet, loader: BatchLoader, model: nn.Module, device: torch.device, rank: int
) -> tuple[TaskTrial | None, Example | None]:
    """Create the user's task, if there is one. Return it, and the arguments of its first call of the new model."""
    if config.task is None:
        return None, None
    with preserve_rng_state(device):
        seed_generators(device, seed_for(config.seed, "forward", rank))
        user = call_user_function("task", config.task, {})
    task = TaskTrial(user.to(device) if isinstance(user, nn.Module) else user, device, config.compute.deadline_s)
    return task, task.host_example(model, _example_batch(dataset, loader))


def _example_batch(dataset: DataSet, loader: BatchLoader) -> Batch:
    """Return the data's example as a batch. One of zeros gets zeros as its targets, since it may be stored."""
    if dataset.example_batch is not None:
        return dataset.example_batch
    inputs, targets = dataset.example, split_batch(loader.first_batch())[1]
    return inputs, map_tensors(lambda each: each.new_zeros(len(inputs), *each.shape[1:], device="cpu"), targets)


def _build_user_object(
    config: Config,
    dataset: DataSet,
    methods: Mapping[str, Method],
    model: nn.Module,
    task: TaskTrial | None,
    named: UserParameters,
    comm: Communicator,
    note: Callable[[str], None],
) -> Any:
    """Return the user's loss or task, or None, and give its trainable parameters to the model. Collective."""
    if config.loss is None and config.task is None:
        return None
    with preserve_rng_state(model):
        data = TaskData(dataset.task, dataset.outputs)
        user = build_task(config, data, model, ModelCall(), user=None if task is None else task.user).user_object
    if trained := attach_loss_parameters(config, methods, model, user, comm):
        named.add_on_top(trained)
        count = format_count(count_weights(trained), "parameter")
        note(f"{'loss' if config.task is None else 'task'}: the optimizer also trains its {count}")
    return user


def _build_optimizer(
    config: Config,
    training: TrainingCore,
    user: UserParameters,
    comm: Communicator,
    notify: Callable[[str], None],
    warn: Callable[[str], None],
) -> tuple[Optimizer, dict[str, UsedValue]]:
    """Return the optimizer, and what it has chosen for its keys."""
    optimizer = build_checked_optimizer(config, training, user, comm, notify, warn)
    parts = divide_parameters(config.optimizer, training.model, user)
    return optimizer, optimizer_choices(config, training, optimizer, parts)


def _warn_and_note(
    run_dir: Path, rank: int, notify: Callable[[str], None]
) -> tuple[Callable[[str], None], Callable[[str], None]]:
    """Return two functions like `notify` that also keep their text: as a warning, and as a note."""
    return partial(show_and_save, run_dir, rank, notify, "run"), partial(show_and_save, run_dir, rank, notify, "notes")


def _try_model(
    config: Config, dataset: DataSet, model: nn.Module, analysis: ModelAnalysis, comm: Communicator
) -> tuple[bool, ModelCall, Tensor | None]:
    """Return whether a new model fails on the example, how it takes a batch, and the probe of its code."""
    check_origins(config, dataset, model, "model.weights")
    example = dataset.example
    prepare_local_passes(config, model, comm.size)
    analysis.begin(model, example)
    short = analysis.shortened(example)
    # These work on copies, but a hook in a copy may refer to the model itself.
    with trial_pass(model) if isinstance(config.model, CustomModel) else nullcontext():
        failed = analysis.result("fails", lambda: check_model(config, model, short, dataset.task, dataset.outputs))
        call = ModelCall(**analysis.result("call", lambda: asdict(find_model_call(model, short))))
        take_probe = partial(probe_model, config.model, model, example, shorten=short is not example)
        name = f"probe {hash_tree(dataset.example_batch)}"  # another job may augment the example differently
        return failed, call, analysis.result(name, take_probe) if comm.rank == 0 else None


def _place_model(config: Config, training: TrainingCore, device: torch.device, groups: ShardGroups | None) -> nn.Module:
    """Move the model to the device, or let the training shard it when it begins."""
    device_setup.check_deterministic(config.compute, training.model, device)
    if groups is None:
        model = training.model.to(device)
        if config.compute.channels_last:
            model = model.to(memory_format=torch.channels_last)
        return model
    from structlearn.sharding.model_shards import ModelShards  # FSDP is slow to import

    training.shards = ModelShards(training.model, groups.mesh, getattr(torch, config.compute.precision))
    return training.model
