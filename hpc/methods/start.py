"""Weight initialization of a run (``model.initialisation``), identical on all ranks."""

from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.ranks import Ranks
from structlearn.hpc.config.model import Custom
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.start import overwritten
from structlearn.hpc.data import Batches, DataSet
from structlearn.hpc.data.chance import seeded
from structlearn.hpc.data.typical import typical
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.methods.network import start_of, weights_of
from structlearn.initialisation import STARTS, initialise
from structlearn.initialisation.residual import unfold_residuals
from structlearn.models.activations import activation_layer
from structlearn.seeding import seed_for


def start(config: Config, network: nn.Module, dataset: DataSet, feed: Batches, comm: Communicator) -> None:
    """Initialize a new model as configured. Collective.

    Every rank draws the weights, so that all ranks hit the same errors. Then all take the weights of rank 0, because
    data-dependent and orthogonal initializations round differently on different CPUs.

    Args:
        config: the run.
        network: the model on the host, with any pretrained weights loaded, before methods change it.
        dataset: the run's samples.
        feed: their loader.
        comm: the ranks.

    Raises:
        ConfigError: the initialization does not fit the model, or the run would overwrite it.
    """
    model, name, weights = config.model, start_of(config.model), weights_of(config.model)
    if weights is not None:
        unfold_residuals(network)
    if name is None:
        return
    loads = isinstance(model, Custom) and any(map(model.options.get, ("weights", "pretrained")))  # by itself
    if problems := list(overwritten(config, name, trained=loads or weights is not None)):
        raise ConfigError(problems)
    needs = STARTS[name]
    batch = typical(dataset, feed, config.seed) if "batch" in needs else None
    activation = None if isinstance(model, Custom) or "activation" not in needs else activation_layer(model.activation)
    try:
        with seeded(seed_for(config.seed, "init", 2)):
            initialise(network, name, batch, activation=activation)
    except ValueError as error:
        raise ConfigError(f"model.initialisation: got {name}, but {error}") from error
    Ranks(comm, "hear the initial weights").align(network)
