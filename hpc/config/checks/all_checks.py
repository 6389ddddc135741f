"""Run all checks of a configuration before any rank starts, and report their problems together."""

from collections.abc import Iterator

from structlearn.hpc.config.checks import ignored_options, pruning_checks, training_checks
from structlearn.hpc.config.checks.backend_checks import backend_problems
from structlearn.hpc.config.checks.data_checks import dataset_problems, model_data_problems, unused_data_key_problems
from structlearn.hpc.config.checks.distributed_checks import (
    device_problems,
    fault_tolerance_problems,
    gossip_problems,
    parameter_server_problems,
    persyn_problems,
)
from structlearn.hpc.config.checks.metric_checks import metric_problems, monitor_problems
from structlearn.hpc.config.checks.model_checks import architecture_problems, init_problems
from structlearn.hpc.config.checks.optimizer_checks import optimizer_problems, precision_problems
from structlearn.hpc.config.checks.pretrained_checks import pretrained_problems
from structlearn.hpc.config.checks.problems import collect_problems
from structlearn.hpc.config.checks.pruning_checks import unit_pruning_problems
from structlearn.hpc.config.checks.regularization_checks import penalty_problems, regularizer_problems
from structlearn.hpc.config.checks.teacher_checks import teacher_problems
from structlearn.hpc.config.checks.training_checks import combination_problems, evaluation_problems, swa_problems
from structlearn.hpc.config.frozen_config import check_run_folder
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.custom_code import missing_module_problem
from structlearn.hpc.config.sections.exchange import count_workers
from structlearn.hpc.errors import ConfigError


def check_config(config: Config, local_ranks: int | None, world_size: int) -> None:
    """Raise one ConfigError that lists every problem of a configuration on this machine.

    Args:
        config: the configuration.
        local_ranks: number of ranks that will share this machine's devices; None if the run is for other machines.
        world_size: number of ranks on all machines.
    """
    problems = [
        *combination_problems(config),
        *optimizer_problems(config),
        *precision_problems(config),
        *training_checks.task_problems(config),
        *unused_data_key_problems(config),
        *evaluation_problems(config),
        *metric_problems(config),
        *monitor_problems(config),
        *model_data_problems(config),
        *device_problems(config, local_ranks),
        *backend_problems(config, local_ranks),
        *architecture_problems(config),
        *init_problems(config),
        *swa_problems(config),
        *custom_module_problems(config),
        *pretrained_problems(config),
        *teacher_problems(config),
        *dataset_problems(config, count_workers(config.exchange, world_size)),
        *persyn_problems(config),
        *gossip_problems(config, world_size),
        *fault_tolerance_problems(config),
        *parameter_server_problems(config, world_size),
        *unit_pruning_problems(config, world_size),
        *pruning_checks.size_problems(config),
        *pruning_checks.sparsity_problems(config),
        *ignored_options.overridden_option_problems(config),
        *training_checks.record_problems(config, world_size),
        *penalty_problems(config),
        *regularizer_problems(config),
        *collect_problems(lambda: check_run_folder(config)),
    ]
    if problems:
        raise ConfigError(problems)


def custom_module_problems(config: Config) -> Iterator[str]:
    """Check that the modules of custom functions can be found."""
    for key, section in config.custom_sections.items():
        if problem := missing_module_problem(key, section):
            yield problem
