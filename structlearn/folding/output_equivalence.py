"""Checks that a simplified or exported model computes what the original does."""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Final, Self

import torch
from torch import Tensor, nn

from structlearn.tasks.batch_tree import iter_tensors
from structlearn.torch_utils.restore_state import seed_generators, use_buffer_copies

NUM_TEST_SAMPLES: Final = 6
TOLERANCE: Final = 1e-3
"""Largest difference that counts as rounding in float32, relative to the largest output."""
FULL_PRECISION: Final = (torch.float32, torch.float64)
"""Types of weights that a factor can be folded into; in 16 bits the rounding changes predictions."""
_MASK_SIZE: Final = 9e3
"""Size from which outputs may be masked logits, which models set to -1e4 or below."""
_PERTURBATION: Final = 1e-5
"""Relative change of the inputs that shows how much a model amplifies rounding."""
_PIECE: Final = 1 << 17
"""Outputs that are compared at a time, in float64. A language model has hundreds of millions."""
_SHORT_LENGTH: Final = 19
"""Tokens of the sequences that are compared together, if the long ones are taken in turn."""


def is_unmodified(module: nn.Module) -> bool:
    """Return whether calling a module runs the `forward` of its class and nothing else: no hooks, no replacement."""
    return not (module._forward_hooks or module._forward_pre_hooks or "forward" in vars(module))  # noqa: SLF001


class ReferenceOutputs:
    """The outputs of a model on test inputs, which another form of the model must reproduce.

    Args:
        model: The model, in evaluation mode. It is not changed, nor is torch's random state.
        example: A batch that it takes. In place of a tensor, random ones like it are used where the model takes them.
        call: Calls a model with a batch.
        in_turn: The example is a tensor of long sequences. If the model takes a single one, only the outputs of the
            first test sample are kept, and :meth:`error_on_all` takes the others in turn.

    Attributes:
        inputs: The test inputs.
        is_random: Whether the model draws random numbers even in evaluation mode.
        tolerance: The largest result of :meth:`error` that rounding explains, for this model's types and sensitivity.
    """

    def __init__(
        self,
        model: nn.Module,
        example: Any,
        call: Callable[[nn.Module, Any], Any] = lambda model, x: model(x),
        *,
        in_turn: bool = False,
    ) -> None:
        self._call, self._example = call, example
        self._other_inputs: list[Tensor] = []
        inputs, outputs = (in_turn and self._find_first_sample(model)) or self._find_test_inputs(model, example)
        self._expect(inputs, outputs)
        types = {each.dtype for each in (*model.parameters(), *outputs)} & {torch.float16, torch.bfloat16}
        del outputs  # before the next pass makes as many
        self.is_random = self.error(self._compute_outputs(model, self.inputs, seed=1)) > TOLERANCE
        self.tolerance = max([TOLERANCE, *(16 * torch.finfo(each).eps for each in types)])
        if isinstance(self.inputs, Tensor) and self.inputs.is_floating_point():
            noise = torch.randn(self.inputs.shape, generator=torch.Generator().manual_seed(1), device="cpu").to(
                self.inputs
            )
            amplified = self.error(self._compute_outputs(model, self.inputs * (1 + _PERTURBATION * noise)))
            if math.isfinite(amplified):
                self.tolerance = max(self.tolerance, 4 * amplified)

    def _expect(self, inputs: Any, outputs: list[Tensor]) -> None:
        self.inputs = inputs
        self._expected = [each.to("cpu", copy=True) for each in outputs]
        self._scales = [_error_scales(each) for each in self._expected]

    def _find_first_sample(self, model: nn.Module) -> tuple[Tensor, list[Tensor]] | None:
        """Return the first random sample with its outputs, and keep the other inputs; None if that does not work."""
        batch = next(_random_batches(model, self._example))
        with suppress(Exception):  # a model may take only some values or batch sizes
            outputs = self._compute_outputs(model, batch[:1])
            if not any(each.isnan().any() for each in outputs):
                self._other_inputs = [batch[:, :_SHORT_LENGTH].contiguous(), *batch[1:].split(1)]
                return batch[:1], outputs
        return None

    def _find_test_inputs(self, model: nn.Module, example: Any) -> tuple[Any, list[Tensor]]:
        """Return the first random batch whose outputs are finite, with these; otherwise the example, with its own."""
        for inputs in _random_batches(model, example) if isinstance(example, Tensor) else ():
            with suppress(Exception):  # a model may take only some values or batch sizes
                outputs = self._compute_outputs(model, inputs)
                if not any(each.isnan().any() for each in outputs):
                    return inputs, outputs
        return example, self._compute_outputs(model, example)

    def rescale(self, scale: Tensor, shift: Tensor) -> None:
        """Expect `scale * output + shift` from now on."""
        self._expected = [_to_cpu_double(each) * scale + shift for each in self._expected]
        self._scales = [each * scale.abs() for each in self._scales]

    def outputs_of(self, model: nn.Module, call: Callable[[nn.Module, Any], Any] | None = None) -> list[Tensor]:
        """Return a model's outputs for the test inputs; `call` is for a model that takes them in another way."""
        return self._compute_outputs(model, self.inputs, call=call)

    def error(self, outputs: Sequence[Tensor]) -> float:
        """Return the largest difference from the expected outputs, relative to the largest of these."""
        if [each.shape for each in outputs] != [each.shape for each in self._expected]:
            return math.inf
        largest = 0.0
        pieces = map(_pieces, outputs, self._expected, self._scales, strict=True)
        for found, expected, scale in chain.from_iterable(pieces):
            last_digits = 16 * torch.finfo(torch.float32).eps  # matter where a shift is far larger than the scale
            same = torch.isclose(found, expected, rtol=last_digits, atol=0, equal_nan=True)
            errors = torch.where(same, 0, (found - expected).abs() / scale)
            largest = max(largest, float(errors.nan_to_num(math.inf, math.inf).max()))
        return largest

    def error_on_all(self, original: nn.Module, run: Callable[[Self], Sequence[Tensor]]) -> float:
        """Return the :meth:`error` of all test samples.

        Samples in turn never lead to a refusal, since a file may take only one length or several samples. If they fail,
        all are compared at once, from then on.

        Args:
            original: The model, which gives the expected outputs that were not kept.
            run: Returns the other form's outputs for the inputs of a reference.
        """
        if self._other_inputs:
            with suppress(Exception):  # a forward pass may raise any error
                errors = [self._error_on(inputs, original, run) for inputs in self._other_inputs]
                if (largest := max(self.error(run(self)), *errors)) <= self.tolerance:
                    return largest
            self._other_inputs = []
            self._expect(*self._find_test_inputs(original, self._example))
        return self.error(run(self))

    def _error_on(self, inputs: Tensor, original: nn.Module, run: Callable[[Self], Sequence[Tensor]]) -> float:
        other = copy.copy(self)
        other._expect(inputs, self._compute_outputs(original, inputs))  # noqa: SLF001 - of this class
        return other.error(run(other))

    def matches(self, model: nn.Module, tolerance: float | None = None, *, original: nn.Module | None = None) -> bool:
        """Return whether a model runs and gives the expected outputs, by default within :attr:`tolerance`.

        With `original`, as :meth:`error_on_all` takes it, the samples whose outputs were not kept count too.
        """

        def run(reference: Self) -> list[Tensor]:
            return reference.outputs_of(model)

        try:
            error = self.error(run(self)) if original is None else self.error_on_all(original, run)
        except Exception:  # noqa: BLE001  a forward pass may raise any error
            return False
        return error <= (self.tolerance if tolerance is None else tolerance)

    @torch.no_grad()
    def _compute_outputs(
        self, model: nn.Module, inputs: Any, seed: int = 0, call: Callable[[nn.Module, Any], Any] | None = None
    ) -> list[Tensor]:
        given = inputs.clone() if isinstance(inputs, Tensor) else inputs
        with use_buffer_copies(model):
            seed_generators(model, seed)
            outputs = (call or self._call)(model, given)
        return [tensor for tensor in iter_tensors(outputs) if tensor.numel()]


