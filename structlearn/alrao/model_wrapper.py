"""The `Alrao` wrapper: a model with K copies of its output layer, mixed by the switch posterior."""

import copy
import logging
import math
from collections.abc import Callable
from math import prod
from typing import Any, Final, Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.alrao.array_backend import is_on_host, to_backend_array
from structlearn.alrao.heads import CONVOLUTIONS, Convolution, Heads
from structlearn.alrao.mixture_loss import Task, head_log_weights, mixture_loss
from structlearn.alrao.switch_posterior import Switch
from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice
from structlearn.folding.output_rescaling import copy_rescaling
from structlearn.inspection.fx_graph import last_layer
from structlearn.scala import Scaled, fold
from structlearn.structure import Cut, Plan
from structlearn.structure.coupled_sets import Axis
from structlearn.structure.surgery import collect_optimizer_state, cut_tensors
from structlearn.torch_utils.model_outputs import find_logits, with_logits
from structlearn.torch_utils.model_traits import ModelTraits

_LOG: Final = logging.getLogger("structlearn")
LOSS_BOUND_FACTOR: Final = {"classification": 4.0, "regression": 100.0}
"""A loss above this factor times (1 + the loss of an uninformed prediction) indicates that a unit has diverged."""


class Alrao(nn.Module, ModelTraits):
    """A model with K copies of its output layer, each with its own learning rate (Wolinski 2020, section 2.4.2).

    The copies, its heads, are weighted by the posterior of the switch. In a training loop::

        net = Alrao(net)
        optimizer = SGD(net)                      # of structlearn.alrao
        for x, y in batches:
            net.loss(net(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        net.eval()
        net(x)                                    # log-probabilities (batch, C)
        plain = net.best()                        # the model as it was, with its best head

    The optimizers of this package call :meth:`update` after each step; with another one, call it yourself.

    Args:
        model: Any model whose output comes from a linear layer or a 1x1 convolution, of any dimension. It is changed
            in place: the heads replace its output layer. The first axis is the batch, and whatever follows the output
            layer (pooling, reshaping) treats each example separately. An output layer that is tied to an embedding is
            untied, since each head learns by itself; the model's `config`, if it has one, then says so.
        task: "classification" (the loss is cross-entropy) or "regression" (normal densities of variance 1).
        heads: Number of heads, K.
        head: The output layer's name within the model; found automatically by default.
        theta: See :class:`Switch`.
        per: See :class:`Switch`.
        same: Start all heads with the same weights; by default each is drawn separately.
        rescue: Bound the loss, so that the optimizer disables exploding units (:class:`PerUnit`). Wolinski 2020 has no
            such rescue: with False, no loss is out of bounds, and the model can diverge. A head that overflows leaves
            the mixture in either case.

    Raises:
        ValueError: there is no such output layer, or its weights are shared with a layer that is no embedding.
    """

    name_prefix = "model."
    batch_axis = 2
    has_heads = True
    needs_unit_rates = True
    head: str
    _evidence: Tensor
    first: Tensor
    """The first finite loss; 0 before it."""
    only: int | None = None
    """Index of the remaining head after the others were removed; None while all are present."""
    rescue: bool = True
    has_classes_last = False
    """Whether the model moves the classes of a convolution to the last axis, as it must for a sequence."""

    def __init__(
        self,
        model: nn.Module,
        *,
        task: Task = "classification",
        heads: int = defaults.ALRAO_HEADS,
        head: str | None = None,
        theta: float = defaults.ALRAO_THETA,
        per: Literal["batch", "example"] = defaults.ALRAO_PER,
        same: bool = False,
        rescue: bool = True,
    ) -> None:
        super().__init__()
        check_choice("task", task, ("classification", "regression"))
        self.task: Task = task
        self.rescue = rescue
        self.head, layer = _find_output_layer(model, head)
        if isinstance(layer, Scaled):
            fold(layer)  # a scaling makes one rate suit all layers, but heads have their own rates
        self.untied = _is_tied_to_embedding(layer, model)
        """Whether the output layer had the weight of an embedding."""
        if self.untied:
            _declare_untied(model)
        self.model = model
        new = Heads(layer, heads, same=same).to(layer.weight)
        new.train(model.training)  # the heads are new, and are trained whatever the layer's mode
        model.set_submodule(self.head, new)
        self.__dict__["_heads"] = new  # a reference, not a second submodule: get_submodule takes 5 us a step
        self.switch = Switch(heads, theta=theta, per=per).to(layer.weight.device)
        self.register_buffer("_evidence", torch.zeros(heads + 2, dtype=torch.float64), persistent=False)
        self._evidence = self._evidence.to(layer.weight.device)
        self.register_buffer("first", torch.zeros((), dtype=torch.float64))
        self.first = self.first.to(layer.weight.device)
        self._observed = False
        self.training = self.switch.training = model.training

    @property
    def heads(self) -> Heads:
        """The output layers."""
        heads: Heads = self.__dict__["_heads"]
        return heads

    @property
    def evidence(self) -> Tensor:
        """Sums since the last update, [K + 2], float64. Synchronous ranks all-reduce them before an update.

        They are the examples' log-likelihoods under each head, the number of examples, and the number of losses out of
        bounds. A loss is out of bounds if it is not finite, or reaches both twice the first loss and LOSS_BOUND_FACTOR
        times (1 + the loss of an uninformed prediction: uniform probabilities, or the output 0).
        """
        return self._evidence

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Alrao:
        """Apply `fn` as every module does, but keep the sums in float64, as the switch keeps its state."""
        super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        self._evidence, self.first = self._evidence.double(), self.first.double()
        return self

    def forward(self, *inputs: Any, **named: Any) -> Any:
        """Return the prediction (:meth:`predict`) in evaluation, and all heads' outputs, for :meth:`loss`, in training.

        The heads' outputs are (2, K, batch, ...): gradients with respect to the first half reach the features, those
        with respect to the second half the heads' own weights (:class:`Heads`). Without gradients they are
        (1, K, batch, ...). The model gets the arguments as they are; the first tensor among them has the batch.

        If the model's output has `logits`, these take their place in it. A model of transformers does not get its
        `labels`: its own loss knows nothing of the heads.
        """
        if "labels" in named and hasattr(self.model, "config"):
            del named["labels"]
        returned = self.model(*inputs, **named)
        stacked = find_logits(returned)
        x = next(each for each in (*inputs, *named.values()) if isinstance(each, Tensor))
        count = self.switch.count
        times = 2 if self.heads.training and torch.is_grad_enabled() else 1
        if stacked is None or stacked.shape[:1] != (times * count * x.shape[0],):
            got = type(returned).__name__ if stacked is None else f"shape {tuple(stacked.shape)}"
            raise ValueError(
                f"for {x.shape[0]} examples the model returns {got}; Alrao needs one tensor whose first axis is the "
                f"batch, each example treated apart from the output layer on"
            )
        outputs = stacked.view(times, count, x.shape[0], *stacked.shape[1:])
        return with_logits(returned, outputs if self.training else self.predict(outputs))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mixture's mean negative log-likelihood; backward gives all gradients (Wolinski 2020, algorithm 1).

        With `rescue`, a loss out of bounds (:attr:`evidence`) is replaced by the bound, so that one such step does not
        distort a mean over many.

        Args:
            outputs: The result of :meth:`forward` in training, or a part of it: (2, K, ...), then the examples' axes.
            targets: Classes (...), int64; or the classes' probabilities, or for regression the values, shaped as one
                head's output. Each position of a sequence counts as an example. Classes of -100 are ignored.
        """
        outputs, targets = self._flatten_examples(outputs, targets)
        loss, likelihoods = mixture_loss(self.task, outputs, targets, self.switch.posterior())
        if self.training and outputs.requires_grad:
            examples = outputs.shape[2]
            seen = to_backend_array(self._evidence)
            seen[:-2] += to_backend_array(likelihoods) * examples
            seen[-2] += examples
            if self.rescue:
                clamp = self._clamp_loss if is_on_host(loss) else self._clamp_loss_on_device
                clamp(loss, self._loss_bound(outputs, targets))
            self.__dict__["_observed"] = True  # faster than a module's setattr
        return loss

    def predict(self, outputs: Tensor) -> Tensor:
        """Return the model's prediction, (batch, ...), from the heads' outputs, (times, K, batch, ...).

        For classification these are the log-probabilities of the mixture. For regression it is the output of the head
        with the highest posterior. The mixture's mean would follow heads that diverge: after t steps each of them keeps
        a weight of about 1 / (t K), and its output may be 1e9 (experiments/reproductions/wolinski/alrao_pendulum has
        both).
        """
        per_head = outputs[0]
        if self.task == "classification":
            per_head = per_head.log_softmax(self._class_axis(per_head.dim()))
            finite = ~per_head.isnan().flatten(1).any(1)  # a probability may be 0
        else:
            finite = per_head.isfinite().flatten(1).all(1)
        out, log_a = head_log_weights(finite, self.switch.posterior().to(per_head.dtype))
        if self.task == "regression":
            return per_head.index_select(0, log_a.argmax()[None]).squeeze(0)
        aside = [-1, *[1] * (per_head.dim() - 1)]
        per_head = per_head.masked_fill(
            (out | (log_a == -torch.inf)).view(aside), 0.0
        )  # a lost head's output may be nan
        return (per_head + log_a.view(aside)).logsumexp(0)

    def update(self) -> None:
        """Update the switch with the heads' likelihoods since the last update, if there are any."""
        if not self._observed:
            return
        self.switch.take(self._evidence)
        self.__dict__["_observed"] = False

    def drop(self, best: int | None = None, optimizer: Optimizer | None = None) -> None:
        """Use only one head from now on, by default that with the highest posterior (Wolinski 2020, section 2.9.2).

        Args:
            best: The head's number.
            optimizer: The optimizer that trains the model. With it the others are removed, and steps get faster.
                Without it they stay, with the posterior 0, as an optimizer may hold state for them.
        """
        alive = self.switch.alive
        chosen = self.switch.posterior().argmax() if best is None else best
        if optimizer is not None:
            self.keep(int(chosen), optimizer)
        else:
            alive.copy_(torch.arange(len(alive), device=alive.device) == chosen)

    def keep(self, head: int, optimizer: Optimizer | None = None) -> Cut:
        """Remove all heads but one from the model, and from the state of its optimizer, if it has one.

        Returns:
            The cut, for other tensors that have the shape of the model's.

        Raises:
            ValueError: there is no such head, or the optimizer's state has parts that cannot be cut.
        """
        count, name = self.switch.count, f"model.{self.head}"
        if not 0 <= head < count:
            raise ValueError(f"this model has {count} head(s), numbered from 0, got {head}")
        parameters = dict(self.named_parameters())
        state = collect_optimizer_state(optimizer, parameters)
        numbers = np.arange(count)
        axes = [Axis(f"{name}.{key}", 0, "out", numbers) for key, _ in self.heads.named_parameters()]
        axes += [Axis("switch.alive", 0, "along", numbers), Axis("switch.logw", 1, "along", numbers)]
        axes.append(Axis("_evidence", 0, "along", np.append(numbers, [-1, -1])))
        cut = Cut(Plan({name: (head,)}), 1, axes, {name: range(count)}, parameters)
        cut_tensors(self, cut, state)
        if self.only is None and count > 1:
            self.only = head
        self.heads.count = 1
        self.switch.settle()
        if optimizer is not None and hasattr(optimizer, "restructure"):
            optimizer.restructure(cut)
        return cut

    def best(self) -> nn.Module:
        """Return a copy of the plain model, whose output layer is the head with the highest posterior."""
        plain = copy.deepcopy(self.model)
        layer = self.heads.plain(self.best_head())
        plain.set_submodule(self.head, layer.train(self.training))
        copy_rescaling(self, plain)  # a loaded regression predicts in the targets' units
        return plain

    keep_head = keep
    single_model = best

    @property
    def own_loss(self) -> Callable[[Tensor, Tensor], Tensor]:
        """The mixture's :meth:`loss`."""
        return self.loss

    @property
    def head_dimensions(self) -> int:
        """The spatial dimensions of the heads; 0 for linear ones."""
        return self.heads.dimensions

    @property
    def kept_head(self) -> int | None:
        """The same as :attr:`only`."""
        return self.only

    def best_head(self) -> int:
        """Return the index of the head with the highest posterior."""
        return int(self.switch.posterior().argmax())

    def best_head_weight(self) -> float:
        """Return the highest posterior."""
        return float(self.switch.posterior().max().exp())

    def head_parameters(self) -> dict[str, Tensor]:
        """Return the heads' stacked weights and biases."""
        return dict(self.heads.named_parameters(prefix=self.head))

    def resize_for(self, state_dict: dict[str, Any]) -> None:
        """Keep one head if the state has only one."""
        if len(state_dict["switch.alive"]) < self.switch.count:
            self.keep(0)  # any head: the saved weights overwrite it

    def summed_tensors(self) -> list[Tensor]:
        """Return :attr:`evidence`, without which each rank would weight the heads by its own batches."""
        return [self._evidence]

    def _loss_bound(self, outputs: Tensor, targets: Tensor) -> Tensor | float:
        """Return LOSS_BOUND_FACTOR times (1 + the loss of an uninformed prediction)."""
        if self.task == "classification":
            return LOSS_BOUND_FACTOR[self.task] * (1 + math.log(outputs.shape[-1]))
        return LOSS_BOUND_FACTOR[self.task] * (1 + 0.5 * targets.detach().square().nansum(-1).mean())

    def _clamp_loss(self, loss: Tensor, bound: Tensor | float) -> None:
        """Count and clamp a loss that is out of bounds. The first loss raises the bound, for unscaled inputs."""
        seen, first, value = (
            to_backend_array(self._evidence),
            to_backend_array(self.first),
            float(to_backend_array(loss)),
        )
        if not first and math.isfinite(value):
            first[...] = value
        most = max(float(to_backend_array(bound)) if isinstance(bound, Tensor) else bound, 2 * float(first))
        seen[-1] += not value < most
        if seen[-1]:
            loss.data.nan_to_num_(nan=torch.inf).clamp_(max=most)

    def _clamp_loss_on_device(self, loss: Tensor, bound: Tensor | float) -> None:
        """Do the same as :meth:`_clamp_loss` without synchronizing with the device."""
        seen, first, value = self._evidence, self.first, loss.data
        first.copy_(torch.where((first == 0) & value.isfinite(), value, first))
        most = torch.where(2 * first > bound, 2 * first, bound)
        seen[-1] += ~(value < most)
        value.nan_to_num_(nan=torch.inf).clamp_(max=most)

    def _class_axis(self, dim: int) -> int:
        """Return the axis of the classes in (K, batch, ...): right after the batch for images, else the last."""
        return 2 if self.heads.convolution and not self.has_classes_last else dim - 1

    def _flatten_examples(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Reshape outputs to (times, K, N, C), and targets to (N), or (N, C) for regression and for probabilities."""
        times, count, *shape = outputs.shape
        if self.task == "regression" and len(shape) == 1:
            outputs = outputs.unsqueeze(-1)
            targets = targets.unsqueeze(-1)
        valued = targets.is_floating_point() or self.task == "regression"
        axis = self._class_axis(outputs.dim() - 1) + 1
        wanted = list(outputs.shape[2:])
        if not valued:
            del wanted[axis - 2]
        if list(targets.shape) != wanted:
            raise ValueError(
                f"the targets have the shape {tuple(targets.shape)}, but the outputs {tuple(shape)} for {self.task} "
                f"need {tuple(wanted)}"
            )
        if outputs.dim() == 4:  # flat already; each view would be a step of the backward pass
            return outputs, targets
        outputs = outputs.movedim(axis, -1)
        if valued:
            targets = targets.movedim(axis - 2, -1)
        examples = prod(outputs.shape[2:-1])
        flat = outputs.reshape(times, count, examples, outputs.shape[-1])
        return flat, targets.reshape(examples, *[-1] * valued)


def _find_output_layer(model: nn.Module, name: str | None) -> tuple[str, nn.Linear | Convolution]:
    """Return the name of the output layer, and the layer."""
    found = name if name is not None else _guess_output_layer(model)
    layers = dict(model.named_modules())
    layer = layers.get(found or "")
    if not found or not (isinstance(layer, nn.Linear) or (isinstance(layer, CONVOLUTIONS) and is_pointwise(layer))):
        raise ValueError(
            f"the output layer must be a Linear or a convolution with kernel size 1 inside the model, got "
            f"{f'{found}: {type(layer).__name__}' if found else 'a model in which none was found'}; "
            f"name it: for example head='classifier.6'"
        )
    if _is_tied_to_embedding(layer, model):
        return found, layer
    for other, parameter in model.named_parameters(remove_duplicate=False):
        if any(parameter is mine for mine in layer.parameters()) and not other.startswith(f"{found}."):
            raise ValueError(
                f"the output layer {found} shares its weights with {other}, but Alrao copies it; give it weights of "
                f"its own"
            )
    return found, layer


def _guess_output_layer(model: nn.Module) -> str | None:
    """Return the name of the last layer. A wider Conv1d or Conv3d may only smooth the outputs, and is skipped."""
    found = last_layer(model, (nn.Linear, *CONVOLUTIONS))
    layer = model.get_submodule(found or "")
    if isinstance(layer, nn.Conv1d | nn.Conv3d) and not is_pointwise(layer):
        return last_layer(model, (nn.Linear, nn.Conv2d)) or found
    return found


def _is_tied_to_embedding(layer: nn.Module, model: nn.Module) -> bool:
    return any(isinstance(each, nn.Embedding) and each.weight is layer.weight for each in model.modules())


def _declare_untied(model: nn.Module) -> None:
    """Keep transformers from tying the output layer again when it saves or loads the model."""
    _LOG.warning("alrao: the output layer is untied from the embedding, so the trained model has one matrix more")
    config: Any = getattr(model, "config", None)
    if getattr(config, "tie_word_embeddings", False):
        config.tie_word_embeddings = False


def is_pointwise(layer: Convolution) -> bool:
    """Return whether a convolution is 1x1, and so a linear layer at each position."""
    is_padded = not isinstance(layer.padding, str) and any(layer.padding)
    return {*layer.kernel_size, *layer.stride} == {1} and not is_padded and layer.groups == 1
