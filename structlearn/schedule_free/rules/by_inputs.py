"""Rule 4: each layer is new or trained. In a model that trains from scratch, each matrix has a rate from its inputs.

A briefly trained model keeps the low rate of trained layers, and the first message names the option that raises it.
Rejected: a rate that rises while successive steps agree, which stays far too low for such a model; and one that grows
with the distance from the start, which rises as far for a well-trained model, and then harms it. Matrix steps gain
nothing for trained layers.

A few steep directions can hold nearly all of a gradient, and swing at any rate, as the boundary term of a
physics-informed network does. Successive gradients then oppose each other while the flat directions still need long
steps. A higher beta damps the swing, so the rate follows beta only where that is very high, as in a fit without noise.

Rejected: a longer average, which harms short runs and precise fits; a rate that never follows beta, which harms precise
fits; the cosine of successive directions in place of gradients; a transformer's need of rows for all models, which
harms an LSTM; and momentum within the matrix step with higher rates for vectors, which together harm precise fits.
"""

import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.arguments.auto_declarations import Declarations
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.replicas import Replicas
from structlearn.schedule_free.account import Decision, describe_layers, summarize
from structlearn.schedule_free.layer_facts import (
    ParameterFacts,
    choose_verdicts,
    collect_facts,
    find_adapters,
    layer_name,
    rounded_scale,
    typical_inputs,
    typical_weights,
)
from structlearn.schedule_free.rank_factor import RankFactor, choose_rank_factor
from structlearn.schedule_free.rate_probe import RateProbe, has_layer_norm, median_width
from structlearn.schedule_free.rate_rule import (
    DECAY_STEPS,
    MIN_WARMUP,
    OPPONENT_FACTOR,
    WIDTH_RATE,
    choose_rates,
    choose_warmup,
)
from structlearn.schedule_free.row_count import linear_probe
from structlearn.schedule_free.row_steps import has_sparse_rows
from structlearn.schedule_free.rules.controlled import ControlledRule
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.reductions import has_batched_norm, sum_magnitudes

TRANSFORMER_ROWS_PER_WIDTH: Final = 12
"""For its full rate, a model needs a row in a step for each unit of its width, and a transformer so many."""
FULL_RATE_SHARE: Final = 0.04
"""The rate falls with the root of 1 - beta only below this."""
BASE_WARMUP: Final = 50
WARMUP_PER_WIDTH: Final = 0.5
"""A transformer warms up for longer. Other models gain nothing by that, and their short runs lose much."""
TABLE_RATE: Final = 0.001
"""A new table's rate, relative to its initial weights, is this times the root of its rows: each is used more rarely."""
MAX_TABLE_RATE: Final = 0.1
MIN_TABLE_RATE: Final = 0.025
"""The least such rate in a model without new matrices, where nothing else adapts to a table's random start."""
INPUTS_RATE: Final = 3.0
"""Beside trained layers, the rate of new ones is at most this over their inputs. Trained features are correlated, so
the steps of a unit's weights add up."""
FROZEN_INPUTS_RATE: Final = 6.0
"""Likewise if the trained layers are frozen, so that the noise of a head's steps cannot harm them."""
ADAPTER_RATE: Final = 0.5
"""Likewise for adapters, which change what the trained layers compute."""
NARROW_WIDTH: Final = 400
ROWS_PER_WIDTH: Final = 8
"""For its capped rate, a new transformer needs so many rows in a step for each unit of width above the narrow one."""
MIN_BATCH_FACTOR: Final = 0.2


def _capped_batch_factor(width: int, rows: float) -> float:
    """Return the factor on the capped rate of a new transformer, such as one that has an opponent."""
    needed = ROWS_PER_WIDTH * (width - NARROW_WIDTH)
    return 1.0 if rows >= needed else max(math.sqrt(rows / needed), MIN_BATCH_FACTOR)


