"""Pruning at initialization: once, before the first step, by a score or by masks that are given.

:func:`sparsify` does it in one call, for a training loop that uses no other method.
"""

import logging
from abc import abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Literal, get_args

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import Optimizer

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_count, check_share
from structlearn.inspection.is_pretrained import looks_pretrained
from structlearn.interfaces.process_group import Collectives
from structlearn.sparse.mask_selection import MaskChoice, Scope, count_kept, demote_pruned, keep_counts, select_masks
from structlearn.sparse.prunable_layers import ByLayer
from structlearn.sparse.sparsifier import Sparsifier, broadcast_choice, reset_optimizer_state
from structlearn.sparse.weight_scores import (
    Batches,
    Criterion,
    checked_samples,
    magnitude_scores,
    obd_scores,
    random_scores,
    snip_scores,
)
from structlearn.structure import Example, Structure
from structlearn.torch_utils.restore_state import preserve_values
from structlearn.torch_utils.seeding import make_generator

Score = Literal["snip", "obd", "magnitude", "random"]
Control = Literal["none", "shuffle", "reinitialise"]


class PruneAtInit(Sparsifier):
    """Pruning before the first step, optionally with one of the two ablations of Frankle 2021.

    Args:
        structure: The model's structure.
        control: "shuffle": each layer keeps the same number of weights, at random positions. "reinitialise": the same
            positions with other initial values. These are a random permutation of the layer's weights, so they follow
            its initial distribution, whatever that is.
        seed: Random seed. If None, it is drawn from torch's global generator.
        **options: Those of :class:`Sparsifier`.
    """

    def __init__(
        self, structure: Structure, *, control: Control = "none", seed: int | None = None, **options: Any
    ) -> None:
        super().__init__(structure, **options)
        check_choice("control", control, get_args(Control))
        self._control, self._seed = control, int(torch.randint(2**62, (), device="cpu")) if seed is None else seed

    @abstractmethod
    def _select_masks(self, batches: Batches, criterion: Criterion, processes: Collectives) -> MaskChoice:
        """Return the method's masks, before any `control` is applied."""

    def _choose(self, batches: Batches, criterion: Criterion, processes: Collectives) -> MaskChoice:
        self._seed = processes.broadcast_value(self._seed)
        choice = self._select_masks(batches, criterion, processes)
        if self._control != "shuffle":
            return choice
        shuffled = random_scores(self.masks.layers, make_generator(self._seed, "sparsity", 1))
        return select_masks(shuffled, count_kept(choice.masks), self._connectivity())

    def _reset_weights(self) -> dict[str, float]:
        squares = super()._reset_weights()
        if self._control == "reinitialise":
            rng = make_generator(self._seed, "sparsity", 2)
            for weight in (layer.weight for layer in self.masks.layers.values()):
                order = torch.from_numpy(rng.permutation(weight.numel())).to(weight.device)
                weight.copy_(weight.flatten()[order].view(weight.shape))
        return squares


class Scored(PruneAtInit):
    """Keeps the weights with the highest scores.

    Args:
        structure: The model's structure.
        score: "snip": abs(w dL/dw); "obd": H_ii w^2 / 2; "magnitude": abs(w); "random".
        share: The sparsity: the fraction of weights to prune.
        scope: "global": one threshold for all layers; "layer": each layer loses that fraction. None: "global", except
            for "magnitude" in a model that appears to be untrained.
        rounds: For snip and obd, how many times the weights are scored. Each round prunes the same fraction of the
            remaining weights.
        **options: Those of :class:`PruneAtInit`.

    Raises:
        ValueError: an argument is out of range.
    """

    def __init__(
        self,
        structure: Structure,
        score: Score,
        *,
        share: float = defaults.SPARSITY,
        scope: Scope | None = None,
        rounds: int = 1,
        **options: Any,
    ) -> None:
        super().__init__(structure, **options)
        check_choice("score", score, get_args(Score))
        if scope is None:
            scope = "layer" if score == "magnitude" and not looks_pretrained(self.model) else defaults.SPARSITY_SCOPE
        check_choice("scope", scope, get_args(Scope))
        if check_count("rounds", rounds) > 1 and score not in {"snip", "obd"}:
            raise ValueError(
                f"rounds are for snip and obd: scores by {score} do not change as other weights are pruned; give 1"
            )
        self._score, self._share, self._rounds = score, check_share("share", share, zero=True), rounds
        self.scope: Scope = scope

    def _select_masks(self, batches: Batches, criterion: Criterion, processes: Collectives) -> MaskChoice:
        layers, wiring, sizes = self.masks.layers, self._connectivity(), self.masks.sizes
        shares = [(1 - self._share) ** (done / self._rounds) for done in range(1, self._rounds + 1)]
        keeps = [keep_counts({name: share * size for name, size in sizes.items()}, self.scope) for share in shares]
        if self._score == "magnitude":
            return select_masks(_check_nonzero_scores(magnitude_scores(self.model, layers)), keeps[0], wiring)
        if self._score == "random":
            return select_masks(random_scores(layers, make_generator(self._seed, "sparsity", 0)), keeps[0], wiring)
        batches = list(batches) if self._rounds > 1 and iter(batches) is batches else batches
        score = snip_scores if self._score == "snip" else partial(obd_scores, seed=self._seed)
        choice = select_masks(
            _check_nonzero_scores(score(self.model, layers, batches, criterion, processes)), keeps[0], wiring
        )
        for keep in keeps[1:]:
            before = broadcast_choice(choice, processes)
            with preserve_values(layer.weight for layer in layers.values()):
                for name, layer in layers.items():
                    layer.weight.detach().mul_(before.masks[name].to(layer.weight))
                found = score(self.model, layers, batches, criterion, processes)
            masks, guarded = select_masks(demote_pruned(found, before.masks), keep, wiring)
            choice = MaskChoice(masks, {name: max(count, before.guarded[name]) for name, count in guarded.items()})
        return choice


