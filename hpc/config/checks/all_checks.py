"""Checks of a configuration that involve several keys, files or devices, made before any rank starts."""

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from structlearn import methods
from structlearn.hpc.config.checks import ignored_options, record_checks, sparsity_checks
from structlearn.hpc.config.checks.model_checks import init_problems
from structlearn.hpc.config.checks.pretrained_checks import check_pretrained_weights
from structlearn.hpc.config.data_files.dataset_metadata import DatasetMetadata, read_dataset_metadata
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.data_files.split_sizes import check_padding, split_sizes, steps_per_epoch
from structlearn.hpc.config.gossip_matrix import read_gossip_matrix
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.custom_code import CustomSection, missing_module_problem
from structlearn.hpc.config.sections.data import CustomData, InMemoryImages, Tabular, TextFiles
from structlearn.hpc.config.sections.data_common import MeanStd, channel_problems
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.model import (
    AlexNet,
    CustomModel,
    Lstm,
    Mlp,
    PooledModel,
    effective_norm,
    min_image_side,
    uses_small_stem,
)
from structlearn.hpc.config.sections.optimizer import (
    Alrao,
    AlraoAdam,
    Downpour,
    Easgd,
    Gossip,
    NoExchange,
    PerSyn,
    PlateauSchedule,
    Sgd,
    StepSchedule,
    Sync,
    count_workers,
)
from structlearn.hpc.config.sections.pruning import uses_proximal_steps
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.machine.cores_and_mpi import count_cuda_devices
from structlearn.hpc.run_folder import check_run_folder, is_resumable
from structlearn.methods.penalties import KinkedPenalty
from structlearn.methods.scala import Scaled
from structlearn.methods.unit_pruning import MIN_LR, UnitPruning


def check_config(config: Config, local_ranks: int | None, world_size: int) -> None:
    """Raise one ConfigError that lists every problem of a configuration on this machine.

    Args:
        config: the configuration.
        local_ranks: number of ranks that will share this machine's devices; None if the run is for other machines.
        world_size: number of ranks on all machines.
    """
    problems = [
        *_combination_problems(config),
        *_unused_data_key_problems(config),
        *_evaluation_problems(config),
        *_model_data_problems(config),
        *_device_problems(config, local_ranks),
        *_architecture_problems(config),
        *init_problems(config),
        *_swa_problems(config),
        *_custom_module_problems(config),
        *_pretrained_problems(config),
        *_dataset_problems(config, count_workers(config.exchange, world_size)),
        *_persyn_problems(config),
        *_gossip_problems(config, world_size),
        *_fault_tolerance_problems(config),
        *_parameter_server_problems(config, world_size),
        *_unit_pruning_problems(config, world_size),
        *sparsity_checks.sparsity_problems(config),
        *ignored_options.overridden_option_problems(config),
        *record_checks.record_problems(config, world_size),
        *_penalty_problems(config),
        *_regularizer_problems(config),
        *_collect_problems(lambda: check_run_folder(config)),
    ]
    if problems:
        raise ConfigError(problems)


def _collect_problems(run_check: Callable[[], object]) -> Iterator[str]:
    """Run a check that raises ConfigError, and yield its problems."""
    try:
        run_check()
    except ConfigError as error:
        yield from error.problems


def _combination_problems(config: Config) -> Iterator[str]:
    """Check keys that are valid alone, but not together."""
    if config.data.validation == 0:
        needs = "but data.validation is 0; hold some samples out, for example data.validation: 0.1"
        if isinstance(config.schedule, PlateauSchedule):
            yield f"schedule.name: plateau watches the validation loss, {needs}"
        if config.early_stopping is not None:
            yield f"early_stopping: it watches the validation loss, {needs}"
    optimizer, schedule = config.optimizer, config.schedule
    if isinstance(optimizer, Sgd | Alrao) and optimizer.nesterov and optimizer.momentum == 0:
        yield "optimizer.nesterov: true needs optimizer.momentum above 0"
    if isinstance(optimizer, Alrao | AlraoAdam):
        yield from _alrao_problems(config, optimizer)
        if config.loss is not None:
            yield (
                f"loss: optimizer.name: {optimizer.name} mixes the likelihoods of its output layers, so it has its own "
                f"loss; take another optimiser, or leave loss out"
            )
    if isinstance(schedule, StepSchedule) and list(schedule.milestones) != sorted(set(schedule.milestones)):
        yield f"schedule.milestones: got {list(schedule.milestones)}; give increasing epochs, for example [30, 60]"
    if schedule.warmup_epochs > config.epochs:
        yield (
            f"schedule.warmup_epochs: got {schedule.warmup_epochs}, which is longer than the run "
            f"(epochs: {config.epochs}); make it shorter"
        )


