"""Every method gives the same weights, plan and final model in a run and in a loop with `prepare`.

The exchanges have one rank here. The file of this name in `tests/parallel/` has local SGD on two.
"""

from functools import partial

import pytest
from both_entries import Case, assert_entries_agree, teacher

from structlearn import methods as m
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.interfaces.averaging_optimizer import BATCH_NORM_SAMPLES

pytestmark = pytest.mark.cpu("both entries are compared bit for bit on the host")

HALF = {"parameters": 0.5}
BUDGET = m.budget(**HALF)
SIZES = m.budget(parameters=0.3, sizes=(0.6,))
NORM = m.norm(strength=0.05, threshold=0.45, until_epoch=2)
TICKET = m.ticket(rate=0.6, rounds=2)
SWA = m.swa(steps=15, start=0.2)
EMA = m.ema(decay=0.8)
Cuts = partial(Case, cuts=True)
ONE_BATCH = {"repeats_batch": True, "batch_size": BATCH_NORM_SAMPLES, "samples": 4 * BATCH_NORM_SAMPLES}
"""One batch is all that either entry takes to recompute statistics and to merge units."""
ROUNDING = 1e-4
"""For automatic strengths: the entries round the mean loss of an epoch differently."""

CASES = {
    "no method": Case([], norm=True),
    # Optimizers and averages.
    "alrao": Case([m.alrao()], norm=True),
    "alrao_adam": Case([m.alrao_adam()]),
    "alrao drops heads": Case([m.alrao(momentum=0.5), m.clip(norm=0.1), EMA], drop_heads_after=1),
    "auto": Case([m.auto()], samples=300),
    "auto recovers": Case([m.auto()], samples=300, diverge_after=110),
    "auto recovers at the end of an epoch": Case([m.auto()], diverge_after=10),
    "schedule_free": Case([m.schedule_free(weight_decay=0.1, decay="weights", warmup_steps=3)]),
    "clip": Case([m.clip(norm=0.1), m.l1_penalty(proximal=True)]),
    "ema": Case([EMA], norm=True),
    "swa": Case([SWA], norm=True),
    "local_sgd": Case([m.local_sgd(tau=2, outer_lr=0.7, outer_momentum=0.9)]),
    "async_mean": Case([m.async_mean()]),
    "gossip": Case([m.gossip(rho=0.5)]),
    # Regularizers and penalties.
    "distill": Case([m.distill(teacher=teacher())]),
    "dropconnect": Case([m.dropconnect()]),
    "dropout": Case([m.dropout()]),
    "input_noise": Case([m.input_noise()]),
    "label_noise": Case([m.label_noise(rate=0.3)]),
    "label_smoothing": Case([m.label_smoothing()]),
    "maxmin": Case([m.maxmin()]),
    "norm_noise": Case([m.norm_noise()], norm=True),
    "reve": Case([m.reve()]),
    "shade": Case([m.shade()]),
    "targeted_dropout": Case([m.targeted_dropout()]),
    "variational": Case([m.variational()]),
    "weight_noise": Case([m.weight_noise()]),
    "bn_lasso_penalty": Case([m.bn_lasso_penalty()], norm=True),
    "group_lasso_penalty": Case([m.group_lasso_penalty()]),
    "l1_penalty": Case([m.l1_penalty()]),
    "l2_penalty": Case([m.l2_penalty()]),
    "reversed_group_lasso_penalty": Case([m.reversed_group_lasso_penalty()]),
    "sparse_group_lasso_penalty": Case([m.sparse_group_lasso_penalty()]),
    "automatic strengths": Case([m.shade(strength="auto"), m.dropout(rate="auto")], epochs=5, tolerance=ROUNDING),
    "automatic penalty": Case([m.l2_penalty(strength="auto")], epochs=7, tolerance=ROUNDING, sgd={"lr": 0.3}),
    "automatic weight decay": Case([m.schedule_free(lr=0.2, weight_decay="auto")], epochs=8, tolerance=ROUNDING),
    # Cuts after epochs.
    "scala": Case([m.scala()]),
    "scala with auto": Case([m.auto(), m.scala(init_std=0.1)], **ONE_BATCH),  # a run derives this default
    "scalp": Cuts([m.scalp(strength=0.1, threshold=0.5, until_epoch=2)]),
    "norm": Cuts([NORM]),
    "norm absorbs and ends": Cuts([m.norm(strength=0.05, threshold=0.45, absorb=True, patience=1)], epochs=12),
    "bn_lasso": Cuts([m.bn_lasso(strength=0.2, threshold=0.6, until_epoch=2)], norm=True),
    "shrinknets": Cuts([m.shrinknets(strength=0.2, rule="threshold", threshold=0.5, until_epoch=2)]),
    "norm with auto": Cuts([m.auto(), NORM]),
    "norm with ema": Cuts([NORM, EMA]),
    "norm with swa": Cuts([NORM, SWA], norm=True),
    "norm with an automatic strength": Cuts([NORM, m.shade(strength="auto")], tolerance=ROUNDING),
    # Cuts to a size.
    "budget": Cuts([BUDGET], norm=True),
    "budget that is met": Case([m.budget(parameters=1000)], pretrained=True),
    "budget with sizes": Cuts([SIZES]),
    "budget with sizes and ema": Cuts([SIZES, EMA]),
    "budget with sizes and auto": Cuts([m.auto(), SIZES]),
    "budget with sizes and swa": Cuts([SIZES, SWA]),
    "budget with auto": Cuts([m.auto(), BUDGET], norm=True, **ONE_BATCH),
    "budget with a recovery": Cuts([m.auto(), BUDGET], samples=120, diverge_after=12),
    "budget with ema": Cuts([BUDGET, EMA], norm=True),
    "budget with swa": Cuts([BUDGET, SWA], norm=True),
    "budget with alrao": Cuts([m.alrao(), BUDGET], drop_heads_after=1),
    "budget with local_sgd": Cuts([m.local_sgd(tau=2), BUDGET]),
    "budget copies a teacher": Cuts([m.auto(), m.budget(**HALF, distill=True)], norm=True, **ONE_BATCH),
    "pretrained budget": Cuts([BUDGET, EMA], pretrained=True, **ONE_BATCH),
    "pretrained budget with auto": Cuts([m.auto(), BUDGET], pretrained=True, norm=True, **ONE_BATCH),
    "scalp with a target": Cuts([m.scalp(target=HALF)]),
    "shrinknets with a target": Cuts([m.shrinknets(target=HALF)]),
    # Single weights.
    "magnitude": Cuts([m.magnitude(share=0.8)]),
    "obd": Cuts([m.obd(share=0.8)]),
    "random": Cuts([m.random(share=0.8)]),
    "snip": Cuts([m.snip(share=0.8)]),
    "ticket": Cuts([TICKET], norm=True),
    "ticket rewinds": Cuts([m.ticket(rate=0.6, rounds=2, rewind=3), EMA]),
    "ticket with alrao": Cuts([m.alrao(), TICKET]),
    "ticket with auto": Cuts([m.auto(), TICKET]),
    "ticket with swa": Cuts([TICKET, SWA]),
}


def test_every_method_has_a_case():
    offered = {value for value in vars(m).values() if isinstance(value, type)}
    assert {type(method) for case in CASES.values() for method in case.methods} == offered


@pytest.mark.parametrize("name", CASES)
def test_a_run_and_a_loop_train_the_same_model(name, tmp_path, capsys):
    case = CASES[name]
    assert_entries_agree(case, tmp_path / "run", SingleProcess())
    output = capsys.readouterr().out
    assert ("had diverged" in output) == (case.diverge_after is not None)
    if case.pretrained and case.cuts:
        assert "the uncut model is the teacher" in output
