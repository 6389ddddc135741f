"""Checks that a simplified or exported model computes what the original does."""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import reduce
from itertools import chain
from typing import Any, Final, Self

import torch
from torch import Tensor, nn

from structlearn.tasks.batch_tree import iter_tensors, map_tensors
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
_LONG_SAMPLES_AT_ONCE: Final = 3
"""A training step on a single sequence holds as many tensors of the size of its logits."""
_MANY_CLASSES: Final = 1024
_CLASS_STRIDE: Final = 17
"""The distance between the logits that are compared in a batch of long sequences, from `_MANY_CLASSES` on."""


def is_unmodified(module: nn.Module) -> bool:
    """Return whether calling a module runs the `forward` of its class and nothing else: no hooks, no replacement."""
    return not (module._forward_hooks or module._forward_pre_hooks or "forward" in vars(module))  # noqa: SLF001


class ReferenceOutputs:
    """The outputs of a model on test inputs, which another form of the model must reproduce.

    Args:
        model: The model, in evaluation mode. It is not changed, nor is torch's random state.
        example: A batch that it takes. In place of a tensor, random ones like it are used where the model takes them.
        call: Calls a model with a batch.
        in_turn: The example has long sequences. If the model allows it, only a few are then run together, and of a
            large vocabulary only some logits are kept at each position. :meth:`error_on_all` also compares all outputs
            of each test sample, one at a time.

    Attributes:
        inputs: The test inputs.
        in_turn: Whether the samples are taken in turn.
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
        self._call, self.in_turn = call, in_turn
        try:
            self._samples, outputs = self._find_test_inputs(model, example)
        except Exception:
            if not in_turn:
                raise
            self.in_turn = False  # as for a model that takes its samples in pairs
            self._samples, outputs = self._find_test_inputs(model, example)
        self._expect(self._together(self._samples), outputs)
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
        self.inputs, self._shapes = inputs, [each.shape for each in outputs]
        self._expected = [self._compared(each).to("cpu", copy=True) for each in outputs]
        self._scales = [_error_scales(each) for each in self._expected]

    def _together(self, samples: Any) -> Any:
        return take_samples(samples, slice(_LONG_SAMPLES_AT_ONCE)) if self.in_turn else samples

    def _compared(self, output: Tensor) -> Tensor:
        has_many_classes = output.dim() > 2 and output.shape[-1] >= _MANY_CLASSES
        return output[..., ::_CLASS_STRIDE] if self.in_turn and has_many_classes else output

    def _find_test_inputs(self, model: nn.Module, example: Any) -> tuple[Any, list[Tensor]]:
        """Return the first random batch whose outputs are finite, or else the example; and those of its first pass."""
        for inputs in _random_batches(model, example) if isinstance(example, Tensor) else ():
            with suppress(Exception):  # a model may take only some values or batch sizes
                outputs = self._compute_outputs(model, self._together(inputs))
                if not any(self._compared(each).isnan().any() for each in outputs):
                    return inputs, outputs
        return example, self._compute_outputs(model, self._together(example))

    def for_inputs(self, original: nn.Module, inputs: Any, call: Callable[[nn.Module, Any], Any] | None = None) -> Self:
        """Return a reference with a model's outputs for other inputs, which `call` may pass in another way."""
        other = copy.copy(self)
        other._expect(inputs, self._compute_outputs(original, inputs, call=call))  # noqa: SLF001 - of this class
        return other

    def rescale(self, scale: Tensor, shift: Tensor) -> None:
        """Expect `scale * output + shift` from now on."""
        self._expected = [_to_cpu_double(each) * scale + shift for each in self._expected]
        self._scales = [each * scale.abs() for each in self._scales]

    def outputs_of(self, model: nn.Module, call: Callable[[nn.Module, Any], Any] | None = None) -> list[Tensor]:
        """Return a model's outputs for the test inputs; `call` is for a model that takes them in another way."""
        return self._compute_outputs(model, self.inputs, call=call)

    def error(self, outputs: Sequence[Tensor]) -> float:
        """Return the largest difference from the expected outputs, relative to the largest of these."""
        if [each.shape for each in outputs] != self._shapes:
            return math.inf
        largest = 0.0
        pieces = map(_pieces, map(self._compared, outputs), self._expected, self._scales, strict=True)
        for found, expected, scale in chain.from_iterable(pieces):
            last_digits = 16 * torch.finfo(torch.float32).eps  # matter where a shift is far larger than the scale
            same = torch.isclose(found, expected, rtol=last_digits, atol=0, equal_nan=True)
            errors = torch.where(same, 0, (found - expected).abs() / scale)
            largest = max(largest, float(errors.nan_to_num(math.inf, math.inf).max()))
        return largest

    def error_on_all(self, original: nn.Module, run: Callable[[Self], Sequence[Tensor]]) -> float:
        """Return the :meth:`error` of all test samples.

        A single sample never leads to a refusal, since a file may take only several. If one fails, all are compared
        at once, from then on.

        Args:
            original: The model, which gives the expected outputs that were not kept.
            run: Returns the other form's outputs for the inputs of a reference.
        """
        together = self.error(run(self))
        if not self.in_turn or together > self.tolerance:
            return together
        whole = copy.copy(self)
        whole.in_turn = False

        def error_on(inputs: Any) -> float:
            reference = whole.for_inputs(original, inputs)
            return reference.error(run(reference))

        with suppress(Exception):  # a forward pass may raise any error
            numbers = range(_count_samples(self._samples))
            alone = max(error_on(take_samples(self._samples, slice(number, number + 1))) for number in numbers)
            if alone <= self.tolerance:
                return max(together, alone)
        self.in_turn = False
        self._expect(self._samples, self._compute_outputs(original, self._samples))
        return self.error(run(self))

    def matches(self, model: nn.Module, tolerance: float | None = None, *, original: nn.Module | None = None) -> bool:
        """Return whether a model runs and gives the expected outputs, by default within :attr:`tolerance`.

        With `original`, as :meth:`error_on_all` takes it, the outputs that were not kept count too.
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
        return [tensor.detach() for tensor in iter_tensors(outputs) if tensor.numel()]


def take_samples[T](inputs: T, chosen: slice) -> T:
    """Return some samples of a batch. A tensor of another length than the first one is left whole."""
    count = _count_samples(inputs)
    taken: T = map_tensors(lambda each: each[chosen] if each.shape[:1] == (count,) else each, inputs)
    return taken


def _count_samples(inputs: Any) -> int:
    return next(len(each) for each in iter_tensors(inputs) if each.dim())


def _pieces(*tensors: Tensor) -> Iterator[list[Tensor]]:
    """Yield the same few entries of each tensor in float64. The others broadcast to the shape of the first."""
    flat = [each.expand(tensors[0].shape).reshape(-1) for each in tensors]
    for pieces in zip(*(each.split(_PIECE) for each in flat), strict=True):
        yield [_to_cpu_double(piece) for piece in pieces]


def _error_scales(outputs: Tensor) -> Tensor:
    """Return the size that differences are relative to: the largest output, but masked logits only for themselves."""
    # A list of small tensors would keep the heap from reusing the memory of the pieces between them.
    largest = reduce(torch.maximum, (piece.abs().nan_to_num(0, 0, 0).max() for (piece,) in _pieces(outputs)))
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