def _swa_problems(config: Config) -> Iterator[str]:
    """Check that the ``swa`` average can be the run's final model."""
    if config.swa is not None and config.ema is not None:
        yield "swa and ema are each an average of the weights that the run ends with; take one of them"
    if config.swa is not None and config.early_stopping is not None:
        yield "early_stopping: it could end the run before the mean of swa begins; leave one of them out"


def _unused_data_key_problems(config: Config) -> Iterator[str]:
    """Check for data keys that belong to another task or model."""
    data = config.data
    if (
        isinstance(data, Tabular | CustomData)
        and data.standardize_targets
        and data.task in {"classification", "sequence"}
    ):
        yield f"data.standardize_targets: true is for a regression, but data.task is {data.task}; leave it out"
    if isinstance(data, TextFiles) and data.carry and not isinstance(config.model, Lstm):
        yield f"data.carry: true is for the state of model.name: lstm, but it is {config.model.name}; leave it out"


def _evaluation_problems(config: Config) -> Iterator[str]:
    """Check that the model is evaluated after every epoch if anything depends on that."""
    if config.evaluation.every_epochs == 1:
        return
    needs = f"after each epoch, but evaluation.every_epochs is {config.evaluation.every_epochs}; set it to 1"
    if isinstance(config.schedule, PlateauSchedule):
        yield f"schedule.name: plateau watches the validation loss {needs}, or take another schedule"
    if config.early_stopping is not None:
        yield f"early_stopping: it watches the validation loss {needs}, or leave early_stopping out"
    if isinstance(config.pruning, UnitPruning):
        yield f"pruning.name: {config.pruning.name} is judged by an evaluation {needs}"


def _alrao_problems(config: Config, optimizer: Alrao | AlraoAdam) -> Iterator[str]:
    """Check the interval of learning rates, and that the exchange allows rates that differ between ranks."""
    if optimizer.lr_min > optimizer.lr_max:
        yield (
            f"optimizer.lr_min: got {optimizer.lr_min:g}, above optimizer.lr_max: {optimizer.lr_max:g}; rates are "
            f"drawn from the interval between them"
        )
    if optimizer.rates == "per_rank" and isinstance(config.exchange, Sync):
        yield (
            "optimizer.rates: per_rank gives each rank rates of its own, but exchange.name: sync keeps one network on "
            "all; use shared, or another exchange"
        )


def _model_data_problems(config: Config) -> Iterator[str]:
    """Check that the model accepts this kind of data."""
    data, model = config.data, config.model
    images = isinstance(data, InMemoryImages | ImageFolders) or (
        isinstance(data, Tabular) and _table_metadata(data).image is not None
    )
    if config.compute.channels_last and not images and not isinstance(data, CustomData):
        yield f"compute.channels_last: only images have channels, but data.name is {data.name}; leave it false"
    if isinstance(model, CustomModel) or isinstance(data, CustomData):  # what a function returns is checked when it has
        return
    if isinstance(data, TextFiles) != isinstance(model, Lstm):
        fitting = "lstm" if isinstance(data, TextFiles) else "any network but lstm"
        yield f"model.name: {model.name} does not take the data set {data.name}; use {fitting}"
    elif not images and not isinstance(model, Mlp | Lstm):
        yield (
            f"model.name: {model.name} needs images, but data.name is tabular; use mlp, or an npz file whose x is "
            f"(samples, channels, height, width)"
        )


def _table_metadata(data: Tabular) -> DatasetMetadata:
    """Return a table's metadata; empty if its files are missing, which another check reports."""
    try:
        return read_dataset_metadata(data, locate_data_files(data))
    except ConfigError:
        return DatasetMetadata()


