"""The `scala` method: scaling layers that make the learning rate independent of the width."""

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.used_values import IfNull
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Flag, Positive, section

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch import nn


def add_scaling(
    model: "nn.Module", scaling: str, setting: Setting, *, batch_norm: bool, init_std: float | None = 1.0
) -> "nn.Module":
    """Insert a scaling of the inputs before each layer of a model.

    The weights are reinitialized as the method requires, and BatchNorms are added. A pretrained model keeps its
    function instead, and gets neither a BatchNorm nor the longer steps of `init_std`.
    """
    from structlearn import scala

    if setting.is_pretrained(model):
        return scala.adopt(model, scaling=scaling, keep_function=True)
    adapts = init_std is None or init_std < 1
    return scala.adopt(
        model,
        scaling=scaling,
        batch_norm=batch_norm,
        without_batch_norm=setting.without_batch_norm or (),
        init_std=init_std or 1.0,
        adapt_to_outputs=adapts,
    )


@section
class Scaled(Method):
    """Keys common to methods with scaling layers (ScaLa).

    A fixed scaling before each layer makes learning rate 1 suit models of any width: train with
    ``optimizer: {name: sgd, lr: 1, momentum: 0}``.
    """

    scaling: Literal["uniform", "sqrt_log", "inverse"] = defaults.SCALING
    """Scaling factor of a layer's k-th input: the same for all (uniform), falling as 1/(sqrt(k) log k) (sqrt_log), or
    falling as 1/k (inverse). In the first layer it is the same for all."""
    batch_norm: Flag = True
    """Add a BatchNorm after each layer that has none before the next layer; the scaling relies on it. A linear
    layer on sequences or fields gets none, because its units are on the last axis. No layer gets one if the model or
    the loss differentiates by the inputs, as a force field or a PINN does. `prepare` sees only the model, on its
    `example`, so give false there if your loss does that."""
    init_std: Annotated[Positive | None, IfNull(rule="1 with up to ten outputs, and less with more")] = (
        defaults.SCALED_INIT_STD
    )
    """Standard deviation of the initial weights of layers that feed a BatchNorm. Their scaling is divided by it, so the
    model starts the same. With the published 1 these layers learn slowly; 0.1 makes SGD's steps in them 100 times as
    long. null is 1 in a model with up to ten outputs.

    With more outputs, null or a value below 1 also selects our form for many outputs: the scaling falls more slowly,
    and these layers and the output layer learn faster, from 1,000 outputs on as fast as plain ones. 1 is always the
    published form. The key has no effect on a pretrained model, or on a transformer."""

    attention: Flag = True
    """In a model with attention, also scale its projections, GPT-2's ``Conv1D`` and a tied output layer. `prepare`
    needs an `example` for this. No BatchNorm is added then, so `batch_norm` and `init_std` have no effect. The
    embedding width is scaled uniformly, and a new model's embeddings are redrawn from N(0, 1). A tied output layer
    stays unscaled in a pretrained model, or if no plain normalization precedes it (T5, Gemma); the learning rate 1 may
    then be too high. false: treat the model like any other, which leaves torch's transformer layers unscaled."""

    key = "pruning"

    @property
    def has_own_init_std(self) -> bool:
        """Whether `init_std` is neither the default nor the published value."""
        return self.init_std not in (defaults.SCALED_INIT_STD, 1, None)

    def unused_options(self, trained: "Callable[[], bool]") -> "Iterator[tuple[str, str]]":
        """Yield `init_std` if no weights are drawn."""
        if self.has_own_init_std and trained():
            yield "init_std", "it has no effect on a trained model, whose weights are kept; leave it out"

    def outputs_warning(self, model: "nn.Module") -> str:
        """Warn if a model with many outputs has got the published form."""
        from structlearn import scala
        from structlearn.scala.many_outputs import WARN_FROM_OUTPUTS

        published = [each for each in model.modules() if isinstance(each, scala.Scaled) and not each.adapts_to_outputs]
        outputs = max((layer.model_outputs for layer in published), default=1)
        if outputs < WARN_FROM_OUTPUTS or self.init_std is None or self.init_std < 1:
            return ""
        return (
            f"{self.name}: with init_std: {self.init_std:g}, the scaled layers have their published form, in which a "
            f"model with {outputs:,} outputs learns very slowly; give init_std: {defaults.SCALED_INIT_STD:g}, which "
            f"adapts them to the outputs"
        )

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Insert a scaling of the inputs before each layer."""
        from structlearn import scala

        if self.attention and scala.has_attention(model, setting.inputs):
            if setting.inputs is None:  # then only the name of a class suggests attention
                with suppress(ValueError):
                    model = add_scaling(
                        model, self.scaling, setting, batch_norm=self.batch_norm, init_std=self.init_std
                    )
                    logging.getLogger("structlearn").warning(
                        "%s: without an example, the model is treated as if it had no attention; if it is a "
                        "transformer, give one: prepare(..., example=inputs[:2]); if not, give attention=False",
                        self.name,
                    )
                    return model
            return scala.adopt_transformer(
                model, setting.example, scaling=self.scaling, keep_function=setting.is_pretrained(model)
            )
        return add_scaling(model, self.scaling, setting, batch_norm=self.batch_norm, init_std=self.init_std)


@section
class scala(Scaled):
    """ScaLa: a fixed scaling before each layer, so that the learning rate 1 suits any width. Nothing is pruned.

    Train with ``optimizer: {name: sgd, lr: 1, momentum: 0}``. For a short training of a CNN, use Adam or
    ``scaling: uniform``.
    """

    name: Literal["scala"] = "scala"

    depends_on_length = False
