"""Check that each rank can keep a fixed share of the training samples (``data.partition``)."""

from collections.abc import Iterator
from pathlib import Path

from structlearn.hpc.config.frozen_config import config_of_checkpoint, read_manifest
from structlearn.hpc.config.resume_rules import config_changes
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_partition import (
    PARTITION_ARGUMENTS,
    CustomPartition,
    DirichletPartition,
    may_be_skewed,
)
from structlearn.hpc.config.sections.exchange import AutoExchange, NoExchange, count_workers
from structlearn.hpc.run_folder import complete_checkpoints, read_status
from structlearn.hpc.runtime.console import format_count


def partition_problems(config: Config) -> Iterator[str]:
    """Yield each reason why the other keys rule out a partition. `balance_problems` has that of `balance`."""
    partition, facts = config.data.partition, config.data.facts
    if partition is None:
        return
    if facts.inputs == "tokens":
        yield (
            f"data.partition: data.name is {config.data.name}, whose samples are windows of one corpus, but only "
            f"separate samples can be given to a rank; return your documents from a data function, or leave it out"
        )
    elif isinstance(partition, DirichletPartition) and facts.task not in {"classification", "auto"}:
        yield dirichlet_task_problem(f"data.task is {facts.task}")
    if config.compute.fault_tolerance == "shrink":
        yield (
            "data.partition: it does not work with compute.fault_tolerance: shrink, where a lost rank's samples would "
            "be lost with it; give compute.fault_tolerance: none, with which all ranks resume from a checkpoint"
        )
    if isinstance(partition, CustomPartition):
        for name in PARTITION_ARGUMENTS:
            if name in partition.options:
                yield f"data.partition.{name}: the run gives the function this argument; leave it out, or rename yours"


def has_uncorrected_skew(config: Config) -> bool:
    """Return whether the ranks mix their own steps on shares that may be skewed, without a correction.

    An optimizer that rescales a rank's gradient then need not follow the gradient of all samples.
    """
    exchange = config.exchange
    mixes_own_steps = not exchange.is_replicated and not isinstance(exchange, NoExchange | AutoExchange)
    return may_be_skewed(config.data.partition) and mixes_own_steps and not exchange.corrects_skew


def skewed_data_warnings(config: Config, ranks: int) -> Iterator[str]:
    """Yield a warning if the user has asked for `auto` where :func:`has_uncorrected_skew`."""
    if has_uncorrected_skew(config) and count_workers(config.exchange, ranks) > 1 and config.optimizer.name == "auto":
        yield (
            "optimizer: auto can end far behind SGD on strongly skewed shares of data.partition, because this exchange "
            "does not correct the gradients; compare with optimizer.name: sgd, or take sync, or local_sgd, gossip or "
            "async_mean with their defaults"
        )


def dirichlet_task_problem(got: str) -> str:
    """Return the problem of ``dirichlet`` outside a classification, given a clause that says what the task is."""
    return (
        f"data.partition: dirichlet needs one class for each sample, but {got}; take {{name: random}}, or a function "
        f"that returns each sample's rank"
    )


def stream_problem(name: str) -> str:
    """Return the problem of a partition of a stream, given the name of the data set."""
    return (
        f"data.partition: {name} returns a stream, but only samples with an index can be given to a rank; return "
        f"arrays or a map-style Dataset, or leave data.partition out"
    )


def partition_resume_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that a run with a partition continues on as many training ranks as it had."""
    if config.data.partition is None:
        return
    run_dir = Path(config.run_dir)
    newest = max(complete_checkpoints(run_dir), default=None)
    if newest is None:
        return
    before, ranks = config_of_checkpoint(newest, run_dir), read_manifest(newest).get("world_size")
    if before is None or not isinstance(ranks, int) or before.data.partition != config.data.partition:
        return  # other checks report a damaged checkpoint, and another experiment
    if read_status(run_dir).get("state") == "done" and not config_changes(before, config):
        return
    had, has = count_workers(before.exchange, ranks), count_workers(config.exchange, world_size)
    if had != has:
        yield other_ranks_problem(config, had, world_size)


def other_ranks_problem(config: Config, shares: int, world_size: int) -> str:
    """Return the problem of a run that has begun with a number of shares which `world_size` ranks cannot take."""
    workers = count_workers(config.exchange, world_size)
    return (
        f"data.partition: the run in {config.run_dir} has divided its samples among "
        f"{format_count(shares, 'training rank')}, and cannot continue on {workers}; start "
        f"{format_count(shares + world_size - workers, 'rank')}, or give another run_dir"
    )