def _pieces(*tensors: Tensor) -> Iterator[list[Tensor]]:
    """Yield the same few entries of each tensor in float64. The others broadcast to the shape of the first."""
    flat = [each.expand(tensors[0].shape).reshape(-1) for each in tensors]
    for pieces in zip(*(each.split(_PIECE) for each in flat), strict=True):
        yield [_to_cpu_double(piece) for piece in pieces]


def _error_scales(outputs: Tensor) -> Tensor:
    """Return the size that differences are relative to: the largest output, but masked logits only for themselves."""
    largest = torch.stack([piece.abs().nan_to_num(0, 0, 0).max() for (piece,) in _pieces(outputs)]).max()
    if largest < _MASK_SIZE:
        return largest
    sizes = _to_cpu_double(outputs).abs().nan_to_num(0, 0, 0)
    masked = sizes >= 0.99 * largest
    return torch.where(masked, largest, sizes.masked_fill(masked, 0).max())


def _random_batches(model: nn.Module, example: Tensor) -> Iterator[Tensor]:
    """Yield batches like an example, from those with the widest range of values to those that most models take."""
    generator = torch.Generator().manual_seed(0)
    tokens = min((each.num_embeddings for each in model.modules() if isinstance(each, nn.Embedding)), default=128)
    for shape in ((NUM_TEST_SAMPLES, *example.shape[1:]), example.shape):
        if example.is_floating_point() or example.is_complex():
            yield torch.randn(shape, generator=generator, device="cpu").to(example)
            yield torch.rand(shape, generator=generator, device="cpu").to(example)
        else:
            yield torch.randint(tokens, shape, generator=generator, device="cpu").to(example)
            yield torch.randint(2, shape, generator=generator, device="cpu").to(example)


def _to_cpu_double(output: Tensor) -> Tensor:
    return output.to("cpu", torch.complex128 if output.is_complex() else torch.float64, copy=True)
