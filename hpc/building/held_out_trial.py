"""Try a new model on held-out samples that differ from the training samples, so that it fails before it trains."""

from contextlib import suppress
from dataclasses import replace

import torch

from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.data.dataset import DataSet, Samples
from structlearn.hpc.data.other_shapes import pair_shapes, trying_model
from structlearn.hpc.methods.run_model import RunModel
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.evaluation import evaluate_model
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.metrics import metric_set
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating


def try_held_out_samples(config: Config, dataset: DataSet, built: RunModel) -> None:
    """Score a batch of each named test set, and of each split of another shape. All ranks score the same batches.

    Raises:
        ConfigError: the model, the loss or a metric fails on one.
    """
    for name, samples in dataset.unlike_parts().items():
        shapes = pair_shapes(samples)
        of_shapes = f", with inputs of {shapes[0]} and targets of {shapes[1]}," if shapes else ""
        with trying_model(f"data: the samples of {name!r}{of_shapes}"):
            _score_first_batch(config, dataset, samples, built)


def _score_first_batch(config: Config, dataset: DataSet, samples: Samples, built: RunModel) -> None:
    model, task = built.model, built.task
    size = min(len(samples), config.evaluation.batch_size or config.data.batch_size)
    first = samples.select(torch.arange(size, device="cpu"))
    loader = data.build_loader(
        replace(dataset, train=first, valid=first, test=first),
        replace(config.data, batch_size=size, placement="host", workers=0),  # type: ignore[arg-type]
        task.device,
        seed=config.seed,
        rank=0,
        world_size=1,
        channels_last=config.compute.channels_last,
        deadline_s=config.compute.deadline_s,
    )
    metrics = metric_set.build_metrics(config, task, dataset.scaler, dataset.labels)
    with (
        suppress(metric_set.MetricComputeError),  # one batch may lack a class
        trial_pass(model),
        evaluating(model),
        preserve_loss_state(task.user_object, task.device),
    ):
        evaluate_model(model, loader.evaluation_batches("test"), task, SingleProcess(), "test", metrics, strict=True)
    if (expected := metrics.kept_bytes * len(samples) / size) > metric_set.MAX_STATE_BYTES:
        raise ConfigError(metric_set.too_large_message(expected))