def _device_problems(config: Config, local_ranks: int | None) -> Iterator[str]:
    """Check that there is a device for every rank."""
    if config.compute.device == "cpu" or local_ranks is None:
        return
    found = count_cuda_devices()
    if config.compute.device == "cuda" and found == 0:
        yield "compute.device: got cuda, but no CUDA device was found here; use cpu or auto"
    elif 0 < found < local_ranks and not config.compute.share_devices:
        yield (
            f"compute.device: {local_ranks} ranks on this machine, but {found} CUDA device(s); start {found} rank(s), "
            f"or set compute.share_devices: true, or compute.device: cpu"
        )


def _dataset_problems(config: Config, ranks: int) -> Iterator[str]:
    """Check that the files exist, hold enough samples for all workers, and have images of a suitable size."""
    data = config.data
    try:
        metadata = read_dataset_metadata(data, locate_data_files(data))
    except ConfigError as error:
        yield from error.problems
        return
    if (samples := metadata.samples) is not None:
        yield from _collect_problems(
            lambda: steps_per_epoch(split_sizes(data, *samples)[0], data.batch_size, ranks, config.accumulate)
        )
    if (image := metadata.image) is not None:
        if isinstance(data, InMemoryImages):
            yield from _collect_problems(lambda: check_padding(data, *image))
        yield from _image_size_problems(config, *image)
    if isinstance(data, ImageFolders):
        yield from _image_folder_problems(config, data)


def _image_folder_problems(config: Config, data: ImageFolders) -> Iterator[str]:
    """Check the keys of image data that are read from disk during training."""
    if data.placement == "device":
        yield "data.placement: device is for data sets in memory, and images are read from their files; leave it out"
    if isinstance(data.normalize, MeanStd):
        yield from channel_problems(data.normalize, 3, pixels=True)
    if data.stage is not None and Path(data.root).expanduser().is_dir():
        yield (
            f"data.stage: it copies one file, but data.root is a folder; pack it: structlearn data pack {data.root} "
            f"--out FILE.h5"
        )
    if (grow := data.grow) is None:
        return
    if grow.size >= data.size:
        yield f"data.grow.size: got {grow.size}, but images grow to data.size: {data.size}; make it smaller"
    elif not isinstance(config.model, PooledModel | CustomModel):
        yield (
            f"data.grow: {config.model.name} takes images of one size; take one that pools over any size, "
            f"such as resnet18, or leave it out"
        )
    elif grow.size < (least := min_image_side(config.model, data.size)):
        yield (
            f"data.grow.size: got {grow.size}, but {config.model.name} takes images of {least} x {least} pixels or "
            f"more, in its form for data.size: {data.size}; make it larger"
        )


def _persyn_problems(config: Config) -> Iterator[str]:
    """Check that exactly one of ``tau`` and ``rate`` is given."""
    exchange = config.exchange
    if not isinstance(exchange, PerSyn) or (exchange.tau is None) != (exchange.rate is None):
        return
    if exchange.tau is None:
        yield (
            "exchange.tau: missing; persyn needs it, or exchange.rate: give the steps between two averagings, or the "
            "share of the steps after which weights are averaged"
        )
    else:
        yield (
            f"exchange.rate: got {exchange.rate:g}, beside exchange.tau: {exchange.tau}; both say how often weights "
            f"are averaged: leave one out"
        )


