"""Check before a checkpoint that the ranks hold the same model."""

from typing import Any

from structlearn.hpc.balance.step_shares import StepShares
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.state.components import Components


def check_same_calls(group: Communicator, call_order: int) -> None:
    """Check that no shards were mixed up. FSDP does not notice that if the layers have the same size."""
    if len(set(group.all_gather(call_order, "compare the called layers"))) > 1:
        raise RunError("compute.shard: the ranks of a group have called different layers; change that, or give 1")


def check_replicas_equal(components: Components, shares: StepShares, shared: dict[str, Any], step: int) -> None:
    """Check that all ranks hold the same parameters. A difference would silently corrupt all later steps."""
    parameters = shared["network"]["parameters"]
    digest = state_checksum(parameters.values()) if components.comm.size > 1 else 0
    digests = components.comm.all_gather(digest, "compare the networks of all ranks")
    shard = components.config.compute.shard
    are_equal = all(digest == digests[rank % shard] for rank, digest in enumerate(digests))
    if not are_equal and not shares.remove_rounding_drift(shared):
        strategy = components.config.exchange.name
        raise RunError(
            f"after step {step} the ranks hold different networks (checksums {digests}), though "
            f"{strategy} keeps them equal; {_causes_of_drift(components, shares)}"
        )


def _causes_of_drift(components: Components, shares: StepShares) -> str:
    hardware = (
        "a device or the network between them is faulty, or the ranks have different kinds of processor, which "
        f"round differently; {shares.drift_advice}"
    )
    suspects = [
        f"{key}: {section.name}"
        for key, section in components.config.custom_sections.items()
        if not key.startswith(("data", "metrics"))
    ]
    if not suspects:
        return hardware
    return (
        f"check whether your code ({', '.join(suspects)}) changes weights or gradients by one rank's batch or "
        f"random numbers. A second backward pass is exchanged only in an optimizer with closure: true. Otherwise "
        f"{hardware}"
    )
