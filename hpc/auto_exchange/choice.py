"""Choose the exchange of a run once, and find that choice again when the run resumes.

A choice is plain data: ``exchange`` has the name and the keys of the section, ``label`` and ``reason`` put it into
words, and ``measured`` has the numbers behind it. It is empty for a run that has not chosen. Checkpoints and the record
hold it. So does a file of its own, which is there before the first checkpoint, and is quicker to read.

The link between the ranks is measured by the all-reduces that training uses.
"""

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, Final

import torch

from structlearn.hpc.auto_exchange.step_timing import low_rank_size, measure_codecs, measure_workload, wait_for_device
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.config.checks.all_checks import allowed_candidates
from structlearn.hpc.config.exchange_choice.candidates import (
    MAX_COST,
    Candidate,
    build_section,
    recommend_exchange,
    waiting_cost,
)
from structlearn.hpc.config.exchange_choice.throughput_model import Link, Workload, allreduce_bytes
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import AutoExchange
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.files.checkpoints.run_checkpoints import read_begun_state
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.methods.run_model import RunModel
from structlearn.hpc.run_folder import EXCHANGE_FILE, has_results

Choice = dict[str, Any]
LABEL: Final = "measure the link (exchange.name: auto)"
TIME_LIMIT_S: Final = 0.5
"""No further message is sent after this time, once one has been long enough to show the bandwidth."""
_FIRST_BYTES: Final = 2**14
_GENTLE_BYTES: Final = 2**20
"""Messages grow slowly up to this size, so that the one that exhausts a token bucket overshoots it by little."""
_LARGEST_BYTES: Final = {"cpu": 2**23, "cuda": 2**27}
_LONG_S: Final = 0.005
"""A message that takes this long, beyond the latency, shows the bandwidth."""
_REPEATS: Final = 3


def earlier_choice(config: Config, comm: Communicator) -> Choice:
    """Return the choice that a run has made before, the same on all ranks. Collective.

    It is forgotten if the run now names an exchange, or if the configuration or the launcher forbids the chosen one.
    """
    is_auto = isinstance(config.exchange, AutoExchange)
    choice = _read_choice(config) if is_auto and comm.rank == 0 else {}
    if choice and not _is_allowed(choice, _candidates(config, comm)):
        choice = {}
    if comm.rank == 0 and not choice:
        Path(config.run_dir, EXCHANGE_FILE).unlink(missing_ok=True)
    return dict(comm.all_gather(choice, "look for the chosen exchange")[0]) if is_auto else {}


def choose_exchange(config: Config, built: RunModel, loader: BatchLoader, comm: Communicator) -> Choice:
    """Measure, and return the choice, the same on all ranks. Collective. Only ``auto`` on several ranks chooses."""
    if not isinstance(config.exchange, AutoExchange) or comm.size == 1:
        return {}
    began, candidates = perf_counter(), _candidates(config, comm)
    if config.compute.deterministic:
        candidates = [each for each in candidates if not each.section().is_asynchronous] or candidates
    work, link = measure(config, built, loader, comm, candidates)
    if config.accumulate == 1 and work.slowest > 1:  # the reason names balance if nothing else prevents it
        candidates += [each for each in _candidates(replace(config, accumulate=2), comm) if each.balance]
    choice = describe_choice(work, link, comm.size, candidates, built.training.cuts.final_fraction or 1.0)
    choice["measured"]["seconds"] = round(perf_counter() - began, 3)
    choice = dict(comm.all_gather(choice, "hear which exchange is chosen")[0])
    if comm.rank == 0:
        stored = {"run_id": compute_run_id(config), "choice": choice}
        write_atomically(Path(config.run_dir, EXCHANGE_FILE), json.dumps(stored, indent=1) + "\n")
    return choice


def apply_choice(config: Config, choice: Choice, ranks: int) -> Config:
    """Return a configuration with the chosen exchange in place of ``auto``; without a choice, with the most exact."""
    if not isinstance(config.exchange, AutoExchange):
        return config
    if choice:
        return config.with_exchange(build_section(choice["exchange"]))
    # In place of persyn, async_mean would rule out torchrun and NCCL, and not fit the checkpoint of a single rank.
    allowed = allowed_candidates(config, ranks)
    first = next((each for each in allowed if each.name != "async_mean"), allowed[0])
    return config.with_exchange(first.section())


def measure(
    config: Config, built: RunModel, loader: BatchLoader, comm: Communicator, candidates: list[Candidate]
) -> tuple[Workload, Link]:
    """Measure the step, the link and, unless the most exact exchange is cheap, the codecs. Collective."""
    work = measure_workload(config, built.model, built.task, loader.first_batch(), comm)
    link, first = measure_link(comm, built.task.device), candidates[0]
    alone = recommend_exchange(work, link, comm.size, [first], built.training.cuts.final_fraction or 1.0)
    if first.compress == "none" and alone.first_fit is not None:
        return work, link
    link = replace(link, detours=measure_detours(comm))
    trained = [each for each in built.model.parameters() if each.requires_grad]
    everyone = comm.all_gather(
        measure_codecs(config, trained, candidates, comm), "measure the codecs (exchange.name: auto)"
    )
    codec_s = {key: min(each[key] for each in everyone) for key in everyone[0]}
    return replace(work, codec_s=codec_s, low_rank_size=low_rank_size(trained)), link


