"""Check the section ``record`` against the other keys."""

from collections.abc import Iterator

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Sync, count_workers
from structlearn.hpc.config.sections.optimizer import PerUnit


def record_problems(config: Config, ranks: int) -> Iterator[str]:
    """Yield a problem for each requested measurement that this run cannot make."""
    record, exchange = config.record, config.exchange
    if isinstance(record.noise_every, int):
        got = f"record.noise_every: got {record.noise_every}, but"
        if not isinstance(exchange, Sync):
            yield f"{got} with {exchange.name} ranks hold different networks; take exchange.name: sync, or give auto"
        elif ranks == config.data.batch_size == 1:
            yield f"{got} one rank compares two halves of its batch; raise data.batch_size, or give auto"
    if record.smoothness_every is None:
        return
    if isinstance(config.optimizer, PerUnit):
        yield (
            f"record.smoothness_every: it tries multiples of the learning rate, and {config.optimizer.name} has one "
            f"for each unit; take another optimizer, or leave it out"
        )
    if count_workers(exchange, ranks) < ranks:
        yield (
            f"record.smoothness_every: the record is that of rank 0, which is the master of {exchange.name} and has no "
            f"batches; take another exchange, or leave it out"
        )
