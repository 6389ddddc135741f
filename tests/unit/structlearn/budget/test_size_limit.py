"""The cost model against real counts, and the last cut against all widths that there are."""

from itertools import pairwise, product

import numpy as np
import pytest
import torch
from budget_loops import MODELS, count, mlp, problem
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from structlearn.arguments.sizes import Size
from structlearn.budget import SizeLimit
from structlearn.structure import Structure
from structlearn.structure.verify import random_plan


def via(limit, left, cuts):
    """The size on a geometric path when `left` cuts remain; None for the last one."""
    return limit.limits[0] * (limit.measure.full / limit.limits[0]) ** ((left - 1) / cuts) if left > 1 else None


def limit_of(model, inputs, measure, size, **options):
    return SizeLimit(Structure(model, inputs), inputs, [Size(measure, size, relative=True)], **options)


@pytest.mark.parametrize("kind", MODELS)
def test_the_cost_model_equals_the_counts_of_pruned_models(kind):
    model, inputs, targets = problem(kind)
    structure, rng = Structure(model.eval(), inputs), np.random.default_rng(0)
    limits = {each: SizeLimit(structure, inputs, [Size(each, 1.0, relative=True)]) for each in ("flops", "parameters")}
    for _ in range(2):
        structure.apply(random_plan(structure, rng, least=0.3))
        widths = np.array(list(structure.widths.values()))
        for measure, samples in (("flops", len(targets)), ("parameters", 1)):
            assert limits[measure].measure.estimate(widths) * samples == pytest.approx(count(measure, model, inputs))


def parameters_of_mlp(widths):
    sizes = [8, *widths, 3]
    return sum((inputs + 1) * outputs for inputs, outputs in pairwise(sizes))


@settings(max_examples=40, deadline=None)
@given(
    widths=st.lists(st.integers(40, 150), min_size=1, max_size=3),
    size=st.floats(0.05, 1),
    multiple=st.sampled_from([None, None, 1, 4]),
    cuts=st.integers(1, 4),
    seed=st.integers(0, 99),
)
def test_cuts_end_below_the_budget_and_near_it_if_widths_allow(widths, size, multiple, cuts, seed):
    model, generator = mlp(*widths), torch.Generator().manual_seed(seed)
    budget, step = size * parameters_of_mlp(widths), multiple or 1
    if parameters_of_mlp([step] * len(widths)) > budget:
        return
    limit = limit_of(model, torch.ones(1, 8), "parameters", size, multiple=multiple)
    for left in range(cuts, 0, -1):
        importance = {name: torch.rand(n, generator=generator) ** 4 for name, n in limit.structure.widths.items()}
        plan = limit.plan(importance, limit.limits[0], via(limit, left, cuts))
        for name, kept in plan.keep.items():
            assert set(kept) == set(importance[name].topk(len(kept)).indices.tolist())
            assert len(kept) % step == 0
        limit.structure.apply(plan)
    found = count("parameters", model, None)
    assert found <= budget
    if found < 0.95 * budget:  # then no set can be a step wider
        now = list(limit.structure.widths.values())
        for wider in product(*({width, min(width + step, full)} for width, full in zip(now, widths, strict=True))):
            assert not found < parameters_of_mlp(wider) <= budget


class Similarities(nn.Module):
    """Most of its FLOPs are in a product of activations, which the cost model takes for a constant."""

    def __init__(self):
        super().__init__()
        self.hidden, self.head = nn.Linear(8, 128), nn.Linear(128, 3)
        self.register_buffer("mixing", torch.ones(24, 24))

    def forward(self, x):
        return self.head(self.mixing @ self.hidden(x).relu())


@pytest.mark.parametrize(("size", "cuts"), [(0.1, 1), (0.1, 5), (0.5, 2), (0.9, 1)])
def test_measurements_correct_a_wrong_estimate(size, cuts):
    model, inputs = Similarities(), torch.ones(1, 24, 8)
    full, limit = count("flops", model, inputs), limit_of(model, inputs, "flops", size)
    for left in range(cuts, 0, -1):
        importance = {"hidden": torch.ones(model.head.in_features)}
        limit.structure.apply(limit.plan(importance, limit.limits[0], via(limit, left, cuts)))
    assert 0.9 * size * full <= count("flops", model, inputs) <= size * full