class Given(PruneAtInit):
    """Keeps the weights marked by given masks, such as those of a lottery ticket.

    Args:
        structure: The model's structure.
        masks: Returns a mask for each pruned layer, by layer name, in the form of :attr:`Masks.whole`.
        **options: Those of :class:`PruneAtInit`.
    """

    def __init__(self, structure: Structure, masks: Callable[[], Mapping[str, Tensor]], **options: Any) -> None:
        super().__init__(structure, **options)
        self._given = masks

    def _select_masks(self, batches: Batches, criterion: Criterion, processes: Collectives) -> MaskChoice:
        given, masks = self._given(), dict(self.masks.kept)
        if not given:
            raise ValueError("no mask is given; give one for each layer that is pruned, by the layer's name")
        for name, mask in given.items():
            check_choice("layer to prune", name, masks)
            if _linear_shape(mask) != _linear_shape(masks[name]):
                raise ValueError(
                    f"the mask of {name} has the shape {tuple(mask.shape)}, its weight {tuple(masks[name].shape)}; "
                    f"give masks of a network of the same sizes"
                )
            if not ((mask == 0) | (mask == 1)).all():
                raise ValueError(f"the mask of {name} has other values than 0 and 1; give 1 for a weight that is kept")
            masks[name] = mask.to("cpu", torch.bool).reshape(masks[name].shape)
        return select_masks(
            {name: mask.float() for name, mask in masks.items()}, count_kept(masks), self._connectivity()
        )


def _check_nonzero_scores(found: ByLayer) -> ByLayer:
    """Return the scores. Raise ValueError if all of a layer's are 0, since it would lose its weights for no reason."""
    if silent := [name for name, each in found.items() if not each.any()]:
        raise ValueError(
            f"all weights of {len(silent)} layer(s) have the score 0 ({', '.join(silent[:3])}), as where a layer or "
            f"the scale after it starts at 0, or is not used; name the others in layers, or take another score"
        )
    return found


def _linear_shape(mask: Tensor) -> tuple[int, ...]:
    """Return a mask's shape, treating a 1 x 1 convolution as a linear layer."""
    return tuple(mask.shape[:2] if mask.shape[2:].numel() == 1 else mask.shape)


def sparsify(
    model: nn.Module,
    optimizer: Optimizer,
    by: Score | Mapping[str, Tensor] = "snip",
    *,
    batches: Batches = (),
    example: Example | None = None,
    criterion: Criterion = cross_entropy,
    **options: Any,
) -> Sparsifier:
    """Prune a model in place, remove its dead units, and keep the pruned weights at zero in all later optimizer steps.

    With torch.distributed, all ranks must call this before they wrap the model.

    Gradients of pruned weights are set to zero before each update, and before the method `clip`. Under
    torch.distributed, rank 0's weights are scored on the batches of all ranks. To resume, save ``masks.whole`` of the
    result, pass it as `by` with a new model, and then load the states of the model and the optimizer.

    Args:
        model: The model, on its device.
        optimizer: Its optimizer, whose running averages are reset.
        by: A score, "snip", "obd", "magnitude" or "random"; or a mask for each layer, by layer name.
        batches: Pairs of inputs and targets, for snip and obd. Ten samples per class are enough.
        example: A batch for the model; by default the first of `batches`.
        criterion: The mean loss of outputs and targets, for snip and obd.
        **options: `share`, `scope`, `rounds`, `rescale`, `remove_units`, `layers`, `control`, `seed`; see
            :class:`Scored`.

    Returns:
        The sparsifier, with the masks (`masks`) and a summary of what each layer kept (`levels[0]`).

    Raises:
        ValueError: an option is out of range, samples are missing, or the model has nothing to prune.
    """
    batches, example = checked_samples(batches, example)
    if example is None:
        raise ValueError("sparsify follows an example through the network; give batches, or example=inputs[:2]")
    structure, processes = Structure(model, example, ["channels"]), Collectives(next(model.parameters()).device)
    sparsifier = Scored(structure, by, **options) if isinstance(by, str) else Given(structure, lambda: by, **options)
    decision = sparsifier.apply(sparsifier.choose(batches, criterion, processes), example, processes)
    level = sparsifier.levels[-1]
    if warning := level.guard_warning() if level.emptied else sparsifier.lost_outputs_warning():
        logging.getLogger("structlearn").warning("%s", warning)
    decision.shift(structure)
    sparsifier.after_cut(structure.apply(decision.plan, optimizer))
    reset_optimizer_state(optimizer)
    optimizer.register_step_pre_hook(lambda *_: sparsifier.before_step())
    optimizer.register_step_post_hook(lambda *_: sparsifier.after_step(optimizer))
    return sparsifier
