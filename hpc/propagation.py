"""The signal propagation report for the model that a run would start with (``structlearn signal``)."""

from collections.abc import Callable

import torch
from torch import nn

from structlearn.hpc import data
from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.config.root import Config
from structlearn.hpc.data.chance import seeded
from structlearn.hpc.data.typical import Chosen, for_scores, typical
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.methods import assembly, weights
from structlearn.hpc.methods.criterion import criterion
from structlearn.hpc.methods.inheritance import inherit
from structlearn.hpc.methods.sparsity import choose
from structlearn.hpc.methods.start import start
from structlearn.hpc.methods.trial import check_network
from structlearn.initialisation import Report, report
from structlearn.processes import Processes
from structlearn.seeding import seed_for
from structlearn.training.losses import LOSSES


def measure(config: Config, tell: Callable[[str], None]) -> Report:
    """Build a run's model as the run does, and measure its signal propagation on some training samples, on the CPU.

    Args:
        config: the run. Its folder must hold no checkpoint, and nothing is written to it.
        notify: called with messages for the user.

    Raises:
        ConfigError: the run could not start, or its model has nothing to measure.
    """
    pretrained, alone = weights.pretrained_of(config, tell), Alone()
    dataset = data.load(config.data, config.seed, look=False, inherited=inherit(pretrained, config.data))
    feed = data.open_feed(dataset, config.data, torch.device("cpu"), seed=config.seed, rank=0, world_size=1)
    example = torch.zeros(2, *dataset.input_shape, dtype=getattr(torch, dataset.input_type))
    load = weights.starting(config, alone, pretrained, dataset, tell)

    def begin(network: nn.Module) -> None:
        check_network(config, network, example, dataset.task, dataset.outputs)
        load(network)
        start(config, network, dataset, feed, alone)

    methods = assembly.chosen(config)
    with assembly.telling(methods):
        training = assembly.prepared(config, methods, dataset, example, dataset.task, dataset.answers, begin)
    inputs = typical(dataset, feed, config.seed)
    if (sparsifier := training.sparsifier) is not None:
        loss, ranks = criterion(config.loss, inputs.device) or LOSSES[dataset.task], Processes(inputs.device)
        samples = Chosen(feed, for_scores(dataset, config.data.batch_size, config.seed))
        training.follow(sparsifier.apply(choose(sparsifier, samples, loss, ranks), inputs, ranks))
    try:
        with seeded(seed_for(config.seed, "forward")):
            return report(training.model, inputs)
    except ValueError as error:
        raise ConfigError(f"model.name: {config.model.name}: {error}") from error
