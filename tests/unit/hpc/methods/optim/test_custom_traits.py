"""What trains in a plain loop trains in a run: one tiny optimizer for each trait of published ones."""

import copy
import random
import sys
import threading

import numpy as np
import pytest
import tiny_optimizers as tiny
import torch
from torch import nn, optim
from torch.nn import functional

from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.reading.rng import seeded_beside_readers
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.optim.custom_part import CustomPart, Findings
from structlearn.hpc.methods.optim.optimizer_trial import try_optimizer
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.hpc.methods.optim.step_generators import Draws
from structlearn.hpc.runtime.errors import ConfigError, ReadTimeoutError
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan, Structure
from tests.support.with_sgd import resolve_with_sgd
from tests.unit.hpc.methods.optim.test_optimizers_in_runs import (
    STEPS,
    assert_same,
    batches,
    finish,
    start,
    stop_after,
)

MLP = {"name": "mlp", "widths": [8, 8]}
BUDGET = {"name": "budget", "flops": 0.5, "distill": False}
HALVING = {"name": "exponential", "factor": 0.5}
MOMENTUM = {"name": "torch.optim:SGD", "lr": 0.05, "momentum": 0.5}


@pytest.fixture(autouse=True)
def _keep_threads():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def run_with(name, sections=None, **options):
    return {
        "model": MLP,
        "answer": "last",
        "optimizer": {"name": f"tiny_optimizers:{name}", **options},
        **(sections or {}),
    }


def plain_loop(model, optimizer, steps, *, halves=False, create_graph=False):
    for step, (inputs, targets) in enumerate(steps, 1):
        parameters, loss = list(model.parameters()), functional.cross_entropy(model(inputs), targets)
        for parameter, gradient in zip(
            parameters, torch.autograd.grad(loss, parameters, create_graph=create_graph), strict=True
        ):
            parameter.grad = gradient
        optimizer.step()
        for group in optimizer.param_groups if halves and step % STEPS == 0 else ():
            group["lr"] /= 2
    model.zero_grad()


def interrupted(folder, sections, steps=STEPS + 2):
    """Return the first model and the batches of a run, and its engine after a stop and a resume."""
    engine = start(folder, **sections)
    model, data = copy.deepcopy(engine.components.model), batches(engine, 3 * STEPS)
    stop_after(engine, steps)
    return model, data, finish(start(folder, **sections))


def flagged(model):
    matrices, vectors = ([each for each in model.parameters() if each.dim() == ndim] for ndim in (2, 1))
    return tiny.Flagged([{"params": matrices, "use_sign": True}, {"params": vectors}])


def lookahead(model):
    return tiny.Lookahead(optim.SGD(model.parameters(), lr=0.05, momentum=0.5))


def given_parameters(kind):
    return lambda model: kind(model.parameters())


FLAGS = [{"ndim": 2, "use_sign": True}, {"use_sign": False}]
LIKE_A_LOOP = {
    "own rate": (run_with("Shrinking"), given_parameters(tiny.Shrinking)),
    "own rate and schedule": (run_with("Shrinking", {"schedule": HALVING}), given_parameters(tiny.Shrinking)),
    "tensor rate": (run_with("TensorRate", {"schedule": HALVING}), given_parameters(tiny.TensorRate)),
    "own tensor rate": (run_with("TensorRate", factor=0.9), lambda model: tiny.TensorRate(model.parameters(), 0.9)),
    "tensor subclass": (run_with("Quantized"), given_parameters(tiny.Quantized)),
    "no rate": (run_with("NoRate"), given_parameters(tiny.NoRate)),
    "values": (run_with("Varied"), given_parameters(tiny.Varied)),
    "attributes": (run_with("InAttributes"), given_parameters(tiny.InAttributes)),
    "new memory": (run_with("HeavyBall"), given_parameters(tiny.HeavyBall)),
    "flat memory": (run_with("Flattening"), given_parameters(tiny.Flattening)),
    "wrapper": (run_with("Lookahead", {"schedule": HALVING}, optimizer=MOMENTUM), lookahead),
    "no modes within": (run_with("Forwarding", optimizer=MOMENTUM), lookahead),
    "flag": (run_with("Flagged", groups=FLAGS), flagged),
    "model": (run_with("ByName"), tiny.ByName),
    "named parameters": (run_with("by_pairs"), tiny.ByName),
}


