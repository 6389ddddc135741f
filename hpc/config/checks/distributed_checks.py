"""Check the devices, the exchange strategy and fault tolerance against the number of ranks."""

from collections.abc import Iterator

from structlearn.hpc.config.checks.problems import collect_problems
from structlearn.hpc.config.gossip_matrix import read_gossip_matrix
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Downpour, Easgd, Gossip, PerSyn, Sync
from structlearn.hpc.machine.cores_and_mpi import count_cuda_devices


def device_problems(config: Config, local_ranks: int | None) -> Iterator[str]:
    """Check that there is a device for every rank."""
    if config.compute.device == "cpu" or local_ranks is None:
        return
    found = count_cuda_devices()
    if config.compute.device == "cuda" and found == 0:
        yield "compute.device: got cuda, but no CUDA device was found here; use cpu or auto"
    elif 0 < found < local_ranks and not config.compute.share_devices:
        yield (
            f"compute.device: {local_ranks} ranks on this machine, but {found} CUDA device(s); start {found} rank(s), "
            f"or set compute.share_devices: true, or compute.device: cpu"
        )


def sync_problems(config: Config) -> Iterator[str]:
    """Check that ``rank`` and ``payload`` fit the compression."""
    exchange = config.exchange
    if not isinstance(exchange, Sync):
        return
    if exchange.compress != "powersgd" and exchange.rank != Sync().rank:
        yield (
            f"exchange.rank: got {exchange.rank}, but exchange.compress is {exchange.compress}, which has no rank; "
            f"set exchange.compress: powersgd, or leave it out"
        )
    if exchange.compress == "bf16" and exchange.payload == "float16":
        yield "exchange.compress: got bf16, beside exchange.payload: float16; both give a number format: leave one out"


def persyn_problems(config: Config) -> Iterator[str]:
    """Check that exactly one of ``tau`` and ``rate`` is given."""
    exchange = config.exchange
    if not isinstance(exchange, PerSyn) or (exchange.tau is None) != (exchange.rate is None):
        return
    if exchange.tau is None:
        yield (
            "exchange.tau: missing; persyn needs it, or exchange.rate: give the steps between two averagings, or the "
            "fraction of the steps after which weights are averaged"
        )
    else:
        yield (
            f"exchange.rate: got {exchange.rate:g}, beside exchange.tau: {exchange.tau}; both say how often weights "
            f"are averaged: leave one out"
        )


def gossip_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that a matrix is given exactly if ``peers`` needs one, and that it fits the number of ranks."""
    exchange = config.exchange
    if not isinstance(exchange, Gossip):
        return
    if (exchange.peers == "matrix") != (exchange.matrix is not None):
        yield f"exchange.matrix: got {exchange.matrix}, with exchange.peers: {exchange.peers}; one needs the other"
    elif (matrix := exchange.matrix) is not None and world_size > 1:
        yield from collect_problems(lambda: read_gossip_matrix(matrix, world_size))


def compression_problems(config: Config) -> Iterator[str]:
    """Check the keys that have no meaning with ``compress``, or none without it."""
    exchange = config.exchange
    if not isinstance(exchange, PerSyn | Gossip):
        return
    if exchange.compress == "none":
        if isinstance(exchange, PerSyn) and exchange.delay is not None:
            yield f"exchange.delay: got {exchange.delay}, but only exchange.compress overlaps with steps; give both"
        return
    allowed: dict[str, tuple[object, ...]] = {"momentum": ("keep",)}
    if isinstance(exchange, Gossip):
        allowed |= {"payload": ("float32",), "slices": (1,), "peers": ("uniform", "ring")}
    for key, values in allowed.items():
        if (value := getattr(exchange, key)) not in values:
            yield (
                f"exchange.{key}: got {value}, but exchange.compress: {exchange.compress} works only with "
                f"{' or '.join(map(str, values))}; leave one of the two keys out"
            )
    if exchange.compress == "sign" and config.sparsity is not None:
        yield f"exchange.compress: sign would move the weights that {config.sparsity.name} holds at zero; use int8"


def fault_tolerance_problems(config: Config) -> Iterator[str]:
    """Check that the exchange strategy can continue after a rank dies."""
    exchange = config.exchange
    if config.compute.fault_tolerance == "none":
        return
    needs = "compute.fault_tolerance: shrink needs exchange.name: gossip"
    if not isinstance(exchange, Gossip):
        yield (
            f"{needs}, which waits for nobody, but it is {exchange.name}; use gossip, or compute.fault_tolerance: none"
        )
    elif exchange.peers == "matrix":
        yield f"{needs} with peers that any number of ranks has, but exchange.matrix is for one number; use uniform"


def parameter_server_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that there is a rank for the parameter server, and that the center variable does not overshoot."""
    exchange = config.exchange
    if not isinstance(exchange, Easgd | Downpour):
        return
    if isinstance(exchange, Downpour) or exchange.mode == "async":
        if exchange.master == "own" and world_size == 1:
            yield "exchange.master: own takes a rank that does not train, but there is one only; take two, or beside"
        return
    for key, value, default in (("master", exchange.master, "beside"), ("progress", exchange.progress, "thread")):
        if value != default:
            yield f"exchange.{key}: {value} is for a master, but exchange.mode: sync has none; leave it out"
    if exchange.alpha is not None and world_size > 1 and exchange.alpha * world_size > 1:
        yield (
            f"exchange.alpha: got {exchange.alpha}, but {world_size} ranks pull the center at once, and would pull it "
            f"past them all; use 1 / {world_size} or less, or null for 0.9 / {world_size}"
        )