def _gossip_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that a matrix is given exactly if ``peers`` needs one, and that it fits the number of ranks."""
    exchange = config.exchange
    if not isinstance(exchange, Gossip):
        return
    if (exchange.peers == "matrix") != (exchange.matrix is not None):
        yield f"exchange.matrix: got {exchange.matrix}, with exchange.peers: {exchange.peers}; one needs the other"
    elif (matrix := exchange.matrix) is not None and world_size > 1:
        yield from _collect_problems(lambda: read_gossip_matrix(matrix, world_size))


def _fault_tolerance_problems(config: Config) -> Iterator[str]:
    """Check that the exchange strategy can continue after a rank dies."""
    exchange = config.exchange
    if config.compute.fault_tolerance == "none":
        return
    needs = "compute.fault_tolerance: shrink needs exchange.name: gossip"
    if not isinstance(exchange, Gossip):
        yield (
            f"{needs}, which waits for nobody, but it is {exchange.name}; use gossip, or compute.fault_tolerance: none"
        )
    elif exchange.peers == "matrix":
        yield f"{needs} with peers that any number of ranks has, but exchange.matrix is for one number; use uniform"


def _parameter_server_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that there is a rank for the parameter server, and that the center variable does not overshoot."""
    exchange = config.exchange
    if not isinstance(exchange, Easgd | Downpour):
        return
    if isinstance(exchange, Downpour) or exchange.mode == "async":
        if exchange.master == "own" and world_size == 1:
            yield "exchange.master: own takes a rank that does not train, but there is one only; take two, or beside"
        return
    for key, value, default in (("master", exchange.master, "beside"), ("progress", exchange.progress, "thread")):
        if value != default:
            yield f"exchange.{key}: {value} is for a master, but exchange.mode: sync has none; leave it out"
    if exchange.alpha is not None and world_size > 1 and exchange.alpha * world_size > 1:
        yield (
            f"exchange.alpha: got {exchange.alpha}, but {world_size} ranks draw the centre at once, and would draw it "
            f"past them all; use 1 / {world_size} or less, or null for 0.9 / {world_size}"
        )


def _unit_pruning_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that this run can prune units and evaluate the result."""
    pruning = config.pruning
    if not isinstance(pruning, UnitPruning):
        return
    if config.data.validation == 0:
        yield (
            f"pruning.name: {pruning.name} watches the validation accuracy, but data.validation is 0; hold some "
            f"samples out, for example data.validation: 0.1"
        )
    if pruning.every_epochs > config.epochs:
        yield (
            f"pruning.every_epochs: got {pruning.every_epochs}, but the run has {config.epochs} epoch(s), and nothing "
            f"would be cut; make it smaller"
        )
    if world_size > 1 and isinstance(config.exchange, NoExchange):
        yield (
            f"pruning.name: {pruning.name} would cut {world_size} networks alike that never meet (exchange.name: "
            f"none), by norms of a mean that no rank holds; use another exchange, such as sync, or a run for each rank"
        )
    yield from _pruning_phase_problems(config, pruning)
    yield from _pruning_option_problems(config, pruning)


def _pruning_phase_problems(config: Config, pruning: UnitPruning) -> Iterator[str]:
    """Check the keys that decide when pruning and fine-tuning end."""
    if pruning.fine_tuning:
        if pruning.min_lr is not None:
            yield "pruning.min_lr: it is for fine_tuning: false; leave it out"
        if pruning.until_epoch is not None and pruning.until_epoch < pruning.every_epochs:
            yield (
                f"pruning.until_epoch: got {pruning.until_epoch}, but units are first removed after epoch "
                f"{pruning.every_epochs} (pruning.every_epochs); give that or more"
            )
    else:
        if pruning.until_epoch is not None:
            yield "pruning.until_epoch: it is where fine-tuning begins, and pruning.fine_tuning is false; leave it out"
        least, first = pruning.min_lr or MIN_LR, getattr(config.optimizer, "lr", 1.0)  # alrao's is a factor
        if first <= least:
            yield f"optimizer.lr: got {first:g}, but training ends below pruning.min_lr: {least:g}; make that smaller"
        if config.early_stopping is not None:
            yield "early_stopping: it begins with fine-tuning, and pruning.fine_tuning is false; leave it out"


def _pruning_option_problems(config: Config, pruning: UnitPruning) -> Iterator[str]:
    """Check that the pruning method's options are compatible with each other and with the optimizer."""
    asked = isinstance(pruning, methods.scalp | methods.norm | methods.bn_lasso) and pruning.proximal
    if asked and isinstance(pruning, methods.scalp | methods.norm) and pruning.penalty == "l2":
        yield (
            "pruning.proximal: true makes weights exactly 0, but the proximal step of penalty: l2 only scales them; "
            "set it false, or use group_lasso or l1"
        )
    if asked and not isinstance(config.optimizer, Sgd):
        yield (
            f"pruning.proximal: true takes steps as long as the optimiser's, but those of optimizer.name: "
            f"{config.optimizer.name} have another length for each unit or parameter; use sgd, or set it false"
        )
    if isinstance(pruning, methods.norm) and pruning.mix is not None and pruning.penalty != "sparse_group_lasso":
        yield f"pruning.mix: it is for penalty: sparse_group_lasso, not for {pruning.penalty}; leave it out"
    if isinstance(pruning, methods.shrinknets):
        yield from _shrinknets_problems(config, pruning)