@pytest.mark.device_ci(only=["values", "attributes"])
@pytest.mark.parametrize("trait", LIKE_A_LOOP)
def test_an_interrupted_run_ends_with_the_bits_of_a_plain_loop(tmp_path, trait):
    sections, build = LIKE_A_LOOP[trait]
    model, data, engine = interrupted(tmp_path, sections)
    plain_loop(model, build(model), data, halves="schedule" in sections)
    assert_same(engine.components.model.state_dict(), model.state_dict())


def test_an_optimizer_may_watch_the_passes_through_the_model(tmp_path):
    model = copy.deepcopy(start(tmp_path / "sgd", model=MLP).components.model)
    _, data, engine = interrupted(tmp_path / "run", run_with("Watching"))
    plain_loop(model, tiny.Watching(model), data)
    assert_same(engine.components.model.state_dict(), model.state_dict())


@pytest.fixture
def _tried_for_two_ranks(monkeypatch):
    def on_two_ranks(config, candidate, _ranks, *others):
        return try_optimizer(config, candidate, 2, *others)

    monkeypatch.setattr("structlearn.hpc.methods.build_optimizer.try_optimizer", on_two_ranks)


@pytest.mark.usefixtures("_tried_for_two_ranks")
def test_gradients_are_not_copied_beside_an_exchange_of_weights(tmp_path):
    optimizer = start(tmp_path, **run_with("Optimistic", {"exchange": {"name": "local_sgd"}})).components.optimizer
    gradients = [torch.ones_like(parameter) for parameter in optimizer.parameters]
    for parameter, gradient in zip(optimizer.parameters, gradients, strict=True):
        parameter.grad = gradient
    optimizer.step()
    assert all(parameter.grad is gradient for parameter, gradient in zip(optimizer.parameters, gradients, strict=True))


@pytest.mark.usefixtures("_tried_for_two_ranks")
def test_kept_gradients_outlive_the_buffers_of_an_exchange(tmp_path):
    optimizer = start(tmp_path, **run_with("Optimistic", {"exchange": {"name": "sync"}})).components.optimizer
    buffers = [torch.ones_like(parameter) for parameter in optimizer.parameters]
    for _ in range(3):
        for parameter, buffer in zip(optimizer.parameters, buffers, strict=True):
            parameter.grad = buffer
        optimizer.step()
    buffers[0].zero_()
    assert optimizer.state[optimizer.parameters[0]]["last"].eq(1).all()


@pytest.mark.parametrize(("name", "warnings"), [("FixedRate", 1), ("Shrinking", 0)])
def test_a_schedule_that_the_optimizer_ignores_gets_a_warning(tmp_path, name, warnings):
    lines = []
    start(tmp_path, lines.append, **run_with(name, {"schedule": HALVING}))
    assert sum(name in line and "schedule" in line for line in lines) == warnings


def test_the_record_has_the_adapted_rate_or_none(tmp_path):
    def rates(name):
        return list(finish(start(tmp_path / name, **run_with(name))).state.record["epochs"].columns["lr"])

    assert rates("Shrinking") == pytest.approx([0.05 * 0.75 ** (STEPS * epoch) for epoch in (1, 2, 3)])
    assert np.isnan(rates("NoRate")).all()


@pytest.mark.parametrize("name", ["Shrinking", "ShrinkingTensor"])
def test_an_adapted_rate_outlives_the_factor_of_a_pruning_phase(tmp_path, monkeypatch, name):
    engine = start(tmp_path, **run_with(name, {"pruning": {"name": "norm", "threshold": 1e-9}, "epochs": 1}))
    monkeypatch.setattr(type(engine.components.training.pruner), "factor", 0.5)
    assert float(finish(engine).components.optimizer.param_groups[0]["lr"]) == pytest.approx(0.05 * 0.75**STEPS)