class InputsRule(ControlledRule):
    """The rule of new trainings. `methods.auto` states it."""

    number = 4
    report_step = 1

    def __init__(self, model: nn.Module, declared: Declarations) -> None:
        super().__init__(model, declared)
        self._facts: dict[Tensor, ParameterFacts] = {}
        self._linear_probe_rate = 0.0
        """The rate of a linear probe; 0 for other models."""
        self._rows = 0.0
        """The rows that a matrix multiplied in the first step, for this rank's gradient; 0 before that."""
        self._rank_factor = RankFactor()

    # --- the layers ------------------------------------------------------------------------------------

    def inspect_weights(self, ranks: Collectives, *, pretrained: bool | None) -> None:
        """Judge each layer by the weights of rank 0."""
        verdicts = choose_verdicts(self.model, declared=self.declared.pretrained, pretrained=pretrained)
        own = {name: asdict(facts) for name, facts in collect_facts(self.model, verdicts).items()}
        self._load_facts(ranks.broadcast_value(own))
        self._count_batch_norms()

    def _load_facts(self, by_name: dict[str, dict[str, Any]]) -> None:
        for name, parameter in self.model.named_parameters():
            if name in by_name:
                self._facts[parameter] = ParameterFacts(**by_name[name])

    def _named_facts(self) -> list[tuple[str, Tensor, ParameterFacts]]:
        parameters = self.model.named_parameters()
        return [(name, weight, self._facts[weight]) for name, weight in parameters if weight in self._facts]

    def _count_batch_norms(self) -> None:
        """Count the BatchNorms in training mode, except those that are new."""
        new = {parameter for parameter, facts in self._facts.items() if not facts.is_trained}
        norms = tracking_batch_norms(self.model).values()
        self.probe.batch_norms = sum(norm.training and new.isdisjoint(norm.parameters()) for norm in norms)

    def before_first_step(self, ranks: Collectives) -> None:
        """Take note of the parameters and BatchNorms that the script has frozen, and of a probe's inputs."""
        for parameter, facts in self._facts.items():
            facts.is_frozen = not parameter.requires_grad
            if has_sparse_rows(parameter):  # a table, also if no nn.Embedding holds it
                facts.is_table, facts.width, facts.inputs = True, 0, len(parameter)
        self._count_batch_norms()
        self.control.before_step(ranks, self._rank_factor.ranks)
        self._rows = self._rows or self.control.optimizer.rows / self._rank_factor.ranks
        layer, norm = linear_probe(self.model), self.control.row_counter.input_norm
        is_all_new = all(facts.is_frozen or not facts.is_trained for facts in self._facts.values())
        if layer is not None and norm and is_all_new:
            # A step changes the outputs by the rate times the norm of the inputs, in which the bias counts as a 1.
            self._linear_probe_rate = rounded_scale(WIDTH_RATE / math.sqrt(1 + min(norm**2, layer.in_features)))

    def parameters_added(self, added: Sequence[Tensor]) -> None:
        """Judge the layers that the model has got since the start. Unfrozen ones keep their verdicts."""
        parameters = dict(self.model.named_parameters())
        if any(parameter not in self._facts for parameter in parameters.values()):
            found = collect_facts(self.model, choose_verdicts(self.model, declared=None, pretrained=None))
            self._facts = {weight: self._facts.get(weight, found[name]) for name, weight in parameters.items()}
            self._apply_declaration()
        for parameter in self._facts.keys() & set(added):
            self._facts[parameter].is_frozen = False
        if linear_probe(self.model) is None:
            self._linear_probe_rate = 0.0
        self._count_batch_norms()

    def _apply_declaration(self) -> None:
        if self.declared.pretrained is not None:
            verdicts = choose_verdicts(self.model, declared=self.declared.pretrained, pretrained=None)
            for name, _, facts in self._named_facts():
                facts.is_trained, facts.reason = verdicts[layer_name(name)]

    def assign_roles(self) -> None:
        """Give only new layers matrix steps and the default weight decay. That would keep a probe's weights small."""
        self.control.assign_roles(pretrained=False)
        optimizer = self.control.optimizer
        exempt = {parameter for parameter, facts in self._facts.items() if facts.is_trained or facts.is_table}
        optimizer.matrices -= exempt
        optimizer.decayed = set() if self._linear_probe_rate else optimizer.decayed - exempt
        optimizer.decayed_tables = set(self._table_rates())

    # --- the rates -------------------------------------------------------------------------------------

    def _typical_of(self, *, trained: bool) -> RateProbe:
        typical = typical_weights([facts for facts in self._facts.values() if facts.is_trained == trained])
        return replace(
            typical, pretrained=trained, batch_norms=self.probe.batch_norms, has_opponent=self.probe.has_opponent
        )

    def configure_steps(self) -> None:
        """Let the probe describe the trained layers if any of them takes steps, and otherwise the new ones."""
        fine_tunes = any(facts.is_trained and not facts.is_frozen for facts in self._facts.values())
        self.probe = self._typical_of(trained=fine_tunes)
        super().configure_steps()
        self.control.optimizer.rank_factor = self._rank_factor.value

    def follow_ranks(self, replicas: Replicas) -> str:
        """Choose the factor for the ranks. Against an opponent, which needs short steps, it must be declared."""
        before, declared = self._rank_factor, self.declared.averaged_ranks
        if declared is None and self.probe.has_opponent:
            self._rank_factor = RankFactor()
        else:
            self._rank_factor = choose_rank_factor(replicas, declared)
        return "" if self._rank_factor == before else self._rank_factor.describe()

    @property
    def _opponent_factor(self) -> float:
        return OPPONENT_FACTOR if self.probe.has_opponent else 1.0

    @property
    def _has_rates_by_inputs(self) -> bool:
        """Whether the model trains from scratch: all its matrices are new, it is no probe, and it has no opponent."""
        verdicts = {facts.is_trained for facts in self._facts.values() if facts.width}
        return verdicts == {False} and not (self._linear_probe_rate or self.probe.has_opponent)

    def _rows_for_full_rate(self, typical: RateProbe) -> int:
        return typical.width * (TRANSFORMER_ROWS_PER_WIDTH if has_layer_norm(self.model) else 1)

    def _batch_factor(self, typical: RateProbe) -> float:
        """Return the factor by which small batches lower the rates, once the first step has shown their rows."""
        if not self._rows or self.control.row_counter.is_assumed:
            return 1.0
        return math.sqrt(min(self._rows / self._rows_for_full_rate(typical), 1.0))

    def _matrix_rates(self) -> dict[Tensor, float]:
        """Return the rates of the matrices and convolutions of a model that trains from scratch."""
        matrices = {weight: facts for weight, facts in self._facts.items() if facts.fan_in and not facts.is_table}
        if not matrices or not self._has_rates_by_inputs:
            return {}
        typical = self._typical_of(trained=False)
        width_rate = WIDTH_RATE * self._batch_factor(typical)
        typical_fan_in = median_width([(facts.fan_in, facts.size) for facts in matrices.values()])
        rates = {}
        for weight, facts in matrices.items():
            fan_in = max(facts.fan_in, typical_fan_in) if facts.is_kernel else facts.fan_in
            rates[weight] = min(typical.weight_scale, width_rate / math.sqrt(fan_in))
        return rates

    def _rate_of_new_layers(self) -> float:
        if self._linear_probe_rate:
            return self._linear_probe_rate * self._opponent_factor
        typical = self._typical_of(trained=False)
        if self._has_rates_by_inputs:
            return min(typical.weight_scale, WIDTH_RATE * self._batch_factor(typical) / math.sqrt(typical.width))
        rate, _ = choose_rates(typical, 0)
        if any(facts.is_trained and facts.width for facts in self._facts.values()):
            inputs = typical_inputs([facts for facts in self._facts.values() if not facts.is_trained])
            limit = INPUTS_RATE if self.probe.pretrained else FROZEN_INPUTS_RATE
            rate = min(rate, limit / inputs * self._opponent_factor)
        elif self._rows and has_layer_norm(self.model):
            rate *= _capped_batch_factor(typical.width, self._rows)
        return rate

    def _adapter_rates(self) -> dict[Tensor, float]:
        adapters = find_adapters(self._facts)
        inputs = typical_inputs([self._facts[narrowing] for narrowing in adapters[::2]])
        return dict.fromkeys(adapters, min(ADAPTER_RATE / inputs * self._opponent_factor, self._rate_of_new_layers()))

    def _table_rates(self) -> dict[Tensor, float]:
        """Return the rates of the new tables whose initial weights are too large for the rate of other new layers."""
        usual, rates = self._rate_of_new_layers(), {}
        has_new_matrices = any(
            facts.width and not (facts.is_trained or facts.is_frozen) for facts in self._facts.values()
        )
        least = 0.0 if has_new_matrices else MIN_TABLE_RATE
        for parameter, facts in self._facts.items():
            if facts.is_table and not facts.is_trained:
                relative = min(max(TABLE_RATE * math.sqrt(facts.inputs), least), MAX_TABLE_RATE)
                rates[parameter] = relative * rounded_scale(facts.scale) * self._opponent_factor
        return {table: rate for table, rate in rates.items() if rate > usual}

    @property
    def _beta_factor(self) -> float:
        return math.sqrt(min(self.control.optimizer.lead_share / FULL_RATE_SHARE, 1.0))

    def rates(self, step: int) -> tuple[float, dict[Tensor, float]]:
        """Return the rate of the layers that the probe describes, and the factors of the others."""
        first = {False: self._rate_of_new_layers(), True: choose_rates(self._typical_of(trained=True), 0)[0]}
        rates = {parameter: first[facts.is_trained] for parameter, facts in self._facts.items()}
        rates |= self._table_rates() | self._adapter_rates() | self._matrix_rates()
        main = first[self.probe.pretrained]
        factors = {parameter: rate / main for parameter, rate in rates.items() if rate != main}
        main *= self._rank_factor.value
        return main / math.sqrt(1 + step / DECAY_STEPS) * self._beta_factor, factors

    def warmup_steps(self) -> int:
        """Return the number of steps over which the rates rise."""
        if self._has_rates_by_inputs:
            width = self._typical_of(trained=False).width if has_layer_norm(self.model) else 0
            return BASE_WARMUP + int(WARMUP_PER_WIDTH * width)
        if self._linear_probe_rate or find_adapters(self._facts):
            return MIN_WARMUP
        return choose_warmup(self.probe)

    @torch.no_grad()
    def gradient_norm(self) -> Tensor:
        """Return the 1-norm of the gradient. Ordinary gradients on a GPU take only a few kernels."""
        gradients = self.control.optimizer.gradients()
        if has_batched_norm(gradients):
            return nn.utils.get_total_norm(gradients, 1).to(self.device)
        return super().gradient_norm()

    def _norm_of(self, parameter: Tensor, gradient: Tensor) -> Tensor:
        values = gradient.coalesce().values() if gradient.is_sparse else gradient
        return sum_magnitudes(real_view(values)).float()

    # --- the account -----------------------------------------------------------------------------------

    def _decisions(self) -> list[Decision]:
        optimizer = self.control.optimizer
        groups = {parameter: group for group in optimizer.param_groups for parameter in group["params"]}
        decisions = []
        for name, parameter, facts in self._named_facts():
            if parameter in groups and parameter.requires_grad:
                rate = optimizer.scale * optimizer.factors.get(parameter, 1.0)
                decay = optimizer.decay_of(parameter, groups[parameter])
                decay += optimizer.row_decay_of(parameter, groups[parameter])
                decisions.append(Decision(name, facts, rate, decay, optimizer.describe_step(parameter)))
            else:
                decisions.append(
                    Decision(name, facts, step="not in the optimizer" if parameter.requires_grad else "frozen")
                )
        return decisions

    def count_trained(self) -> tuple[int, int]:
        """Count the verdicts on the layers."""
        return sum(facts.is_trained for facts in self._facts.values()), len(self._facts)

    @property
    def averaged_ranks(self) -> int:
        """The ranks of the present factor."""
        return self._rank_factor.ranks

    def summary(self) -> str:
        """Return at most six lines: the trained and the new modules, their rates, the options, and the ranks."""
        text = summarize(self._decisions())
        if self._rank_factor.ranks > 1:
            text += f"\n  {self._rank_factor.describe()}"
        return text

    def _describe_batch_factor(self) -> list[str]:
        if not self._has_rates_by_inputs:
            return []
        typical = self._typical_of(trained=False)
        text = f"The full rates need a gradient from {self._rows_for_full_rate(typical)} rows."
        if self._rows and not self.control.row_counter.is_assumed:
            text += f" It has {self._rows:.0f}, so the batch factor is {self._batch_factor(typical):.2g}."
        return [text]

    def details(self) -> list[str]:
        """Return the settings that all layers share, and a table of the parameters."""
        optimizer = self.control.optimizer
        rows = f"{optimizer.rows:.0f} rows in a step" if optimizer.rows else "the rows of the first step"
        return [
            f"The rates rise over the first {self.warmup_steps()} steps, and fall with sqrt(1 + step / {DECAY_STEPS}).",
            f"Schedule-Free's beta is {1 - optimizer.lead_share:.3g}.",
            f"The matrix steps are chosen for {rows}.",
            *self._describe_batch_factor(),
            "A parameter group with a fraction of the highest `lr` gets that fraction of its rates.",
            "",
            *describe_layers(self._decisions()),
        ]

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the facts of the parameters too."""
        facts = {name: asdict(facts) for name, _, facts in self._named_facts()}
        return super().state_dict() | {
            "rule": self.number,
            "parameters": facts,
            "rows": self._rows,
            "rank_factor": asdict(self._rank_factor),
            "lr_scale": self.declared.lr_scale,
            "linear_probe_rate": self._linear_probe_rate,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the facts of the initial weights. What the user declares now overrides the stored verdicts."""
        super().load_state_dict(state)
        self._load_facts(state["parameters"])
        self._rows, self._linear_probe_rate = state["rows"], state["linear_probe_rate"]
        self.control.load_row_assumption(state["control"] or {})
        self._rank_factor = RankFactor(**state["rank_factor"])
        self._apply_declaration()

    def resume(self, state: dict[str, Any]) -> None:
        """Load the rate as of the last measurement, and the control's state."""
        if (asdict(self.probe), self.declared.lr_scale) == (state["probe"], state["lr_scale"]):  # no new declaration
            self.optimizer.scale = state["rates"][0]
        super().resume(state)
