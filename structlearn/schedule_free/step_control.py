"""Tells `auto`'s optimizer what parameters alone do not show: which take matrix steps, and what beta should be.

Beta rises while successive gradients point in opposite directions. They do so when curvature limits the step, and not
noise: with large batches, or in a fit without noise. A higher beta shortens the step of the training weights more than
that of z, as in Nesterov's acceleration. Rejected: only lowering the rate, which stalls; and momentum within z's step,
which takes four more bytes a parameter.

The default weight decay balances gradient noise. So it falls with 1 - beta, and also while successive gradients agree:
the weights are then on their way, and the decay would keep them from ever growing large.
"""

import math
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.inspection.weight_decay import no_decay_parameters
from structlearn.interfaces.process_group import Collectives
from structlearn.schedule_free.auto_optimizer import FULL_SHARE, AutoOptimizer
from structlearn.schedule_free.gradient_checks import gradient_norm, is_measured, measurement_interval
from structlearn.schedule_free.layer_facts import find_adapters
from structlearn.schedule_free.model_facts import ModelFacts
from structlearn.schedule_free.rate_rule import table_rates
from structlearn.schedule_free.row_count import UNKNOWN_ROWS, RowCounter, own_matrices
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.shards import full_tensor, is_sharded

SAMPLE_SIZE: Final = 2**14
TARGET_COSINE: Final = -0.3
GAIN: Final = 0.03
"""The change of log(1 - beta) in a step, for each unit by which the cosine misses its target."""
FLOOR: Final = 0.3
"""1 - beta stays above this over the number of steps."""
OPPONENT_SHARE: Final = 0.9
"""1 - beta against an opponent. Weights that lag behind, at their average, cannot answer its moves: a GAN collapses."""
FULL_DRIFT: Final = 0.1
"""The mean cosine at which the default weight decay has faded to zero."""
DRIFT_SMOOTHING: Final = 0.1


def _is_layer_weight(name: str) -> bool:
    """Return whether a name is that of a layer's weight. Other matrices may be logarithms, or data that is fitted."""
    is_recurrent = name.rpartition(".")[2].startswith(("weight_ih", "weight_hh"))
    return name.endswith(("weight", "weight_orig")) or ".weight." in name or is_recurrent