def _penalty_problems(config: Config) -> Iterator[str]:
    """Check that penalties suit the model and the optimizer, with at most one proximal step for each weight."""
    taken: dict[bool, str] = {}  # by whether the step is on scales of BatchNorms: the key that asks for it
    pruning = config.pruning
    if isinstance(pruning, UnitPruning) and uses_proximal_steps(pruning, config.optimizer):
        taken[isinstance(pruning, methods.bn_lasso)] = f"pruning.name: {pruning.name}, with proximal steps of its own"
    for number, penalty in enumerate(config.penalties):
        if isinstance(penalty, methods.bn_lasso_penalty) and not _may_have_batch_norm(config):
            yield (
                f"penalties.{number}.name: bn_lasso is on the scales of BatchNorms, and model.name: "
                f"{config.model.name} has none; take another penalty, or a network with BatchNorm, such as "
                f"model: {{name: mlp, batch_norm: true}}"
            )
        if not isinstance(penalty, KinkedPenalty) or not penalty.proximal:
            continue
        key = f"penalties.{number}.proximal: true"
        if not isinstance(config.optimizer, Sgd):
            yield (
                f"{key} takes steps as long as the optimiser's, but those of optimizer.name: {config.optimizer.name} "
                f"have another length for each unit or parameter; use sgd, or set it false"
            )
        scales = isinstance(penalty, methods.bn_lasso_penalty)
        if scales in taken:
            yield (
                f"{key} is one of two proximal steps of the same weights (the other: {taken[scales]}), and one after "
                f"the other they are the step of neither; set one false, or take sparse_group_lasso for two in one"
            )
        taken[scales] = f"penalties.{number}"


def _may_have_batch_norm(config: Config) -> bool:
    """Return whether the model may contain a BatchNorm, either its own or one that pruning adds."""
    model, pruning = config.model, config.pruning
    if isinstance(pruning, Scaled):
        added = pruning.batch_norm
    else:
        added = isinstance(pruning, methods.bn_lasso) and pruning.scaling is not None
    return added or effective_norm(model) in {"batch", None}


def _regularizer_problems(config: Config) -> Iterator[str]:
    """Check that each regularizer is given once, and suits the model, the data and the optimizer."""
    activation = getattr(config.model, "activation", None)
    for number, each in enumerate(config.regularizers):
        if isinstance(each, methods.shade) and (
            isinstance(config.model, Lstm) or activation in {"tanh", "sigmoid", "identity"}
        ):
            has = "lstm has none" if isinstance(config.model, Lstm) else f"model.activation is {activation}"
            yield (
                f"regularizers.{number}.name: shade is for units before a rectifier, and {has}; take an activation "
                f"such as relu, or leave shade out"
            )
        if isinstance(each, methods.input_noise) and isinstance(config.data, TextFiles):
            yield f"regularizers.{number}.name: input_noise is for numbers, and a text has characters; leave it out"
        if isinstance(each, methods.norm_noise) and not _may_have_batch_norm(config):
            yield (
                f"regularizers.{number}.name: norm_noise acts behind BatchNorms, and this {config.model.name} has "
                f"none; give model.norm: batch, or leave norm_noise out"
            )
        if isinstance(each, methods.variational) and config.optimizer.weight_decay > 0:
            yield (
                f"regularizers.{number}.name: variational has a prior in place of weight decay, and "
                f"optimizer.weight_decay: {config.optimizer.weight_decay:g} would be on deviations, too; set it to 0"
            )
        known = not isinstance(config.data, CustomData) or config.data.task != "auto"
        if known and (
            isinstance(each, methods.label_noise) or (isinstance(each, _CLASSIFICATION_ONLY) and _is_regression(config))
        ):
            yield from _regularizer_task_problems(config, number, each)
        for name, times in Counter(getattr(each, "layers", None) or ()).items():
            if times > 1:
                yield f"regularizers.{number}.layers: {name} is named twice, and would count twice; name it once"
        if [other.name for other in config.regularizers[:number]].count(each.name):
            yield f"regularizers.{number}.name: {each.name} is there twice; give it once"