@pytest.mark.parametrize("first", [1, 9])
def test_draws_depend_on_the_seed_and_the_step_alone(tmp_path, first):
    def drawn(engine):
        return engine.components.optimizer.parts[0].drawn

    sections = run_with("Drawing", first=first)
    whole = drawn(finish(start(tmp_path / "whole", **sections)))
    random.random(), np.random.random()  # noqa: NPY002
    assert drawn(interrupted(tmp_path / "parts", sections, 10)[2]) == whole
    other_seed = drawn(finish(start(tmp_path / "other", **sections, seed=1)))
    assert len({number for step in whole + other_seed for number in step}) == 6 * (3 * STEPS + 1 - first)


def test_a_step_leaves_the_generators_to_a_thread_that_reads():
    threads, has_begun, may_end = ReaderThreads("data", 1, 30), threading.Event(), threading.Event()

    def read():
        random.seed(1)
        has_begun.set()
        may_end.wait(30)
        return random.random()

    future, cpu = threads.submit(read), torch.device("cpu")
    assert has_begun.wait(30)
    with pytest.raises(ReadTimeoutError), seeded_beside_readers(2, cpu, 0.01):
        pass
    with seeded_beside_readers(2, cpu, None):
        may_end.set()
        assert threads.result(future) == random.Random(1).random()
    with seeded_beside_readers(2, cpu, 30):
        assert random.random() == random.Random(2).random()


@pytest.mark.device_ci
def test_scores_and_the_final_model_have_the_weights_of_eval_and_their_own_statistics(tmp_path):
    model, data, engine = interrupted(tmp_path, run_with("Averaged", {"model": {**MLP, "norm": "batch"}}))
    optimizer = tiny.Averaged(model.parameters())
    optimizer.train()
    plain_loop(model, optimizer, data)
    assert_same(list(engine.components.model.parameters()), list(model.parameters()))
    optimizer.eval()
    final = load_finished_run(tmp_path, plain=False).model.to(data[0][0].device)
    assert_same(list(final.parameters()), list(model.parameters()))
    inputs = torch.cat([inputs for inputs, _ in data[:STEPS]])
    torch.testing.assert_close(final.features[2].running_mean, model.features[:2](inputs).mean(0))
    test = list(engine.components.loader.evaluation_batches("test", whole=True, batch_size=1000))
    loss = functional.cross_entropy(final(test[0][0]), test[0][1]).item()
    assert engine.state.record["epochs"].columns["test_loss"][-1] == pytest.approx(loss, rel=1e-5)


def test_eval_is_found_within_nested_wrappers(tmp_path):
    inner = {"name": "tiny_optimizers:Lookahead", "optimizer": {"name": "tiny_optimizers:Averaged"}}
    model, data, _ = interrupted(tmp_path, run_with("Lookahead", optimizer=inner))
    averaged = tiny.Averaged(model.parameters())
    averaged.train()
    plain_loop(model, tiny.Lookahead(tiny.Lookahead(averaged)), data)
    averaged.eval()
    final = load_finished_run(tmp_path, plain=False).model.to(data[0][0].device)
    assert_same(list(final.parameters()), list(model.parameters()))


def test_the_weights_of_eval_keep_their_masks(tmp_path, monkeypatch):
    monkeypatch.setattr(tiny.Averaged, "begin", _move_all)
    sparsity = {"name": "random", "share": 0.5, "remove_units": False}
    engine = finish(start(tmp_path, **run_with("Averaged", {"sparsity": sparsity})))
    trained = engine.components.model.features[1].weight.cpu()
    assert (trained == 0).any()
    assert torch.equal(load_finished_run(tmp_path).model.features[1].weight == 0, trained == 0)


def _move_all(optimizer):
    optimizer.param_groups[0]["steps"] += 1
    for weight in optimizer.weights():
        weight.grad.add_(0.01)


