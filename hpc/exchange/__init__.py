"""Distributed training strategies: what ranks send each other, and when.

Each strategy is one file, and ``strategy.py`` defines their interface. ``messages/`` has the transports and message
formats, and ``compressed/`` the strategies that compress changes. ``study/`` has strategies as mixing matrices,
and ``custom/`` runs a user's own.
"""

from copy import copy
from functools import partial
from importlib import import_module

from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.shard_groups import ShardGroups
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange.compressed.codecs import codec_tables
from structlearn.hpc.exchange.compressed.corrected_exchange import CorrectedExchange
from structlearn.hpc.exchange.messages.exchanged_tensors import running_averages as running_averages
from structlearn.hpc.exchange.messages.exchanged_tensors import weights_and_buffers as weights_and_buffers
from structlearn.hpc.exchange.messages.pause_schedule import Pause as Pause
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule as PauseSchedule
from structlearn.hpc.exchange.sharded import ShardedLocalSgd, ShardedSync
from structlearn.hpc.exchange.strategy import Exchange as Exchange
from structlearn.torch_utils.restore_state import model_device


def build_exchange(
    config: Config,
    comm: Communicator,
    model: nn.Module,
    optimizer: Optimizer,
    pause_schedule: PauseSchedule,
    *,
    knows_shares: bool = True,
) -> Exchange:
    """Build the strategy that a configuration selects. ``knows_shares``: that also says which data a rank gets."""
    if getattr(config.exchange, "consensus_every", config.consensus_every) != config.consensus_every:
        options = copy(config.exchange)  # a built-in strategy reads the interval from its options
        object.__setattr__(options, "consensus_every", config.consensus_every)
        config = config.with_exchange(options)
    module = import_module(f"structlearn.hpc.exchange.{config.exchange.strategy_module}")
    strategy: Exchange = module.build_strategy(config, comm, model, optimizer, pause_schedule)
    if isinstance(strategy, CorrectedExchange):
        codec_tables(model_device(model))  # otherwise a step would wait for their copies
        strategy.add_correction(config, optimizer, knows_shares=knows_shares)
    return strategy


def build_sharded_exchange(
    config: Config,
    comm: Communicator,
    model: nn.Module,
    optimizer: Optimizer,
    pause_schedule: PauseSchedule,
    groups: ShardGroups,
) -> Exchange:
    """Build the exchange of a sharded model, with the configuration's strategy between the groups."""
    inner = partial(
        build_exchange, config, groups.across, optimizer=optimizer, pause_schedule=PauseSchedule(1, None, 1)
    )
    kind = ShardedSync if config.exchange.is_replicated else ShardedLocalSgd
    return kind(comm, model, pause_schedule, groups, inner)
