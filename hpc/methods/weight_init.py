"""Weight initialization of a run (``model.initialisation``), identical on all ranks."""

from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.config.checks.model_checks import overwritten_init_problems
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.data.calibration_batch import calibration_inputs
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.methods.build_model import init_name, pretrained_path
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.initialisation import STARTS, initialise
from structlearn.initialisation.residual_scaling import unfold_residuals
from structlearn.models.activations import activation_layer
from structlearn.torch_utils.seeding import seed_for


def init_weights(config: Config, network: nn.Module, dataset: DataSet, loader: BatchLoader, comm: Communicator) -> None:
    """Initialize a new model as configured. Collective.

    Every rank draws the weights, so that all ranks hit the same errors. Then all take the weights of rank 0, because
    data-dependent and orthogonal initializations round differently on different CPUs.

    Args:
        config: the run.
        network: the model on the host, with any pretrained weights loaded, before methods change it.
        dataset: the run's samples.
        loader: their loader.
        comm: the ranks.

    Raises:
        ConfigError: the initialization does not fit the model, or the run would overwrite it.
    """
    model, name, weights = config.model, init_name(config.model), pretrained_path(config.model)
    if weights is not None:
        unfold_residuals(network)
    if name is None:
        return
    loads = isinstance(model, CustomModel) and any(map(model.options.get, ("weights", "pretrained")))  # by itself
    if problems := list(overwritten_init_problems(config, name, trained=loads or weights is not None)):
        raise ConfigError(problems)
    needs = STARTS[name]
    batch = calibration_inputs(dataset, loader, config.seed) if "batch" in needs else None
    activation = (
        None if isinstance(model, CustomModel) or "activation" not in needs else activation_layer(model.activation)
    )
    try:
        with seeded_global_rngs(seed_for(config.seed, "init", 2)):
            initialise(network, name, batch, activation=activation)
    except ValueError as error:
        raise ConfigError(f"model.initialisation: got {name}, but {error}") from error
    RankProcesses(comm, "hear the initial weights").align(network)
