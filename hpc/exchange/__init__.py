"""Distributed training strategies: what ranks send each other, and when.

Each strategy is one file, and ``strategy.py`` defines their interface. ``messages/`` has the transports and message
formats, and ``compressed/`` the strategies that compress changes. ``study/`` has strategies as mixing matrices.
"""

from functools import partial

from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.shard_groups import ShardGroups
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Downpour, Easgd, Gossip, NoExchange, PerSyn, Sync
from structlearn.hpc.exchange.compressed.async_mean import AsyncMeanStrategy
from structlearn.hpc.exchange.compressed.gossip import CompressedGossipStrategy
from structlearn.hpc.exchange.compressed.local_sgd import CompressedLocalSgdStrategy
from structlearn.hpc.exchange.downpour import DownpourStrategy
from structlearn.hpc.exchange.easgd import build_easgd
from structlearn.hpc.exchange.gossip import GossipStrategy
from structlearn.hpc.exchange.local_sgd import LocalSgdStrategy
from structlearn.hpc.exchange.messages.exchanged_tensors import running_averages as running_averages
from structlearn.hpc.exchange.messages.exchanged_tensors import weights_and_buffers as weights_and_buffers
from structlearn.hpc.exchange.messages.pause_schedule import Pause as Pause
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule as PauseSchedule
from structlearn.hpc.exchange.no_exchange import NoExchangeStrategy
from structlearn.hpc.exchange.powersgd import PowerSgdStrategy
from structlearn.hpc.exchange.sharded import ShardedLocalSgd, ShardedSync
from structlearn.hpc.exchange.strategy import Exchange as Exchange
from structlearn.hpc.exchange.sync_ddp import SyncStrategy
from structlearn.methods.exchange import async_mean
from structlearn.torch_utils.model_traits import ModelTraits


def build_exchange(  # noqa: PLR0911  one case for each strategy
    config: Config, comm: Communicator, model: nn.Module, optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the exchange strategy that a configuration selects."""
    seed, deadline_s = config.seed, config.compute.deadline_s
    match config.exchange:
        case NoExchange(consensus_every=every):
            return NoExchangeStrategy(comm, model, pause_schedule, seed=seed, consensus_every=every)
        case Sync() as sync:
            wrappers = [module for module in model.modules() if isinstance(module, ModelTraits)]
            strategy = partial(PowerSgdStrategy, seed=seed) if sync.compress == "powersgd" else SyncStrategy
            return strategy(
                comm,
                model,
                pause_schedule,
                sync,
                lambda: [tensor for wrapper in wrappers for tensor in wrapper.summed_tensors()],
            )
        case PerSyn() as persyn if persyn.compress != "none":
            return CompressedLocalSgdStrategy(
                comm, model, optimizer, persyn, pause_schedule, seed=seed,
                error_in_weights=persyn.compress == "sign" and config.pruning.removes_vanished_units,
            )  # fmt: skip
        case PerSyn() as persyn:
            return LocalSgdStrategy(comm, model, optimizer, persyn, pause_schedule, seed=seed)
        case Gossip() as gossip if gossip.compress != "none":
            return CompressedGossipStrategy(comm, model, gossip, pause_schedule, seed=seed, deadline_s=deadline_s)
        case Gossip() as gossip:
            return GossipStrategy(
                comm, model, optimizer, gossip, pause_schedule, seed=seed, deadline_s=deadline_s,
                shrinks=config.pruning.removes_units or config.optimizer.drops_heads or config.sparsity is not None,
            )  # fmt: skip
        case async_mean() as mean:
            return AsyncMeanStrategy(comm, model, optimizer, mean, pause_schedule, seed=seed, deadline_s=deadline_s)
        case Easgd() as elastic:
            return build_easgd(comm, model, elastic, pause_schedule, seed=seed, deadline_s=deadline_s)
        case Downpour() as downpour:
            return DownpourStrategy(comm, model, downpour, pause_schedule, seed=seed, deadline_s=deadline_s)
        case _:  # apply_choice replaces auto before an exchange is built
            raise AssertionError(f"no strategy is known for the exchange {config.exchange.name}")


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