class StepControl:
    """The part of :class:`AutoRate` that steers an :class:`AutoOptimizer`."""

    def __init__(self, model: nn.Module, optimizer: AutoOptimizer) -> None:
        self._model, self.optimizer = model, optimizer
        self.row_counter = RowCounter(model)
        self.cosine: float | None = None
        """The cosine of two successive gradients, from when it is read until beta has followed it."""
        self._drift = 0.0
        """The running mean of the cosines."""
        self._earlier: dict[str, Tensor] = {}
        """The norm and a sample of the gradient before a measured step."""

    def assign_roles(self, model: ModelFacts) -> None:
        """Give only new layers matrix steps and the default weight decay.

        The decay would keep a probe's weights small. Adapters learn faster along Adam's direction.
        """
        layers = list(self._model.modules())
        exempt = set[Tensor](no_decay_parameters(self._model, "weights"))
        exempt |= {parameter for parameter, facts in model.parameters.items() if facts.is_trained or facts.is_table}
        tables = [layer for layer in layers if isinstance(layer, nn.Embedding | nn.EmbeddingBag)]
        tied = {weight for table in tables for weight in table.parameters()}
        matrices = {weight for layer in layers for weight in own_matrices(layer)} - exempt
        weights = {weight for name, weight in self._model.named_parameters() if _is_layer_weight(name)}
        unrotated = {parameter for parameter, facts in model.parameters.items() if facts.may_be_table}
        self.optimizer.matrices = set(matrices - tied - unrotated - set(find_adapters(model.parameters)))
        self.optimizer.decayed = set() if model.is_linear_probe else set(weights & matrices)
        self.optimizer.decayed_tables = set(table_rates(model))

    def watch_first_step(self) -> None:
        """Count the rows of the coming step, unless they are known."""
        if not self.optimizer.rows:
            self.row_counter.attach()

    def count_rows(self, ranks: Collectives, averaged_ranks: int) -> None:
        """Give the optimizer the rows of its first step. Collective in that step.

        Args:
            ranks: The ranks that have the same gradients.
            averaged_ranks: So many of these groups average their weights. Each is assumed to have as many rows.
        """
        if not self.optimizer.rows:
            self.optimizer.rows = averaged_ranks * self.row_counter.finish(ranks)

    def describe_assumed_rows(self) -> str:
        """Say so if the rows could not be counted, and the steps depend on them; empty otherwise."""
        if not (self.row_counter.is_assumed and self.optimizer.matrices):
            return ""
        return (
            f"It assumes {UNKNOWN_ROWS:,.0f} rows (samples, tokens or pixels) a step and rank. To have them counted, "
            f"give the model in place of its parameters, and take the first step uncompiled."
        )

    # --- beta ------------------------------------------------------------------------------------------

    def measure(self, step: int) -> list[Tensor]:
        """Return the norm of a measured step's gradient, and its comparison with the one before; otherwise nothing."""
        if not (is_measured(step) or is_measured(step + 1)):
            return []
        norm = gradient_norm(self.optimizer.gradients(), next(self._model.parameters()).device)
        if is_measured(step):
            return [norm, *self._compare_gradient(norm)]
        self._earlier = {"norm": norm, "sample": self._sample(norm.device)}
        return []

    def forget_gradients(self) -> None:
        """Drop what was measured at weights that have been discarded."""
        self._earlier, self.cosine, self._drift = {}, None, 0.0

    def _compare_gradient(self, norm: Tensor) -> list[Tensor]:
        """Return the smaller norm of this gradient and the last, and their cosine, which is NaN if it is unknown."""
        earlier, self._earlier = self._earlier, {}
        sample = self._sample(norm.device)
        if not earlier or not len(sample) or earlier["sample"].shape != sample.shape:  # after a cut, say
            return [norm, torch.full_like(norm, math.nan)]
        return [norm.minimum(earlier["norm"]), (sample * earlier["sample"]).sum()]

    @torch.no_grad()
    def _sample(self, device: torch.device) -> Tensor:
        """Return evenly spaced entries of the dense gradients, as a unit vector."""
        gradients = [gradient for gradient in self.optimizer.gradients() if not gradient.is_sparse]
        stride = sum(map(torch.numel, gradients)) // SAMPLE_SIZE
        while math.gcd(stride, 2 * 3 * 5 * 7) > 1:  # or it would hit the same columns in every row
            stride += 1
        parts = []
        for gradient in gradients:
            entries = real_view(full_tensor(gradient).flatten()[::stride].resolve_conj()).flatten()
            is_temporary = is_sharded(gradient) or not gradient.is_contiguous()  # a view would keep all of it
            parts.append(entries.to(device, copy=is_temporary))
        sample = torch.cat([torch.zeros(0, device=device), *parts]).float()
        return sample / sample.square().sum().sqrt()

    def adjust_beta(self, step: int) -> None:
        """Let beta and the decay follow the last cosine, which stands for the steps between two measurements."""
        if self.cosine is None:
            return
        interval = measurement_interval(step)
        share = self.optimizer.lead_share * math.exp(GAIN * interval * (self.cosine - TARGET_COSINE))
        self.optimizer.lead_share = min(max(share, FLOOR / step), FULL_SHARE)
        self._drift += DRIFT_SMOOTHING * (self.cosine - self._drift)
        noise = min(max(1 - self._drift / FULL_DRIFT, 0.0), 1.0)
        self.optimizer.decay_factor = noise * self.optimizer.lead_share / FULL_SHARE
        self.cosine = None

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this state, and that of the optimizer which belongs to no single parameter."""
        own = {"rows": self.optimizer.rows, "cosine": self.cosine, "drift": self._drift, "earlier": dict(self._earlier)}
        if self.row_counter.is_assumed:
            own["rows_assumed"] = True
        return own | self.optimizer.shared_state()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`, after :meth:`assign_roles`."""
        device = next(self._model.parameters()).device
        self.optimizer.rows, self.cosine, self._drift = state["rows"], state["cosine"], state["drift"]
        self._earlier = {name: tensor.to(device, copy=True) for name, tensor in state["earlier"].items()}
        self.optimizer.load_shared_state(state)
        self.row_counter.is_assumed = state.get("rows_assumed", False)
        if self.optimizer.rows:
            self.row_counter.remove()
