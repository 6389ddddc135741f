"""BatchNorm statistics for averaged weights: how they are fitted, and which reads of the model go without them."""

import warnings
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.interfaces.replicas import Replicas
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.local_passes import call_until_collective, local_passes
from structlearn.torch_utils.shards import has_shards
from structlearn.training.notices import NOTICE, log_message
from structlearn.training.user_loop.recent_inputs import InputRecorder

ROUTINE_STEPS: Final = 8
REPLACING_SAMPLES: Final = 256
"""After a resume, this many new samples replace the saved statistics. Fewer would give noisy ones by themselves."""
_UNFITTED: Final = "the BatchNorm statistics are those of the training weights, not of their average, because"


class ReadCounter:
    """Counts the state dicts and copies of a model in training, of which a moving average takes one in every step.

    A read is routine if two of the last :data:`ROUTINE_STEPS` steps had as many. It gets the running statistics of the
    training, which cost nothing. One more read in the same step, as for a checkpoint, gets fitted ones.

    For a CNN on the digits, running statistics lost up to 1.5 points against fitted ones from step 125 on, and 10 at
    step 39. Rejected: blending in one replayed batch every ten steps, which lost up to 5.8 and 17.

    Attributes:
        steps: The step of each recent read.
    """

    def __init__(self) -> None:
        self.steps: list[int] = []
        self._has_reported = False

    def count(self, step: int) -> bool:
        """Count a read after a step, and return whether it is routine."""
        self.steps = [*(earlier for earlier in self.steps if 0 <= step - earlier <= ROUTINE_STEPS), step]
        alike = [earlier for earlier in set(self.steps) - {step} if self.steps.count(earlier) >= self.steps.count(step)]
        is_routine = len(alike) >= 2
        if is_routine and not self._has_reported:
            self._has_reported = True
            log_message(
                NOTICE,
                "the model's state_dict is read or copied every few steps, so these reads get the running BatchNorm "
                "statistics; after model.eval() it always has statistics that are fitted to the averaged weights",
            )
        return is_routine


@torch.no_grad()
def fit_or_restore_statistics(
    model: nn.Module, inputs: InputRecorder, frozen: Collection[str], saved: Mapping[str, Tensor]
) -> None:
    """Give a model BatchNorm statistics for its averaged weights.

    A loaded state has no inputs, but the statistics that were fitted to them. These stand in for the samples that have
    yet to come, unless the model is a pruned copy.
    """
    buffers = dict(model.named_buffers())
    is_usable = bool(saved) and all(name in buffers and buffers[name].shape == saved[name].shape for name in saved)
    if inputs.has_calls or not is_usable:
        fit_statistics(model, inputs, frozen)
    share = 1 - inputs.seen_samples / REPLACING_SAMPLES
    if is_usable and share > 0:
        for name, values in saved.items():
            buffers[name].nan_to_num_().lerp_(values.to(buffers[name]), share)


@torch.no_grad()
def fit_statistics(model: nn.Module, inputs: InputRecorder, frozen: Collection[str]) -> None:
    """Fit the BatchNorm statistics of a model to its weights, on recorded inputs, and change nothing else in it.

    One rank may evaluate or save alone, so each call ends before its first collective, unless the model is sharded.
    """
    calls, is_sharded = inputs.calls(), has_shards(model)
    if is_sharded:  # each call is collective, and the ranks' batches may differ in size
        calls = calls[len(calls) - min(Replicas(model).all_gather(len(calls))) :]
    if not calls:
        reason = "no module around them was called as a whole in training; train with model(inputs)"
        warnings.warn(f"{_UNFITTED} {reason}", stacklevel=2)
        return
    norms = [norm for name, norm in tracking_batch_norms(model).items() if name not in frozen]
    statistics = [buffer for norm in norms for buffer in (norm.running_mean, norm.running_var)]
    have_finished: list[bool] = []

    def replay_alone(model: nn.Module, call: Any) -> None:
        have_finished.append(call_until_collective(partial(inputs.replay, model, call)))

    with local_passes(model):
        for buffer in statistics:
            buffer.nan_to_num_()
        replay = inputs.replay if is_sharded else replay_alone
        recompute_batch_norm_statistics(model, calls, frozen=frozen, forward=replay)
        fitted = {buffer: buffer.clone() for buffer in statistics}
    if not all(have_finished):
        unreached = [norm for norm in norms if norm.running_var.equal(fitted[norm.running_var])]
        if any(parameter.requires_grad for norm in unreached for parameter in norm.parameters()):
            reason = "the forward pass calls a collective before them; call that only `if self.training`"
            warnings.warn(f"some of {_UNFITTED} {reason}", stacklevel=2)
    for buffer, values in fitted.items():
        buffer.copy_(values)
