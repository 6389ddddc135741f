"""An embedding with sparse gradients trains as one with dense gradients does."""

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m

WORDS = torch.randint(10, (32, 3), generator=torch.Generator().manual_seed(0))  # repeated: gradients are uncoalesced
CLASSES = WORDS[:, 0] % 4


def trained(methods, *optimizer, sparse):
    torch.manual_seed(0)
    model = nn.Sequential(nn.EmbeddingBag(12, 16, sparse=sparse), nn.Linear(16, 16), nn.ReLU(), nn.Linear(16, 4))
    run = structlearn.prepare(model, *methods, example=WORDS[:4], samples=32, steps=12, seed=0)
    step = run.optimizer(*optimizer)
    for _ in range(12):
        run.loss(run.model(WORDS), CLASSES).backward()
        step.step()
        step.zero_grad()
    return run.export_model().state_dict()


@pytest.mark.parametrize(
    "methods",
    [
        (m.clip(norm=0.05),),
        (m.schedule_free(), m.clip(norm=0.05)),  # test_special_steps.py has the sparse steps of auto
        (m.alrao(lr_max=1.0, clip_units=0.01),),
        (m.alrao_adam(), m.clip(norm=0.05)),
        (m.l1_penalty(),),
        (m.l2_penalty(), m.clip(norm=0.05)),
        (m.group_lasso_penalty(),),
        (m.reversed_group_lasso_penalty(),),
        (m.shrinknets(),),
        (m.scalp(),),
        (m.budget(flops=0.3), m.clip(norm=0.05)),
    ],
    ids=lambda methods: "+".join(method.name for method in methods),
)
def test_a_method_gives_the_weights_that_it_gives_with_dense_gradients(methods):
    torch.testing.assert_close(trained(methods, sparse=True), trained(methods, sparse=False), rtol=1e-4, atol=1e-4)


def test_clipping_adds_up_repeated_rows_and_leaves_the_gradient_sparse():
    table = nn.Embedding(3, 1, sparse=True)
    table(torch.tensor([0, 0, 0, 2, 2, 2, 2])).sum().backward()
    factor = m.clip(norm=1.0).act(table, None).before_step()
    assert table.weight.grad.is_sparse
    torch.testing.assert_close(table.weight.grad.to_dense(), torch.tensor([[0.6], [0.0], [0.8]]))
    assert float(factor) == pytest.approx(0.2)