@pytest.mark.device_ci(only=["given"])
@pytest.mark.parametrize(
    ("options", "sections"),
    [
        pytest.param({"create_graph": True}, {}, id="given"),
        pytest.param({}, {}, id="found"),
        pytest.param({"create_graph": True, "closure": True}, {}, id="closure"),
        pytest.param({"create_graph": True}, {"accumulate": 2}, id="accumulated"),
    ],
)
def test_an_optimizer_differentiates_the_gradient_of_the_whole_step(tmp_path, options, sections):
    engine = start(tmp_path / "whole", model=MLP)
    model, data = copy.deepcopy(engine.components.model), batches(engine, 3 * STEPS)
    plain_loop(model, tiny.Curved(model.parameters()), data, create_graph=True)
    data = {"name": "digits", "train_size": 16 * STEPS, "batch_size": 16 // sections.get("accumulate", 1)}
    engine = interrupted(tmp_path / "run", run_with("Curved", {**sections, "data": data}, **options))[2]
    torch.testing.assert_close(engine.components.model.state_dict(), model.state_dict())


def test_a_constructor_keeps_its_own_option_named_create_graph(tmp_path, monkeypatch):
    (tmp_path / "own_graph.py").write_text("def build(params, create_graph=False): ...\ndef other(params): ...\n")
    monkeypatch.syspath_prepend(tmp_path)
    own, other = (
        resolve_with_sgd({"optimizer": {"name": f"own_graph:{name}", "create_graph": True}}).optimizer
        for name in ("build", "other")
    )
    assert (own.options, own.create_graph) == ({"create_graph": True}, None)
    assert (other.options, other.create_graph) == ({}, True)


@pytest.mark.device_ci(only=["1"])
@pytest.mark.parametrize("first", [1, 14])
def test_a_copy_of_the_weights_follows_the_shifts_of_cuts(tmp_path, first):
    def trained(name, **options):
        engine = start(tmp_path / name, **run_with(name, {"pruning": BUDGET, "epochs": 5}, **options))
        stop_after(engine, 15)
        training = engine.components.training
        units, width = next(iter(training.structure.widths.items()))
        training.follow(Decision(Plan({units: tuple(range(width - 1))}), {"head.bias": tuple(range(10))}))
        plain_loop(engine.components.model, engine.components.optimizer, batches(engine, 2))
        return engine.components.model.state_dict()

    torch.testing.assert_close(trained("Dual", first=first), trained("Base"))


@pytest.mark.parametrize(
    "sections",
    [run_with("Lookahead", optimizer=MOMENTUM), run_with("Averaged"), run_with("InAttributes")],
    ids=["wrapper", "average", "attributes"],
)
def test_a_pruned_run_resumes_exactly_wherever_the_state_is(tmp_path, sections):
    sections = {**sections, "pruning": BUDGET}
    whole = finish(start(tmp_path / "whole", **sections))
    assert whole.components.training.plan
    resumed = interrupted(tmp_path / "parts", sections)[2]
    assert_same(resumed.components.model.state_dict(), whole.components.model.state_dict())
    assert_same(resumed.state.selected_weights, whole.state.selected_weights)


@pytest.mark.parametrize("in_run", [True, False])
def test_restructure_prunes_the_factor_of_a_square_layer(tmp_path, in_run):
    square = {"name": "adam", "groups": [{"match": "features.3.weight", "name": "tiny_optimizers:PrunedLeft"}]}
    engine = start(tmp_path, model=MLP, optimizer=square, pruning=BUDGET)
    model, optimizer = engine.components.model, engine.components.optimizer
    if not in_run:
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 10))
        model = model.to(engine.components.device)
        optimizer = tiny.PrunedLeft(model.parameters())
    data, weight = batches(engine, 1), list(model.parameters())[2]
    plain_loop(model, optimizer, data)
    before, structure = optimizer.state[weight]["left"].clone(), Structure(model, data[0][0])
    columns, rows = structure.widths
    structure.apply(Plan({columns: (0, 1, 2, 3), rows: (4, 5, 6, 7)}), optimizer)
    assert_same(optimizer.state[weight]["left"], before[4:, 4:])


def on_square(name, **options):
    group = {"match": "features.3.weight", "name": f"tiny_optimizers:{name}", **options}
    return {"model": MLP, "optimizer": {"name": "adam", "groups": [group]}, "pruning": BUDGET}


