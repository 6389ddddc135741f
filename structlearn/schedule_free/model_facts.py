"""What `auto` knows about a model and its first step. `rate_rule.py` turns it into learning rates."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from torch import Tensor, nn

from structlearn.arguments.auto_declarations import Declarations
from structlearn.interfaces.process_group import Collectives
from structlearn.schedule_free.layer_facts import (
    ParameterFacts,
    TypicalWeights,
    choose_verdicts,
    collect_facts,
    layer_name,
    typical_weights,
)
from structlearn.schedule_free.row_count import RowCounter, linear_probe
from structlearn.schedule_free.row_steps import has_sparse_rows
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms


class ModelFacts:
    """The facts of a model's parameters, and those of the whole.

    Attributes:
        parameters: The facts of each parameter, in the model's order.
        batch_norms: The number of BatchNorms in training mode, except those that are new.
        has_opponent: Whether another optimizer trains against this one, as in a GAN.
        rows: The rows that a matrix multiplied in the first step, for this rank's gradient; 0 before that.
        has_counted_rows: Whether these were counted, and not assumed.
        probe_squared_norm: The mean squared norm of a linear probe's first inputs, up to their number. None for other
            models.
        least_warmup: The steps of a warm-up with which the training began, if that is longer than the rule's.
    """

    def __init__(self, model: nn.Module, declared: Declarations) -> None:
        self._model, self._declared = model, declared
        self.parameters: dict[Tensor, ParameterFacts] = {}
        self.batch_norms = 0
        self.has_opponent = bool(declared.adversarial)
        self.rows = 0.0
        self.has_counted_rows = False
        self.probe_squared_norm: float | None = None
        self.least_warmup = 0

    @property
    def fine_tunes(self) -> bool:
        """Whether any trained layer takes steps."""
        return any(facts.is_trained and not facts.is_frozen for facts in self.parameters.values())

    @property
    def is_linear_probe(self) -> bool:
        """Whether one new linear layer holds the only trainable matrix, and its inputs were seen."""
        return self.probe_squared_norm is not None

    @property
    def has_trained_matrices(self) -> bool:
        """Whether any matrix is trained, frozen or not."""
        return any(facts.is_trained and facts.width for facts in self.parameters.values())

    @property
    def has_new_layer_norm(self) -> bool:
        """Whether a layer normalization trains from scratch, as in a new transformer. Many have their own class."""
        kept = {weight for weight, facts in self.parameters.items() if facts.is_trained or facts.is_frozen}
        norms = (layer for layer in self._model.modules() if type(layer).__name__.endswith(("LayerNorm", "RMSNorm")))
        return any(kept.isdisjoint(norm.parameters()) for norm in norms)

    def typical(self, *, trained: bool) -> TypicalWeights:
        """Return the typical matrix of the trained or of the new layers."""
        return typical_weights([facts for facts in self.parameters.values() if facts.is_trained == trained])

    def named_parameters(self) -> list[tuple[str, Tensor, ParameterFacts]]:
        """Return each parameter with its name and its facts."""
        named = self._model.named_parameters()
        return [(name, weight, self.parameters[weight]) for name, weight in named if weight in self.parameters]

    # --- finding out -----------------------------------------------------------------------------------

    def inspect_weights(self, ranks: Collectives, *, pretrained: bool | None) -> None:
        """Judge each layer by the weights of rank 0. `pretrained` is what is known of the model as a whole."""
        verdicts = choose_verdicts(self._model, declared=self._declared.pretrained, pretrained=pretrained)
        own = {name: asdict(facts) for name, facts in collect_facts(self._model, verdicts).items()}
        self._load_parameters(ranks.broadcast_value(own))
        self._count_batch_norms()

    def inspect_first_step(self, rows: float, counter: RowCounter) -> None:
        """Take note of the rows, of the parameters and BatchNorms that the script has frozen, and of a probe."""
        for parameter, facts in self.parameters.items():
            facts.is_frozen = not parameter.requires_grad
            if has_sparse_rows(parameter):  # a table, also if no nn.Embedding holds it
                facts.is_table, facts.width, facts.inputs = True, 0, len(parameter)
        self._count_batch_norms()
        self.rows, self.has_counted_rows = self.rows or rows, not counter.is_assumed
        layer = linear_probe(self._model)
        if layer is not None and counter.input_norm and not self.fine_tunes:
            self.probe_squared_norm = min(counter.input_norm**2, layer.in_features)

    def add_parameters(self, added: Sequence[Tensor]) -> None:
        """Judge the layers that the model has got since the start. Unfrozen ones keep their verdicts."""
        parameters = dict(self._model.named_parameters())
        if any(parameter not in self.parameters for parameter in parameters.values()):
            found = collect_facts(self._model, choose_verdicts(self._model, declared=None, pretrained=None))
            self.parameters = {weight: self.parameters.get(weight, found[name]) for name, weight in parameters.items()}
            self._apply_declarations()
        for parameter in self.parameters.keys() & set(added):
            self.parameters[parameter].is_frozen = False
        if linear_probe(self._model) is None:
            self.probe_squared_norm = None
        self._count_batch_norms()

    def _count_batch_norms(self) -> None:
        new = {parameter for parameter, facts in self.parameters.items() if not facts.is_trained}
        norms = tracking_batch_norms(self._model).values()
        self.batch_norms = sum(norm.training and new.isdisjoint(norm.parameters()) for norm in norms)

    def _apply_declarations(self) -> None:
        if self._declared.adversarial is not None:
            self.has_opponent = self._declared.adversarial
        if self._declared.pretrained is not None:
            verdicts = choose_verdicts(self._model, declared=self._declared.pretrained, pretrained=None)
            for name, _, facts in self.named_parameters():
                facts.is_trained, facts.reason = verdicts[layer_name(name)]

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return all facts, as plain data."""
        return {
            "parameters": {name: asdict(facts) for name, _, facts in self.named_parameters()},
            "batch_norms": self.batch_norms,
            "has_opponent": self.has_opponent,
            "rows": self.rows,
            "has_counted_rows": self.has_counted_rows,
            "probe_squared_norm": self.probe_squared_norm,
            "least_warmup": self.least_warmup,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`. What the user declares now overrides it."""
        self._load_parameters(state["parameters"])
        self.batch_norms, self.has_opponent = state["batch_norms"], state["has_opponent"]
        self.rows, self.has_counted_rows = state["rows"], state["has_counted_rows"]
        self.probe_squared_norm, self.least_warmup = state["probe_squared_norm"], state["least_warmup"]
        self._apply_declarations()

    def _load_parameters(self, by_name: dict[str, dict[str, Any]]) -> None:
        for name, parameter in self._model.named_parameters():
            if name in by_name:
                self.parameters[parameter] = ParameterFacts(**by_name[name])
