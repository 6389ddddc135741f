"""The state dicts of the model and the optimizer resume every method bit for bit, in the ways that people save them."""

import copy
import io
import signal

import pytest
import torch
from devices import DEVICE, ON_CUDA
from script_attempts import attempt, interrupt
from torch import nn

import structlearn
from structlearn import methods as m

STEPS, STOP = 24, 14
INPUTS = torch.randn(STEPS, 16, 6, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[..., :3].argmax(-1)
BUDGET = m.budget(flops=0.3, until_step=16, multiple_of=1)
METHODS = {
    "auto": [m.auto()],
    "schedule_free": [m.schedule_free(lr=0.05)],
    "auto decay": [m.auto(weight_decay="auto", decay="weights"), m.shade(strength="auto")],
    "auto budget": [m.auto(), BUDGET],
    "teacher": [m.auto(), m.budget(flops=0.3, until_step=16, multiple_of=1, distill=True)],
    "sizes": [m.budget(flops=0.2, sizes=(0.6,), until_step=6, multiple_of=1), m.ema()],
    "target": [m.scalp(target={"flops": 0.3, "until_step": 16, "multiple_of": 1})],
    "norm": [m.auto(), m.norm(strength=0.01, threshold=0.5)],
    "shrinknets": [m.shrinknets(target={"flops": 0.3, "until_step": 16, "multiple_of": 1}), m.clip()],
    "alrao": [m.alrao(), BUDGET],
    "swa": [m.swa(steps=STEPS, start=0.25), m.variational(strength=0.01)],
    "ticket": [m.ticket(share=0.95, rounds=1)],
}


def network(seed):
    torch.manual_seed(seed)
    hidden = [nn.Linear(6, 24), nn.BatchNorm1d(24), nn.ReLU(), nn.Linear(24, 24), nn.ReLU()]
    return nn.Sequential(*hidden, nn.Linear(24, 3))


def prepared(methods, model):
    batches = [(INPUTS[0], CLASSES[0])]
    return structlearn.prepare(model, *methods, batches=batches, samples=100, steps=STEPS, trained=False, seed=0)


def started(methods, seed=0):
    run = prepared(methods, network(seed))
    run.optimizer()
    return run


def train(run, steps, optimizer=None):
    optimizer = optimizer or run.active_optimizer
    for step in steps:
        torch.manual_seed(step)
        run.loss(run.model.train()(INPUTS[step]), CLASSES[step]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 4 == 3:
            run.end_epoch(step, valid_loss=2 - step / STEPS)
        if step == 7 and run.sparsifier is not None:
            run.next_level()
        if step == 9 and run.methods[0].name == "alrao":
            run.drop_heads()
    return run


def through_a_file(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def saved(run):
    return through_a_file([run.model.state_dict(), run.active_optimizer.state_dict()])


def assert_same(run, expected):
    torch.testing.assert_close(run.state_dict()["model"], expected.state_dict()["model"], rtol=0, atol=0)
    torch.testing.assert_close(run.export_model().state_dict(), expected.export_model().state_dict(), rtol=0, atol=0)
    assert run.learning_rate == expected.learning_rate


@pytest.mark.parametrize("order", ["model first", "optimizer first", "model before there is an optimizer"])
@pytest.mark.parametrize("name", METHODS)
@pytest.mark.usefixtures("last_batch_only")
def test_the_two_state_dicts_resume_bit_for_bit(name, order):
    whole = train(started(METHODS[name]), range(STOP))
    weights, state = saved(whole)
    if whole.structure is not None:
        assert whole.structure.plan
    train(whole, range(STOP, STEPS))
    run = prepared(METHODS[name], network(seed=1))
    if order == "model before there is an optimizer":
        run.model.load_state_dict(weights)
    optimizer = run.optimizer()
    if order == "model first":
        run.model.load_state_dict(weights)
    optimizer.load_state_dict(state)
    if order == "optimizer first":
        run.model.load_state_dict(weights)
    assert_same(train(run, range(STOP, STEPS)), whole)


@pytest.mark.parametrize("stored", ["state dict", "state dict in evaluation", "whole model"])
@pytest.mark.usefixtures("last_batch_only")
def test_weights_may_be_loaded_before_prepare(stored):
    whole = train(started([m.auto()]), range(STOP))
    whole.model.train(stored != "state dict in evaluation")
    weights, state = saved(whole)
    model = network(seed=1)
    model.load_state_dict(copy.deepcopy(whole.model).state_dict() if stored == "whole model" else weights)
    run = prepared([m.auto()], model)
    run.optimizer().load_state_dict(state)
    assert_same(train(run, range(STOP, STEPS)), train(whole, range(STOP, STEPS)))


@pytest.mark.parametrize("method", [m.auto(), m.random(share=0.5, remove_units=False)], ids=lambda method: method.name)
def test_a_checkpoint_from_before_the_first_step_resumes_in_a_model_with_other_weights(method):
    whole = started([method])
    weights, state = saved(whole)
    run = structlearn.prepare(network(seed=1), method, example=INPUTS[0], trained=False, seed=1)
    run.model.load_state_dict(weights)
    run.optimizer().load_state_dict(state)
    assert_same(train(run, range(6)), train(whole, range(6)))


@pytest.mark.usefixtures("last_batch_only")
def test_a_training_returns_to_an_earlier_checkpoint():
    run = train(started([m.auto()]), range(STOP))
    weights, state = saved(run)
    train(run, range(STOP, STEPS)).model.eval()
    run.model.load_state_dict(weights)
    run.active_optimizer.load_state_dict(state)
    assert_same(train(run, range(STOP, STEPS)), train(started([m.auto()]), range(STEPS)))


def test_the_optimizers_state_does_not_overwrite_weights_that_were_edited_in_the_checkpoint():
    weights, state = saved(train(started([m.auto()]), range(STOP)))
    weights["5.bias"] += 1
    run = started([m.auto()])
    run.model.load_state_dict(weights)
    run.active_optimizer.load_state_dict(state)
    torch.testing.assert_close(run.export_model()[5].bias, weights["5.bias"])


@pytest.mark.usefixtures("last_batch_only")
def test_a_stage_with_more_methods_keeps_the_rate_and_the_average():
    first = train(started([m.auto()]), range(STOP))
    weights, state = saved(first)
    run = started([m.auto(), m.clip(norm=1e9)], seed=1)
    run.model.load_state_dict(weights)
    run.active_optimizer.load_state_dict(state)
    assert_same(train(run, range(STOP, STEPS)), train(first, range(STOP, STEPS)))


@pytest.mark.parametrize("name", ["ticket", "auto budget"])
def test_the_initial_state_resets_the_optimizer_and_leaves_the_pruning(name):
    run = started(METHODS[name])
    initial = copy.deepcopy(run.active_optimizer.state_dict())
    before = train(run, range(STOP)).state_dict()
    run.active_optimizer.load_state_dict(initial)
    assert not run.active_optimizer.state
    assert run.state_dict()["plan"] == before["plan"]
    torch.testing.assert_close(
        run.state_dict().get("sparsity", {}).get("masks"), before.get("sparsity", {}).get("masks")
    )


def test_other_weights_that_follow_a_resume_are_the_result():
    first = train(started([m.ema()]), range(4))
    best = copy.deepcopy(first.model.state_dict())
    weights, state = saved(train(first, range(4, STOP)))
    run = started([m.ema()], seed=1)
    run.model.load_state_dict(weights)
    run.active_optimizer.load_state_dict(state)
    run.model.load_state_dict(best)
    torch.testing.assert_close(run.export_model().state_dict(), best, rtol=0, atol=0)


def test_saving_does_not_compile_the_model_again():
    graphs = []
    run = prepared([m.auto()], nn.Sequential(nn.Linear(6, 3)))
    optimizer = run.optimizer()
    model = torch.compile(run.model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    for step in range(4):
        run.loss(model.train()(INPUTS[step]), CLASSES[step]).backward()
        optimizer.step()
        run.model.eval()(INPUTS[step])
        through_a_file([*saved(run), run.state_dict()])
    assert len(graphs) == 1


def test_a_state_without_that_of_the_methods_causes_one_warning(caplog):
    state = through_a_file(train(started([m.auto()]), range(STOP)).state_dict())
    run = started([m.auto()])
    run.model.load_state_dict(state["model"])
    run.active_optimizer.load_state_dict(state["optimizer"])
    train(run, range(STOP, STEPS))
    (message,) = caplog.messages
    assert "run.state_dict()" in message


@pytest.mark.parametrize("has_optimizer", [False, True])
@pytest.mark.parametrize("name", ["auto budget", "norm", "alrao"])
def test_pruned_weights_alone_are_evaluated_and_exported(name, has_optimizer):
    whole = train(started(METHODS[name]), range(STEPS))
    run = started(METHODS[name], seed=1) if has_optimizer else prepared(METHODS[name], network(seed=1))
    run.model.load_state_dict(saved(whole)[0])
    torch.testing.assert_close(run.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    with torch.inference_mode():
        assert run.model.eval()(INPUTS[0]).equal(whole.model.eval()(INPUTS[0]))
    assert run.export_model()(INPUTS[0]).equal(whole.export_model()(INPUTS[0]))
    if not has_optimizer:
        with pytest.raises(ValueError, match="its pruning cannot continue"):
            run.optimizer()


def test_pruned_weights_without_their_cuts_are_refused_when_the_model_is_used():
    weights = dict(train(started([BUDGET]), range(STEPS)).model.state_dict())  # as safetensors stores them
    run = started([BUDGET])
    run.model.load_state_dict(weights)
    with pytest.raises(RuntimeError, match=r"0\.weight has the shape .* also load the state_dict of its optimizer"):
        run.model[3](torch.zeros(1, 24))


def test_a_model_whose_pruned_weights_are_waiting_cannot_be_copied():
    run = started([BUDGET])
    run.model.load_state_dict(train(started([BUDGET]), range(STEPS)).model.state_dict())
    with pytest.raises(RuntimeError, match="cannot copy or pickle this model yet"):
        copy.deepcopy(run.model)
    assert run.model.eval()(INPUTS[0]).equal(copy.deepcopy(run.model)(INPUTS[0]))


def test_weights_of_a_larger_model_get_torchs_error():
    run = train(started([BUDGET]), range(STEPS))
    with pytest.raises(RuntimeError, match="size mismatch"):
        run.model.load_state_dict(network(seed=0).state_dict())


@pytest.mark.device_ci
@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::torch.utils._pytree")
@pytest.mark.parametrize("name", ["auto", "auto budget"])
@pytest.mark.usefixtures("last_batch_only")
def test_lightning_resumes_from_ckpt_path(name, tmp_path):
    lightning = pytest.importorskip("lightning")
    from lightning.pytorch.plugins.environments import LightningEnvironment

    class Module(lightning.LightningModule):
        def __init__(self, seed):
            super().__init__()
            self.run = prepared(METHODS[name], network(seed))
            self.model = self.run.model

        def configure_optimizers(self):
            return self.run.optimizer()

        def training_step(self, batch):
            return self.run.loss(self.model(batch[0]), batch[1])

        def validation_step(self, batch):
            self.outputs = self.model.forward(batch[0])

    loader = torch.utils.data.DataLoader(list(zip(INPUTS[:8], CLASSES, strict=False)), batch_size=None)

    def trainer(epochs):
        return lightning.Trainer(
            max_epochs=epochs, accelerator=DEVICE.type, devices=1, barebones=True, plugins=[LightningEnvironment()]
        )

    whole, resumed, evaluated = Module(seed=0), Module(seed=1), Module(seed=2)
    trainer(3).fit(whole, loader)
    (first := trainer(1)).fit(Module(seed=0), loader, loader)
    first.save_checkpoint(tmp_path / "first.ckpt")
    (second := trainer(3)).fit(resumed, loader, loader, ckpt_path=tmp_path / "first.ckpt")
    assert_same(resumed.run, whole.run)
    second.save_checkpoint(tmp_path / "last.ckpt")
    trainer(0).validate(evaluated, loader, ckpt_path=tmp_path / "last.ckpt", verbose=False)
    assert evaluated.outputs.equal(whole.run.export_model().to(DEVICE)(INPUTS[7]))
    assert resumed.outputs.equal(evaluated.outputs)


@pytest.mark.device_ci
@pytest.mark.parametrize("name", ["auto", "auto budget"])
@pytest.mark.usefixtures("last_batch_only")
def test_accelerate_resumes_from_load_state(name, tmp_path):
    accelerate = pytest.importorskip("accelerate")

    def start(seed):
        accelerator, run = accelerate.Accelerator(cpu=not ON_CUDA), prepared(METHODS[name], network(seed))
        return accelerator, run, accelerator.prepare(run.model, run.optimizer())[1]

    accelerator, whole, optimizer = start(seed=0)
    train(whole, range(STOP), optimizer)
    accelerator.save_state(tmp_path)
    train(whole, range(STOP, STEPS), optimizer)
    accelerator, run, optimizer = start(seed=1)
    accelerator.load_state(tmp_path)
    assert_same(train(run, range(STOP, STEPS), optimizer), whole)
    assert_same(whole, train(started(METHODS[name]), range(STEPS)))


@pytest.mark.parametrize("name", ["auto", "teacher", "alrao"])
@pytest.mark.usefixtures("last_batch_only")
def test_a_job_resumes_from_the_model_and_the_optimizer(name, tmp_path):
    runs = []

    def script():
        run = started(METHODS[name], seed=len(runs))
        runs.append(run)
        for epoch in structlearn.job().epochs(3, model=run.model, optimizer=run.active_optimizer):
            train(run, range(8 * epoch, 8 * epoch + 8))
            if epoch < 2:
                interrupt(signal.SIGUSR1)

    while len(runs) < 3:
        attempt(tmp_path, script)
    assert_same(runs[-1], train(started(METHODS[name]), range(STEPS)))
