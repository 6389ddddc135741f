"""REVE: a variational bound on the entropy, given the class, of the features that the output layer uses.

See Blot 2018, chapter 5. These features are the orthogonal complement of the kernel of the layer's weight (sections
5.2.1 and 5.3).
"""

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, linear

from structlearn.alrao import Alrao
from structlearn.alrao.mixture_loss import mixture_loss
from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_count, check_positive
from structlearn.regularizers.output_layer import are_probabilities, find_output_layer
from structlearn.regularizers.regularizer import Regularizer, remove_hooks
from structlearn.regularizers.reve_density import negative_log_density
from structlearn.torch_utils.recomputation import is_recomputing, retap_input, tap_input, will_be_differentiated

SUBMODULE_NAME: Final = "reve"
"""Name of REVE's part of the model."""

NEWTON_SCHULZ_STEPS: Final = 24
"""Steps of the iteration: each multiplies small singular values by 1.5."""


class Reve(Regularizer):
    """REVE (Blot 2018, chapter 5): compresses the part Z of the last features Y that predictions depend on.

    Y is the output layer's input with noise of the given variance. Z = V V^T Y is its projection on the complement of
    the kernel of the layer's weight W_d. The term added to the loss is `strength` times

        - mean over examples and draws of [log softmax(W_d z + b)_c + sum_i log q(z_i)]        (equation 5.13)

    with a mixture q of two Gaussians for each coordinate, fitted to the batch. The model's own output and loss have
    no noise. Positions of maps and sequences are samples of q too, and the mean is taken over them as over examples. No
    gradient flows to V and q; W_d and b learn from this loss as from the model's own. A dropout before the output
    layer acts on Y if it was attached first.

    For a 1x1 convolution `after` pools the scores of Z as the model pools its own. With Alrao's heads W_d is the
    stack of all heads, and r(c|z) is their mixture, weighted by the switch's posterior; each head learns from its own
    loss.

    Blot found strengths of about 1e-4 and variances of about 1e-2 by validation.

    Args:
        model: A model that predicts classes, with a linear layer or a 1x1 convolution as its output layer.
        strength: The factor in the loss of a mini-batch.
        variance: Variance of the noise on Y.
        samples: Number S of noise draws for each example.
        refresh: V is computed again after this many batches.
        mixture: Whether q is a mixture of two Gaussians. Otherwise it is one Gaussian, which Blot found less effective.
        on: "z", or "y": without the projection, which Blot found less effective. With "y" the noise has as many
            dimensions as Y, and memory for all draws of Y is held until the backward pass.
        head: The output layer's name; by default it is found automatically.
        after: The module or function that the model applies to the output layer's output. It gets tensors in the
            shape of that output. By default this is the attribute `pool` beside a convolution, and nothing for a linear
            layer.

    Raises:
        ValueError: a number is out of range, there is no such output layer, `after` is missing, the model does not
            predict classes, or it has REVE already.
    """

    def __init__(
        self,
        model: nn.Module,
        *,
        strength: float = defaults.REVE_STRENGTH,
        variance: float = defaults.REVE_VARIANCE,
        samples: int = defaults.REVE_SAMPLES,
        refresh: int = defaults.REVE_REFRESH,
        mixture: bool = True,
        on: str = defaults.REVE_ON,
        head: str | None = None,
        after: Callable[[Tensor], Tensor] | None = None,
    ) -> None:
        super().__init__(model)
        self.strength = check_positive("strength", strength, zero=True)
        self.variance = check_positive("variance", variance)
        self.samples = check_count("samples", samples)
        check_choice("variable", on, ("z", "y"))
        self.on, self.mixture = on, mixture
        self.output = find_output_layer(model, head)
        if self.output.alrao is not None and self.output.alrao.task != "classification":
            raise ValueError(
                "REVE compresses features given a class, and this model's task is regression; leave it out"
            )
        if hasattr(model, SUBMODULE_NAME):
            raise ValueError(f"this model has REVE already, or another part called {SUBMODULE_NAME!r}; attach it once")
        self._after = after if after is not None else self._find_pooling()
        self.part = ReveState(refresh)
        model.add_module(SUBMODULE_NAME, self.part)
        self.output.layer.register_forward_pre_hook(self.part.seen.see)

    def loss(self, targets: Tensor | None) -> Tensor | None:
        """Return the term for the last forward pass, or None if there was none in training.

        Args:
            targets: Classes, int64, or their probabilities, shaped as the model's own loss takes them.
        """
        y = self.part.seen.take()
        if y is None:
            return None
        if targets is None:
            raise ValueError("REVE needs the batch's classes; pass them to the loss: run.loss(outputs, labels)")
        if targets.is_floating_point():
            targets = self._classes_last(targets)
        is_sequence = y.dim() == 3 and targets.dim() == 2 + targets.is_floating_point() and not self.output.convolution
        if is_sequence and targets.shape[1] == y.shape[1] - 1:  # a causal model's last position has no target
            y = y[:, :-1]
        with torch.autocast(y.device.type, enabled=False):
            return self.strength * self._entropy_bound(y, targets)

    def _classes_last(self, targets: Tensor) -> Tensor:
        """Return probabilities of classes with the classes on the last axis."""
        if not are_probabilities(targets, self.output.classes, self.output.axis):
            raise ValueError(
                f"REVE compresses features given a class and needs targets of whole numbers, or a probability for each "
                f"of {self.output.classes} classes, got {targets.dtype} of the shape {tuple(targets.shape)}; leave "
                f"REVE out for regression"
            )
        return targets.movedim(self.output.axis, -1)

    def restructured(self) -> None:
        """Discard V after features were pruned or permuted, because it no longer fits."""
        self.part.projection.forget()

    def remove(self) -> None:
        """Remove the hook and the state."""
        remove_hooks(self.output.layer, InputRecorder)
        if hasattr(self.model, SUBMODULE_NAME):
            delattr(self.model, SUBMODULE_NAME)

    def _entropy_bound(self, y: Tensor, targets: Tensor) -> Tensor:
        weight, bias = self.output.weight(), self.output.layer.bias
        precise = torch.promote_types(weight.dtype, torch.float32)
        weight, y = weight.to(precise), y.to(precise)
        bias = None if bias is None else bias.to(precise)
        if self.output.convolution:
            y = y.movedim(1, -1)
        x, basis = y.reshape(-1, y.shape[-1]), None
        if self.on == "z":
            basis = self.part.projection(self._stacked_weight(weight))
            x, weight = x @ basis, weight @ basis
        # V^T eps is normal with the same variance, so noise is drawn in its few dimensions only.
        noise = torch.randn(self.samples, *x.shape, dtype=x.dtype, device=x.device).mul_(self.variance**0.5)
        density_term, _ = negative_log_density(x, noise, basis, mixture=self.mixture)
        drawn = (x + noise).view(self.samples * y.shape[0], *y.shape[1:-1], -1)
        return self._classification_term(drawn, weight, bias, targets) + density_term

    def _classification_term(self, drawn: Tensor, weight: Tensor, bias: Tensor | None, targets: Tensor) -> Tensor:
        """Return - mean log r(c | z), with z and W_d in the same basis."""
        repeated = targets.repeat(self.samples, *[1] * (targets.dim() - 1))
        alrao = self.output.alrao
        if alrao is None:
            scores = self._apply_after(linear(drawn, weight, bias))
            return cross_entropy(scores.reshape(-1, scores.shape[-1]), self._flatten_targets(repeated, scores))
        return self._alrao_classification_term(alrao, drawn, weight, bias, repeated)

    def _alrao_classification_term(
        self, alrao: Alrao, drawn: Tensor, weight: Tensor, bias: Tensor | None, targets: Tensor
    ) -> Tensor:
        """Return the same for Alrao's heads [K, C, r]; the switch does not count it as evidence.

        As in :class:`structlearn.alrao.Heads`, the mixture's gradient goes to the features, and each head's own to the
        head.
        """
        count, classes, _ = weight.shape
        matrix, shift = weight.flatten(0, 1), None if bias is None else bias.flatten()
        per_head = linear(drawn.detach(), matrix, shift)
        # 0 times nan is nan: the values of a head that is not finite must not reach the features' gradient.
        kept = matrix.detach().nan_to_num(0.0, 0.0, 0.0)
        shared = linear(drawn, kept, None if shift is None else shift.detach())
        halves = [each.unflatten(-1, (count, classes)).movedim(-2, 0) for each in (shared, per_head)]
        both = torch.stack(halves)
        scores = self._apply_after(both.flatten(0, 2))
        outputs = scores.unflatten(0, both.shape[:3]).flatten(2, -2)
        loss, _ = mixture_loss(
            "classification", outputs, self._flatten_targets(targets, outputs[0, 0]), alrao.switch.posterior()
        )
        return loss

    def _apply_after(self, scores: Tensor) -> Tensor:
        """Apply `after` to the output layer's scores (batch, ..., C), and return the result with the classes last."""
        if self._after is None:
            return scores
        if not self.output.convolution:
            return self._after(scores)
        pooled = self._after(scores.movedim(-1, 1))
        return pooled.movedim(1, -1) if pooled.dim() > 1 else pooled

    def _flatten_targets(self, targets: Tensor, scores: Tensor) -> Tensor:
        """Return one class, or the probabilities of all, for each row of scores."""
        rows = scores.numel() // scores.shape[-1]
        targets = targets.flatten(0, -2) if targets.is_floating_point() else targets.reshape(-1)
        if len(targets) != rows:
            raise ValueError(
                f"REVE got {len(targets) // self.samples} targets for {rows // self.samples} outputs of the output "
                f"layer; give what the model does after it: after=lambda scores: ..."
            )
        return targets

    def _stacked_weight(self, weight: Tensor) -> Tensor:
        """Return the matrix whose rows span the part of Y that is used, [C, D]; with heads, the rows of all of them.

        Lost heads count as zero, and all others are scaled to the same norm. Each head has its own learning rate, so
        one may grow so large that the singular values of the others would be lost in its rounding errors.
        """
        alrao = self.output.alrao
        if alrao is None:
            return weight.detach()
        heads = weight.detach().flatten(1)
        size = heads.norm(dim=1, keepdim=True)
        usable = size.isfinite() & (size > 0) & alrao.switch.alive[:, None]
        return torch.where(usable, heads / size, 0.0).view(-1, weight.shape[-1])

    def _find_pooling(self) -> Callable[[Tensor], Tensor] | None:
        if not self.output.convolution:
            return None
        parent = self.output.name.rpartition(".")[0]
        pool = getattr(self.model.get_submodule(parent), "pool", None)
        if pool is None:
            raise ValueError(
                f"the output layer {self.output.name} is a convolution, and what the model makes of its scores is "
                f"not known; pass it, as in after=nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten())"
            )
        found: Callable[[Tensor], Tensor] = pool
        return found