REFUSALS = {
    "square": (on_square("Left", period=100), r"Left cannot follow .*\['left'\].*restructure\(cut\)"),
    "list": (run_with("InList", {"pruning": BUDGET}), r"InList cannot follow .*self.sums\[0\]"),
    "undone": (run_with("Negated", {"pruning": BUDGET}), "Negated cannot follow .*undoes a change"),
    "packed": (
        run_with("Quantized", {"pruning": BUDGET, "model": {"name": "mlp", "widths": [192]}}),
        r"Quantized keeps .*\['momentum'\] in the class Codes.*leave out pruning",
    ),
    "iterator": (run_with("Iterating"), r"Iterating cannot be resumed .*self.counter \(count\)"),
    "backward": (run_with("InBackward"), "InBackward updates the weights during the backward pass"),
    "memory": (run_with("Flattening", {"ema": {}}), r"Flattening moves the weights .*p.copy_"),
    "graph": (run_with("Curved", create_graph=False), "Curved fails .*set optimizer.create_graph: true"),
    "compiled": (run_with("Curved", {"compute": {"compile": True}}), "Curved .*compute.compile: false"),
    "schedule": (run_with("NoRate", {"schedule": HALVING}), "NoRate has no number lr .*leave schedule out"),
    "train": (run_with("NeedsMode"), r"NeedsMode.train\(\) fails .*'mode'.*without arguments"),
    "ema": (run_with("Averaged", {"ema": {}}), r"Averaged has an eval\(\) .*leave ema out"),
    "flag": (run_with("Flagged", groups=[{"ndim": 2, "use_sing": True}]), "use_sing: .*no such option.*use_sign"),
    "groups": (run_with("ByName", layer_decay=0.5), "ByName takes the model .*leave out"),
    "wrapper": (run_with("Lookahead"), "Lookahead refused .*name the optimizer that it wraps"),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_a_refusal_names_the_optimizer_the_cause_and_a_remedy(tmp_path, case):
    sections, message = REFUSALS[case]
    with pytest.raises(ConfigError, match=message):
        start(tmp_path, **sections)


@pytest.mark.parametrize(
    ("sections", "place"),
    [
        (run_with("Iterating", period=100), "self.counter"),
        (run_with("Locking"), "lock"),
        (run_with("InSlots"), "self.count"),
    ],
    ids=["iterator", "lock", "slots"],
)
def test_state_that_no_checkpoint_holds_is_named_even_if_the_trial_does_not_need_it(tmp_path, sections, place):
    lines = []
    finish(start(tmp_path, lines.append, **sections))
    assert [line for line in lines if "cannot restore" in line and place in line]


def test_state_that_appears_after_the_trial_stops_no_checkpoint_and_is_named_at_the_resume(tmp_path):
    sections, lines = run_with("Locking", first=5), []
    stop_after(start(tmp_path, **sections), 6)
    engine = finish(start(tmp_path, lines.append, **sections))
    assert engine.components.optimizer.parts[0].count == 3 * STEPS
    assert [line for line in lines if "Locking" in line and "['lock']" in line]


def test_a_copy_that_a_late_step_creates_soon_follows_the_weights():
    dual = tiny.Dual(nn.Linear(2, 2).parameters(), first=260)
    optimizer = RunOptimizer([CustomPart(dual, Findings(tried_state=frozenset()))], Draws())
    for parameter in optimizer.parameters:
        parameter.grad = torch.zeros_like(parameter)
    for _ in range(390):
        optimizer.step()
    shifted = optimizer.parameters[0].detach().add_(1).clone()
    optimizer.step()
    torch.testing.assert_close(optimizer.parameters[0].detach(), shifted)


def test_a_checkpoint_creates_no_object_of_another_package(tmp_path):
    optimizer = finish(start(tmp_path, **run_with("Dual", {"epochs": 1}))).components.optimizer
    state = optimizer.state_dict()
    state["state"][0]["foreign"] = {"$kind": "object", "class": "argparse:Namespace", "items": []}
    state["state"][0]["unimported"] = {"$kind": "object", "class": "this:Zen", "items": []}
    optimizer.load_state_dict(state)
    assert {"foreign", "unimported"}.isdisjoint(optimizer.state[optimizer.parameters[0]])
    assert "this" not in sys.modules