_CLASSIFICATION_ONLY = methods.reve | methods.label_smoothing


def _regularizer_task_problems(
    config: Config, number: int, each: methods.label_noise | methods.reve | methods.label_smoothing
) -> Iterator[str]:
    """Check that a regularizer suits the task (classification or regression)."""
    if isinstance(each, _CLASSIFICATION_ONLY):
        yield f"regularizers.{number}.name: {each.name} is for classes, but data.task is regression; leave it out"
        return
    task, wanted, other, value = (
        ("regression", "deviation", "rate", each.rate)
        if _is_regression(config)
        else ("classification", "rate", "deviation", each.deviation)
    )
    if value is not None:
        yield (
            f"regularizers.{number}.{other}: got {value:g}, but this is a {task}, where label_noise takes {wanted} and "
            f"no {other}; leave it out"
        )


def _is_regression(config: Config) -> bool:
    return isinstance(config.data, Tabular | CustomData) and config.data.task == "regression"


def _shrinknets_problems(config: Config, pruning: methods.shrinknets) -> Iterator[str]:
    """Check that the keys belong to the chosen rule, and that only ShrinkNets' own penalty shrinks the switches."""
    if config.optimizer.weight_decay > 0:
        yield (
            f"optimizer.weight_decay: got {config.optimizer.weight_decay:g}, which would shrink the switches of "
            f"pruning.name: shrinknets as well; leave it 0, and set pruning.weight_strength, which spares them"
        )
    for key, value, rule in (
        ("threshold", pruning.threshold, "threshold"),
        ("gamma", pruning.gamma, "sign_variance"),
    ):
        if value is not None and pruning.rule != rule:
            yield f"pruning.{key}: it is for rule: {rule}, not for {pruning.rule}; leave it out"


def _image_size_problems(config: Config, height: int, width: int) -> Iterator[str]:
    """Check that the model accepts images of this size."""
    model = config.model
    side = min(height, width)
    if isinstance(model, AlexNet) and not uses_small_stem(model, side) and (model.kernel, model.pool) != (3, 3):
        yield (
            f"model: kernel: {model.kernel} and pool: {model.pool} belong to alexnet's form for small images, but "
            f"it is the one for ImageNet here; leave them out, or set model.stem: cifar"
        )
    elif side < (least := min_image_side(model, side)) and getattr(model, "weights", None) is not None:
        yield (
            f"model.name: {model.name} takes images of {least} x {least} pixels or more in the form of model.weights, "
            f"but those of {config.data.name} have {height} x {width}; make them larger, or take another network"
        )
    elif side < least:
        yield (
            f"model.name: {model.name} takes images of {least} x {least} pixels or more, but those of "
            f"{config.data.name} have {height} x {width}; take a network with fewer poolings, such as cnn or resnet18"
        )


def _architecture_problems(config: Config) -> Iterator[str]:
    """Check that the architecture keys of a built-in model are consistent."""
    if isinstance(config.model, AlexNet) and config.model.kernel % 2 == 0:
        yield f"model.kernel: got {config.model.kernel}, but only odd filters keep the size of an image; use 3 or 5"
    if isinstance(config.model, PooledModel) and config.model.pooling == "mean" and config.model.regions != 1:
        yield (
            f"model.regions: got {config.model.regions}, but the mean is over all positions; "
            f"give model.pooling: weldon, or leave regions out"
        )


def _pretrained_problems(config: Config) -> Iterator[str]:
    """Check the pretrained weights, unless the run is resumed and no longer needs them."""
    given = None if isinstance(config.model, CustomModel) else config.model.weights  # a function may load them itself
    if given is not None and not is_resumable(Path(config.run_dir)):
        yield from _collect_problems(lambda: check_pretrained_weights(given))


def _custom_module_problems(config: Config) -> Iterator[str]:
    """Check that the modules of custom functions can be found."""
    sections: dict[str, Any] = {"data": config.data, "model": config.model} | {
        f"regularizers.{n}": each for n, each in enumerate(config.regularizers)
    }
    if config.loss is not None:
        sections["loss"] = config.loss
    for key, section in sections.items():
        if isinstance(section, CustomSection) and (problem := missing_module_problem(key, section)):
            yield problem
