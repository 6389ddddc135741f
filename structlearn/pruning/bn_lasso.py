"""BN-Lasso or network slimming: an L1 penalty on BatchNorm scales (Liu et al. 2017; Wolinski 2020, section 3.5.3)."""

import torch
from torch import nn

from structlearn.arguments import method_defaults as defaults
from structlearn.penalties import L1, Penalty
from structlearn.penalties.penalized_layers import batch_norm_scales
from structlearn.pruning.connection_strengths import JudgedSets
from structlearn.pruning.pruner import PenaltyPruner, Verdict
from structlearn.structure import Structure
from structlearn.torch_utils.reductions import accumulation_dtype


class BnLasso(PenaltyPruner):
    """Pruning by the scales gamma of BatchNorm layers; the penalty is `strength` times the sum of |gamma|.

    A unit is cut when the largest |gamma| on its way is below `threshold`. If several layers normalize one set of
    channels (the paths into a residual sum, the layers after a concatenation), gamma must be small in all of them.
    Sets without a BatchNorm keep all their units. A channel is cut with its shift, so the constant that it still passed
    to the next layer is lost, as in Wolinski 2020.

    Wolinski 2020 uses the same phases and learning rate as for ScaLP; table 3.1 has VGG19 on CIFAR-10 at 92.28 % with
    783K of 20M parameters, but no threshold and no strength. Liu et al. 2017 use strengths of 1e-4 and 1e-5.

    Args:
        structure: Structure of a model that has BatchNorm layers with scales.
        strength: lambda; the penalty is added to the mean loss of a batch.
        threshold: Units whose largest |gamma| is below this are cut.
        proximal: See :class:`structlearn.pruning.pruner.PenaltyPruner`. With SGD it should be True: Liu et al.
            use subgradients, but they cut a chosen fraction of the channels after training, not those below a
            threshold.
        patience: Epochs without an improvement that end a phase; 50 in Wolinski 2020.
        min_factor: See :class:`structlearn.pruning.Pruner`.

    Raises:
        ValueError: a number is out of its range, or there is no such layer before or after units that can be cut.
    """

    def __init__(
        self,
        structure: Structure,
        *,
        strength: float,
        threshold: float = defaults.PRUNING_THRESHOLD,
        proximal: bool = False,
        patience: int = defaults.PRUNING_PATIENCE,
        min_factor: float | None = None,
    ) -> None:
        super().__init__(
            structure, strength=strength, threshold=threshold, proximal=proximal, patience=patience,
            min_factor=min_factor,
        )  # fmt: skip
        scales = self._batch_norm_scales()
        places = (place.tensor for coupled in structure.sets.values() for place in coupled.places)
        if not any(tensor in scales for tensor in places):
            raise ValueError(
                "BN-Lasso needs BatchNorm layers with scales (affine=True) on channels that can be cut, and this "
                "network has none; use another method, or put BatchNorm layers into the network"
            )

    def _batch_norm_scales(self) -> dict[str, nn.Parameter]:
        norms = batch_norm_scales(self.structure.model)
        return {f"{norm.name}.weight" if norm.name else "weight": norm.tensor for norm in norms}

    def _build_penalty(self) -> Penalty:
        return L1(list(self._batch_norm_scales().values()))

    def _verdict(self, name: str, judged: JudgedSets) -> Verdict:
        scales, coupled = self._batch_norm_scales(), self.structure.sets[name]
        some, kind = next(iter(scales.values())), accumulation_dtype(*scales.values())
        largest = some.new_full((coupled.size + 1,), -torch.inf, dtype=kind)  # the last entry: other sets' units
        for place in coupled.places:
            if place.tensor in scales:
                units = place.units.remainder(coupled.size + 1)
                largest.scatter_reduce_(0, units, scales[place.tensor].abs().to(kind), "amax")
        largest = largest[:-1]
        return Verdict(largest, (largest < self.threshold) & (largest >= 0))
