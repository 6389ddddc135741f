"""What the ranks have chosen for the sections `compute` and `exchange`."""

import torch

from structlearn.arguments.used_values import UsedValue
from structlearn.hpc.comm.communicator import Communicator, uses_nccl
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Easgd, ExchangeConfig, PerSyn, Sync, count_workers
from structlearn.hpc.exchange.easgd import moving_rate
from structlearn.torch_utils.backend_precision import matmul_uses_tf32


def rank_choices(config: Config, comm: Communicator, device: torch.device) -> dict[str, UsedValue]:
    """Return the entries of the device and of the communication."""
    entries: dict[str, UsedValue] = {
        "compute.device": {"value": device.type},
        "compute.threads": {"value": torch.get_num_threads()},
        "compute.device_pointers": {"reason": "no GPU memory goes to MPI"},
        "record": {"reason": "it does not change the training"},
    }
    if device.type != "cuda":
        entries |= {key: {"reason": "the device is no GPU"} for key in ("compute.tf32", "compute.cudnn_benchmark")}
    elif matmul_uses_tf32():
        entries["compute.tf32"] = {"value": True}
    if config.compute.shard == 1:
        entries["compute.shard"] = {"reason": "each rank has the whole model"}
    if comm.size == 1:
        alone: UsedValue = {"reason": "there is one rank"}
        return entries | {"exchange": alone, "compute.backend": alone}
    entries["compute.backend"] = {"value": comm.transport.partition(" ")[0].lower()}
    if comm.device_pointers:
        entries["compute.device_pointers"] = {"value": True}
    return entries | _exchange_choices(config.exchange, comm, device)


def _exchange_choices(exchange: ExchangeConfig, comm: Communicator, device: torch.device) -> dict[str, UsedValue]:
    entries: dict[str, UsedValue] = {}
    if isinstance(exchange, Sync):
        limit = exchange.nccl_bucket_bytes if uses_nccl(comm, device) else exchange.bucket_bytes
        entries["exchange.bucket_mb"] = {"value": limit / 2**20}
        if exchange.compress != "powersgd":
            entries["exchange.rank"] = {"reason": "it is for the compression powersgd"}
    elif isinstance(exchange, Easgd):
        entries["exchange.alpha"] = {"value": moving_rate(exchange, count_workers(exchange, comm.size))}
        if not exchange.is_asynchronous:
            entries |= {key: {"reason": "there is no server"} for key in ("exchange.master", "exchange.progress")}
    elif isinstance(exchange, PerSyn) and exchange.compress != "none":
        steps = exchange.delay_steps
        entries["exchange.delay"] = {"rule": "until the next averaging"} if steps is None else {"value": steps}
    return entries
