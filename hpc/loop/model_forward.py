"""``compute.compile``: when the model runs compiled."""

from functools import partial

import torch

from structlearn.hpc.accelerator.narrow_convolutions import NarrowConvolutionGuard
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.state.components import Components
from structlearn.hpc.task.trial_passes import undoing_passes
from structlearn.tasks.batch_tree import Batch, map_tensors
from structlearn.tasks.model_call import ForwardFn


class ModelForward:
    """The compiled model, or else the model itself."""

    def __init__(self, reporter: Reporter) -> None:
        self.reporter, self.state = reporter, reporter.state
        self._narrow_convolutions = NarrowConvolutionGuard(reporter.components.model)
        self._compiled: ForwardFn | None = None
        """None while the model runs eagerly, and from a change of the model until training continues."""

    def reset(self) -> None:
        """Run eagerly until training continues, because the model has changed."""
        self._compiled = None

    @property
    def components(self) -> Components:
        """The current components, which change when a rank is lost."""
        return self.reporter.components

    def prepare(self) -> None:
        """Choose how the model runs until the next pause.

        A training step must be the first compiled call, as in a resumed run. After an evaluation with another batch
        size, torch would compile it for dynamic shapes.
        """
        self._guard_narrow_convolutions()
        if self.components.training.cuts.is_cut_soon or self._narrow_convolutions.is_needed:
            self._compiled = None
        elif self.components.config.compute.compile and self._compiled is None:
            with self.state.costs.setting_up():
                torch.compiler.reset()  # graphs of earlier shapes hold memory, and count towards torch's limit of eight
                self._compiled = self.components.task.compile(self.components.model)

    @property
    def current(self) -> ForwardFn:
        """The function that runs the model."""
        return self.components.model if self._compiled is None else self._compiled

    def for_training(self, batch: Batch) -> ForwardFn:
        """Return the function that runs the model on a training batch, and let `auto` see those of the first step.

        Its hooks cannot count in a compiled graph, so it gets a trial. Rejected: an uncompiled first step, which may
        not fit into the memory of a compiled one; and scaling the count of a few samples, which is not exact.
        """
        control = self.components.training.rate_control
        if self._compiled is None:
            control.watch_first_step()
        elif control.watch_trial(partial(self._try_uncompiled, batch)):
            return self._compiled
        return self.components.model

    def _try_uncompiled(self, batch: Batch) -> torch.Tensor:
        """Return a batch's loss, or the logits if it is known to take these. Its softmax would copy them."""
        model, task = self.components.model, self.components.task
        forward = self.state.recurrent_state.wrap(model, keep=False)
        if task.compiles_loss:
            with undoing_passes(model, task):
                output = task.forward(forward, map_tensors(torch.clone, batch))
            if isinstance(output, torch.Tensor):
                return output
            del output
        with undoing_passes(model, task):
            return task.total_loss(forward, map_tensors(torch.clone, batch))[0]

    def _guard_narrow_convolutions(self) -> None:
        compute, guard = self.components.config.compute, self._narrow_convolutions
        if not (compute.channels_last or compute.compile):
            return
        was_needed = guard.is_needed
        guard.update()
        if compute.compile and guard.is_needed and not was_needed:
            self.reporter.show_message(
                "note: compute.compile: the model trains uncompiled, because torch's compiled code crashes on the CPU "
                "for a strided 1x1 convolution with 2 to 7 input channels; wider layers avoid that"
            )
