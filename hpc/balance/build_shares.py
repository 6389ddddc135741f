"""The choice of how a run's ranks share the batches of a step."""

from structlearn.hpc.balance.balanced_shares import BalancedShares
from structlearn.hpc.balance.slow_ranks import SlowRankWatch
from structlearn.hpc.balance.step_shares import StepShares
from structlearn.hpc.config.sections.exchange import Sync
from structlearn.hpc.reporting.reporter import Reporter


def build_shares(reporter: Reporter) -> StepShares:
    """Return the shares of the reporter's run. Sharded ranks are not measured: they wait for each other in a pass."""
    config = reporter.components.config
    if not isinstance(config.exchange, Sync) or reporter.components.comm.size == 1 or config.compute.shard > 1:
        return StepShares(reporter)
    balance = config.exchange.balance
    if not balance:
        return SlowRankWatch(reporter)
    return BalancedShares(reporter, balance if isinstance(balance, tuple) else None)
