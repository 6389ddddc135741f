"""Hooks on a script's own torch.compile wrappers. Unlike those on the model, they run outside the compiled graph."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn

from structlearn.torch_utils.model_hooks import EagerHook, Handle, ModelHooks
from structlearn.training.core import TrainingCore
from structlearn.training.user_loop.recent_inputs import InputRecorder
from structlearn.training.wrappers import compiled_wrappers, unwrap_model, watch_compiling


class CompiledCalls(ModelHooks):
    """Runs the model eagerly while cuts follow each other closely, and records its inputs without a graph break."""

    def __init__(self, core: TrainingCore, recorders: Callable[[], list[InputRecorder]]) -> None:
        super().__init__(core.model)
        self._core, self._recorders = core, recorders
        watch_compiling(self)

    def _register(self) -> list[Handle]:
        return [handle for wrapper in compiled_wrappers() for handle in self._watch(wrapper, wrapper)]

    def note_compiled(self, wrapper: nn.Module, compiled: nn.Module) -> None:
        """Watch a wrapper that is being created."""
        if self.is_active:
            self._handles += self._watch(wrapper, compiled)

    def _watch(self, wrapper: nn.Module, compiled: nn.Module) -> list[Handle]:
        if set(self._model.parameters()).isdisjoint(compiled.parameters()):
            return []
        names = {module: name for name, module in self._model.named_modules()}
        part, contexts = names.get(unwrap_model(compiled)), ExitStack()

        def before_call(_wrapper: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            contexts.close()  # after a KeyboardInterrupt, torch does not call the forward hook
            cuts = self._core.cuts
            # A module of the script's around the model hides the model's inputs, and recording them breaks its graph.
            if cuts.is_cut_soon or (part is None and cuts.is_above_size and cuts.needs_inputs):
                contexts.enter_context(torch.compiler.set_stance("force_eager"))
            elif part is not None:
                for recorder in self._recorders():
                    contexts.enter_context(recorder.seen_from_outside(part, args, kwargs))

        return [
            wrapper.register_forward_pre_hook(EagerHook(before_call, _is_eager), with_kwargs=True),
            wrapper.register_forward_hook(EagerHook(lambda *_: contexts.close(), _is_eager), always_call=True),
        ]


def _is_eager() -> bool:
    return not torch.compiler.is_compiling()