def describe_choice(
    work: Workload, link: Link, ranks: int, candidates: list[Candidate], final_fraction: float = 1.0
) -> Choice:
    """Return the choice for these measurements."""
    recommended = recommend_exchange(work, link, ranks, candidates, final_fraction)
    taken, bits = recommended.taken.candidate, 8 * link.bandwidth
    speed = f"{bits / 1e9:,.1f} Gbit/s" if bits >= 1e9 else f"{bits / 1e6:,.1f} Mbit/s"
    slow = f", on one rank {work.slowest:.1f} times as long" if waiting_cost(work, ranks) > MAX_COST else ""
    found = f"step {1e3 * work.step_s:,.1f} ms{slow}; link {speed}, latency {1e3 * link.latency_s:.2f} ms"
    return {
        "exchange": {"name": taken.name, **taken.options},
        "label": taken.label,
        "reason": f"{recommended.reason} ({found})",
        "measured": {
            "ranks": ranks,
            "step_s": work.step_s,
            "slowest": work.slowest,
            "latency_s": link.latency_s,
            "bandwidth": link.bandwidth,
            "codec_s": dict(work.codec_s),
            "cost": recommended.taken.cost,
        },
    }


def _read_choice(config: Config) -> Choice:
    """Return the choice in the run's folder. If its file is lost or damaged, a checkpoint has it."""
    run_dir, run_id = Path(config.run_dir), compute_run_id(config)
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = json.loads((run_dir / EXCHANGE_FILE).read_text(encoding="utf-8"))
        build_section(stored["choice"]["exchange"])
        if stored["run_id"] == run_id or has_results(run_dir):  # else another experiment has failed in this folder
            return {key: stored["choice"][key] for key in ("exchange", "label", "reason", "measured")}
    shared = read_begun_state(config)
    return {} if shared is None else dict(shared["record"].get("exchange_choice", {}))


def _candidates(config: Config, comm: Communicator) -> list[Candidate]:
    """Return the candidates that the configuration and the launcher allow. Only MPI carries asynchronous ones."""
    allowed = allowed_candidates(config, comm.size)
    return [each for each in allowed if comm.has_channels or not each.section().is_asynchronous]


def _is_allowed(choice: Choice, candidates: list[Candidate]) -> bool:
    section = choice["exchange"]
    chosen = section["name"], section.get("compress", "none"), section.get("balance", False)
    return any((each.name, each.compress, each.balance) == chosen for each in candidates)


def measure_link(comm: Communicator, device: torch.device) -> Link:
    """Return the link between the ranks, the same on all of them. Collective.

    Short messages give the latency. Then messages grow until three in a row are long, or have the largest size, and the
    median of these gives the bandwidth. The earlier ones open TCP's window, and use up the burst that a traffic shaper
    allows. A hiccup of a rank makes only one message long, so it does not count.
    """
    device = device if comm.supports_device(device) else torch.device("cpu")
    largest = _LARGEST_BYTES[device.type]
    values = torch.zeros(largest // 4, device=device)

    def timed(size: float) -> float:
        """Return the longest time of any rank for a mean of this many bytes."""
        wait_for_device(device)
        began = perf_counter()
        comm.start_mean(values[: max(comm.size, int(size) // 4)], LABEL).wait()
        wait_for_device(device)
        return max(1, comm.start_max(round(1e9 * (perf_counter() - began)), LABEL).wait()) / 1e9

    short = [timed(0)]  # the first one sets up connections, and waits for late ranks
    while len(short) < _REPEATS or (len(short) < 3 * _REPEATS and sum(short[1:]) < _LONG_S):
        short.append(timed(0))
    empty_s, elapsed = min(short), sum(short[1:])
    long_s, size, rates = max(_LONG_S, empty_s), float(_FIRST_BYTES), list[float]()
    while len(rates) < _REPEATS and not (rates and elapsed > TIME_LIMIT_S):
        seconds = timed(size)
        elapsed += seconds
        sending_s = max(seconds - empty_s, seconds / 10)
        if sending_s >= long_s or size == largest:
            rates.append(allreduce_bytes(size, comm.size) / sending_s)
            size *= 1.5 * long_s / sending_s
        else:
            rates.clear()
            size *= 1.5 if size < _GENTLE_BYTES and empty_s < _LONG_S / 5 else 4
        size = min(size, largest)
    return Link(empty_s / 2, median(rates), allreduce_s=empty_s)


def measure_detours(comm: Communicator) -> dict[str, Link]:
    """Return the link between the hosts, for the strategies that take it although all-reduces do not. Collective.

    Gossip and async_mean always go through MPI and the host. So does compressed local SGD, without NCCL or gloo.
    """
    cpu = torch.device("cpu")
    if isinstance(comm, TorchCommunicator) and comm.has_channels:
        return dict.fromkeys(("gossip", "async_mean"), measure_link(comm.host, cpu))
    if comm.device_pointers:
        return dict.fromkeys(("gossip", "async_mean", "persyn"), measure_link(comm, cpu))
    return {}