class ReveState(nn.Module):
    """REVE's part of a model: the projection, which is state, and the last input of the output layer."""

    projection: Projection

    def __init__(self, refresh: int) -> None:
        super().__init__()
        self.projection = Projection(refresh)
        self.seen = InputRecorder()

    def forward(self, x: Tensor) -> Tensor:
        """Return the input: a Sequential calls all its modules, and this one becomes the last."""
        return x


class InputRecorder:
    """An output layer's last input in training. It is not copied with the model."""

    def __init__(self) -> None:
        self._y: Tensor | None = None

    def see(self, layer: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Store the layer's input when it is called."""
        if is_recomputing():
            retap_input(self, inputs[0])
        elif layer.training and will_be_differentiated() and not inputs[0].is_meta:
            self._y = tap_input(self, inputs[0])

    def take(self) -> Tensor | None:
        """Return the stored input, and forget it."""
        y, self._y = self._y, None
        return y

    def __deepcopy__(self, memo: Any) -> InputRecorder:
        return InputRecorder()

    def __reduce__(self) -> tuple[type[InputRecorder], tuple[()]]:
        return InputRecorder, ()


def row_space(weight: Tensor) -> Tensor:
    """Return V of the compact SVD of W = U S V^T, [D, min(C, D)]; W V V^T = W.

    Columns of singular values that are zero to rounding (at most eps * max(C, D) times the largest, as in
    torch.linalg.matrix_rank) are set to zero, and so are values of W that are not finite. So the shape never depends on
    values. On other devices V is that of :func:`polar_basis`, because torch's SVD synchronizes with the host.

    Args:
        weight: W, [C, D].
    """
    if weight.device.type != "cpu":
        return polar_basis(weight)
    _, singular, rows = torch.linalg.svd(weight.detach().nan_to_num(0.0, 0.0, 0.0), full_matrices=False)
    least = torch.finfo(weight.dtype).eps * max(weight.shape) * singular[:1]
    basis: Tensor = (rows * (singular > least)[:, None]).mT.contiguous()
    return basis  # always one layout, so that products have the same bits


def polar_basis(weight: Tensor) -> Tensor:
    """Return another V with W V V^T = W, by matrix products alone, which need no synchronization.

    It is the polar factor of W^T, by Newton and Schulz's iteration: singular values go to 1, and zeros stay. REVE
    depends on V V^T only, the projection on what W uses. In that, a singular value of a thousandth of W's norm is right
    to a millionth, and one below a millionth counts as zero.

    Args:
        weight: W, [C, D].
    """
    basis = weight.detach().nan_to_num(0.0, 0.0, 0.0).mT
    basis = basis / basis.norm().clamp(min=torch.finfo(weight.dtype).tiny)
    for _ in range(NEWTON_SCHULZ_STEPS):
        basis = 1.5 * basis - 0.5 * basis @ (basis.mT @ basis)
    if basis.shape[1] > basis.shape[0]:  # more classes than features
        basis = basis @ basis.mT
    found: Tensor = basis.contiguous()
    return found


class Projection(nn.Module):
    """The basis V of an output layer, computed again every `refresh` batches.

    V is saved: a run that continues from a checkpoint continues with the same V. V is not a buffer, because ranks that
    mix their models mix buffers, and the mean of two bases is not a basis. When the model is pruned, V is discarded.

    Args:
        refresh: The number of batches that use one V.
    """

    def __init__(self, refresh: int) -> None:
        super().__init__()
        self.refresh = check_count("refresh", refresh)
        self.basis: Tensor | None = None
        self.age = 0
        """Number of batches that have used the basis."""

    def forward(self, weight: Tensor) -> Tensor:
        """Return V for the next batch.

        Args:
            weight: The current W, [C, D].
        """
        basis, shape = self.basis, (weight.shape[1], min(weight.shape))
        if basis is None or self.age >= self.refresh or basis.shape != shape:
            basis, self.age = row_space(weight), 0
        self.basis = basis.to(weight)  # changes only after a checkpoint, or a move of the model
        self.age += 1
        return self.basis

    def forget(self) -> None:
        """Discard V; the next batch computes a new one."""
        self.basis, self.age = None, 0

    def get_extra_state(self) -> Tensor:
        """Return [2 + D r], float64: the age, the number r of columns, and the basis."""
        basis = self.basis
        if basis is None:
            return torch.zeros(2, dtype=torch.float64, device="cpu")
        head = torch.tensor([self.age, basis.shape[1]], dtype=torch.float64, device="cpu").to(basis.device)
        return torch.cat([head, basis.double().flatten()])

    def set_extra_state(self, state: Tensor) -> None:
        """Restore what :meth:`get_extra_state` returned, of any size."""
        age, columns = (int(each) for each in state[:2].tolist())
        self.age, self.basis = age, None
        if columns:
            self.basis = state[2:].view(-1, columns).clone()

    def extra_repr(self) -> str:
        """Return the refresh interval, for the printed model."""
        return f"refresh={self.refresh}"
