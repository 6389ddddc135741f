"""Pruning each layer of a finished Alrao run by learning rate (``structlearn ablate``)."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import torch
from torch import Tensor

from structlearn.alrao import Alrao, narrow
from structlearn.alrao.rate_pruning import Filling
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.data import limit_evaluation_samples
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.methods.build_model import build_model, init_weights
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.evaluation import evaluate_model
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.inspection.unit_table import build_unit_table
from structlearn.methods.alrao import AllRates


def ablate_by_rate(run_dir: Path, samples: int | None) -> Iterator[dict[str, Any]]:
    """Yield a row for each hidden layer, filling and interval of :func:`structlearn.alrao.narrow`.

    Args:
        run_dir: the run's folder; it is not modified.
        samples: the most validation samples to score; None: as many as the run did.

    Raises:
        ConfigError: there is no run, or it is not of a kind that can be pruned so.
        RunError: the run has not ended, or its data or its record have changed.
    """
    trained = TrainedModel(run_dir)
    config, model, comm = trained.config, trained.model, SingleProcess()
    interval = _check_run(config, run_dir)
    assert isinstance(model, Alrao)
    task, dataset = trained.tensor_task("ablate"), trained.original_data("put them back")
    if model.task == "regression" or not len(dataset.valid):
        raise ConfigError(f"{run_dir}: ablate needs a validation accuracy; give a classifier with validation samples")
    limit = samples or config.evaluation.samples
    dataset = limit_evaluation_samples(dataset, config.data, limit, config.seed, config.evaluation.subset)
    loader = trained.loader(dataset, config.data, config.seed)

    def accuracy() -> float:
        batches = loader.evaluation_batches("valid", batch_size=config.evaluation.batch_size)
        return evaluate_model(model, batches, task, comm, "the validation samples").accuracy

    # A run stores no initial weights, but they follow from its seed.
    untrained = build_model(config.model, dataset, config.seed)
    init_weights(config, untrained, dataset, loader, comm)
    initial = untrained.state_dict(prefix=model.name_prefix)
    rates, unpruned = _read_hidden_rates(run_dir / RECORD_FILE, model), accuracy()
    for place, layer in enumerate(rates, 1):
        name = layer.removeprefix(model.name_prefix)
        print_notice(f"pruning {name}, layer {place} of {len(rates)}")
        for filling in get_args(Filling):
            path = narrow(
                model, rates, layer, accuracy, filling=filling, initial=initial, interval=interval, seed=config.seed
            )
            for step, kept in enumerate(path):
                yield {
                    "place": place, "layer": name, "filling": filling, "step": step, "low": kept.low, "high": kept.high,
                    "units": kept.units, "accuracy": kept.performance, "lost": 100 * (unpruned - kept.performance),
                }  # fmt: skip


def _check_run(config: Config, run_dir: Path) -> tuple[float, float]:
    """Return the interval of a run's rates. Raises ConfigError unless its units have known rates and first weights."""
    optimizer = config.optimizer
    if not isinstance(optimizer, AllRates) or optimizer.lr_min == optimizer.lr_max:
        raise ConfigError(f"{run_dir}: its units have no rates of their own; give a run of Alrao with lr_min < lr_max")
    obstacles = {
        "a custom or pretrained model": isinstance(config.model, CustomModel) or config.model.weights is not None,
        "pruning": config.pruning.name != "none",
        "sparsity": config.sparsity is not None,
        "variational weights": any(regularizer.name == "variational" for regularizer in config.regularizers),
        "rates for each rank": optimizer.differs_by_rank,
    }
    for obstacle, applies in obstacles.items():
        if applies:
            raise ConfigError(
                f"{run_dir}: with {obstacle}, ablate cannot tell each unit's rate and initial weights; train without "
                f"that, or call structlearn.alrao.narrow in your own loop"
            )
    return optimizer.lowest_rate(is_scaled=False), optimizer.lr_max


def _read_hidden_rates(file: Path, model: Alrao) -> dict[str, Tensor]:
    """Return the rates that the units of each hidden layer have drawn, in the model's order."""
    layers = [layer.removeprefix(model.name_prefix) for layer in build_unit_table(model).layers]
    layers.remove(model.head)
    if not layers:
        raise ConfigError(f"{file.parent}: its model has no hidden layer to prune; give another run")
    try:
        with open_unlocked(file) as record:
            stored = {layer: record[f"alrao/rates/{layer}"][()] for layer in layers}
    except (OSError, KeyError) as error:
        raise RunError(f"{file}: cannot read the units' rates ({error}); put the run's record back") from error
    return {model.name_prefix + layer: torch.from_numpy(rates).float() for layer, rates in stored.items()}
