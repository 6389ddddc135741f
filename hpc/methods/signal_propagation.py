"""The signal propagation report for the model that a run would start with (``structlearn signal``)."""

from collections.abc import Callable

import torch
from torch import nn

from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.data.calibration_batch import FixedBatches, calibration_inputs, saliency_batch_indices
from structlearn.hpc.data.field_layout import TARGET_AXIS_KEY
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.methods import build_training
from structlearn.hpc.methods.build_model import init_weights
from structlearn.hpc.methods.model_check import check_model
from structlearn.hpc.methods.pretrained import load_weights
from structlearn.hpc.methods.pretrained.data_inheritance import inherit_data_settings
from structlearn.hpc.methods.pretrained.stated_normalization import normalize_for_model, with_given_normalize
from structlearn.hpc.methods.sparsity_levels import as_sparsity_errors
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.custom_loss import build_custom_loss
from structlearn.initialisation import Report, report
from structlearn.interfaces.process_group import Collectives
from structlearn.tasks.target_kinds import MASKED_REGRESSION_KIND
from structlearn.torch_utils.seeding import seed_for
from structlearn.training.task_losses import TASK_LOSSES


def measure_propagation(config: Config, notify: Callable[[str], None]) -> Report:
    """Build a run's model as the run does, and measure its signal propagation on some training samples, on the CPU.

    Args:
        config: the run. Its folder must hold no checkpoint, and nothing is written to it.
        notify: called with messages for the user.

    Raises:
        ConfigError: the run could not start, or its model has nothing to measure.
    """
    pretrained, alone = load_weights.read_configured_weights(config, notify), SingleProcess()
    prior = data.PriorTraining(inherit_data_settings(pretrained, config.data))
    dataset = data.load_dataset(with_given_normalize(config, config.data), config.seed, prior, check_files=False)
    dataset, _, model = normalize_for_model(config, dataset, prior.pretrained, alone, resumes=False)
    if dataset.example_batch is not None:
        raise ConfigError(
            f"data: signal needs samples by index that are (inputs, targets) of one size, but {config.data.name} "
            f"gives a stream, dicts or collated batches; name other data with such inputs"
        )
    loader = data.build_loader(dataset, config.data, torch.device("cpu"), seed=config.seed, rank=0, world_size=1)
    example = dataset.example
    load = load_weights.make_weight_loader(config, alone, pretrained, dataset, notify, notify)

    def begin(network: nn.Module) -> None:
        check_model(config, network, example, dataset.task, dataset.outputs)
        load(network)
        init_weights(config, network, dataset, loader, alone)

    methods = build_training.configured_methods(config)
    with build_training.as_config_errors(methods):
        training = build_training.build_training(
            config, methods, dataset, example, dataset.task, dataset.target_count, begin, model=model
        )
    inputs = calibration_inputs(dataset, loader, config.seed)
    if (sparsifier := training.sparsifier) is not None:
        axis = dataset.details.get(TARGET_AXIS_KEY)
        configured = build_custom_loss(config.loss, inputs.device, scaler=dataset.scaler, field_axis=axis)
        default = MASKED_REGRESSION_KIND.loss if dataset.task == "regression" else TASK_LOSSES[dataset.task]
        loss, ranks = configured or default, Collectives(inputs.device)
        samples = FixedBatches(loader, saliency_batch_indices(dataset, config.data.batch_size, config.seed))
        with as_sparsity_errors():
            choice = sparsifier.choose(samples, loss, ranks)
        training.follow(sparsifier.apply(choice, inputs, ranks))
    try:
        with seeded_global_rngs(seed_for(config.seed, "forward")):
            return report(training.model, inputs)
    except ValueError as error:
        raise ConfigError(f"model.name: {config.model.name}: {error}") from error
