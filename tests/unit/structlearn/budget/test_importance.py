"""How the importance of units is gathered and carried over cuts. `test_budget_in_a_loop.py` tests its formula."""

import torch
from torch import nn

from structlearn.arguments.sizes import Size
from structlearn.budget import BudgetPruner, CutSchedule, SizeLimit
from structlearn.budget.importance import MEMORY
from structlearn.structure import Structure

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


def new_pruner():
    torch.manual_seed(0)
    structure = Structure(nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 2)), X)
    return BudgetPruner(SizeLimit(structure, X, [Size("flops", 0.25, relative=True)]), CutSchedule.of(400, None))


def gather(pruner, loss_scale=1.0):
    pruner.structure.model.zero_grad()
    (loss_scale * pruner.structure.model(X).square().mean()).backward()
    pruner.before_step()
    return pruner.statistics().clone()


def test_each_batch_counts_the_same_whatever_the_scale_of_its_loss():
    pruner = new_pruner()
    first = gather(pruner)
    torch.testing.assert_close(first.sum(), torch.tensor(1.0))
    torch.testing.assert_close(gather(pruner, 65536.0), 2 * first)
    torch.testing.assert_close(gather(pruner, 0.0), 2 * first)


def test_the_units_that_stay_keep_a_part_of_their_importance_until_the_size_is_reached():
    pruner = new_pruner()
    before, last = gather(pruner), pruner.schedule.cuts[-1]
    plan = pruner.accept(pruner.propose(pruner.schedule.cuts[-2], before)).plan
    pruner.cut(plan)
    (kept,) = plan.keep.values()
    torch.testing.assert_close(pruner.statistics(), MEMORY * before[list(kept)])
    pruner.cut(pruner.accept(pruner.propose(last, pruner.statistics())).plan)
    assert gather(pruner).tolist() == [0.0] * 16
