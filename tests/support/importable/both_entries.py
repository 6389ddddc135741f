"""Train the same methods through a run and through `prepare`, from the same weights and on the same batches."""

import math
from dataclasses import dataclass, field, fields
from itertools import pairwise
from types import SimpleNamespace

import torch
from safetensors.torch import save_file
from torch import nn

import structlearn
from structlearn import methods
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.methods.final_model import load_finished_run, selected_plan_of
from structlearn.hpc.run import train_run
from structlearn.inspection.is_pretrained import has_learned_structure
from structlearn.structure import Plan
from structlearn.torch_utils.seeding import make_generator

SEED = 3
CLASSES = 3
WIDTHS = (16, 12)
SGD = {"lr": 0.05, "momentum": 0.9}


def network(norm=False, seed=0):
    torch.manual_seed(seed)
    layers = []
    for inputs, outputs in pairwise((6, *WIDTHS)):
        layers.append(nn.Linear(inputs, outputs))
        if norm:
            layers.append(nn.BatchNorm1d(outputs))
        layers.append(nn.ReLU())
    return nn.Sequential(*layers, nn.Linear(WIDTHS[-1], CLASSES))


def teacher():
    return network(seed=1)


def samples(count):
    generator, splits = torch.Generator().manual_seed(0), {}
    for name, size in (("train", count), ("valid", 24), ("test", 6)):
        targets = torch.arange(size) % CLASSES
        splits[name] = (torch.randn(size, 6, generator=generator) + 2 * torch.eye(6)[targets], targets)
    return splits


def pretrained_network(norm):
    model, (inputs, targets) = network(norm), samples(60)["train"]
    optimizer = torch.optim.SGD(model.parameters(), **SGD)
    for _ in range(30):
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    # So small an output layer would count as new. A shift of all logits makes it look trained, and changes no loss.
    model[-1].weight.data += 2
    assert has_learned_structure(model[-1].weight)
    return model


@dataclass
class Case:
    methods: list
    norm: bool = False
    pretrained: bool = False
    epochs: int = 3
    """Epochs of one level."""
    samples: int = 30
    """With ten of each class, a run scores weights on all samples."""
    batch_size: int = 6
    repeats_batch: bool = False
    """Train on the first batch in every step. To recompute statistics and to merge units, a run takes its first
    batches and a loop its latest. These are then the same."""
    sgd: dict = field(default_factory=dict)
    drop_heads_after: int | None = None
    diverge_after: int | None = None
    """The step after which the weights become nan."""
    cuts: bool = False
    """Whether units must have been removed in the end."""
    tolerance: float = 0.0


@dataclass
class History:
    weights: list = field(default_factory=list)
    """The parameters and buffers in each step."""
    batches: list = field(default_factory=list)
    """The batches of each epoch."""
    scores: list = field(default_factory=list)

    def add_weights(self, model):
        tensors = dict(model.named_parameters()) | dict(model.named_buffers())
        self.weights.append({name: tensor.detach().clone() for name, tensor in tensors.items()})


@torch.no_grad()
def spoil(model):
    for parameter in model.parameters():
        parameter.fill_(math.nan)


class Recorder:
    """The callback that fills the history of a run."""

    case: Case
    history: History

    def on_epoch_start(self, _context):
        self.history.batches.append([])

    def on_step_start(self, context):
        torch.manual_seed(context.step)  # noise comes from the global generator, which a loop leaves to its user
        if self.case.repeats_batch and context.step > 1:
            for tensor, first in zip(context.batch, self.history.batches[0][0], strict=True):
                tensor.copy_(first)
        self.history.batches[-1].append(tuple(tensor.clone() for tensor in context.batch))

    def on_after_backward(self, context):
        self.history.add_weights(context.model)

    def on_step_end(self, context):
        if context.step == self.case.diverge_after:
            spoil(context.model)

    def on_epoch_end(self, context):
        self.history.scores.append(dict(context.scores))


def given_options(options):
    """Return those that differ from their defaults, so that each entry supplies its own."""
    values = {option.name: getattr(options, option.name) for option in fields(options)}
    given = {option.name: values[option.name] for option in fields(options) if values[option.name] != option.default}
    if "target" in given:
        given["target"] = given_options(given["target"])
    return given


def method_sections(case):
    """Return the case's methods as the sections of a configuration."""
    sections = {"optimizer": {"name": "sgd", **SGD, **case.sgd}, "regularizers": [], "penalties": []}
    for method in case.methods:
        section = {"name": method.name, **given_options(method)}
        match method:
            case methods.clip():
                sections["optimizer"]["clip_norm"] = method.norm
            case methods.ema():
                sections["ema"] = {"decay": method.decay}
            case methods.swa():
                sections["swa"] = {"start": method.start}
            case methods.maxmin():  # its key, model.activation, is for built-in models
                sections["regularizers"].append({"name": "structlearn.methods:maxmin"})
            case methods.distill():
                sections["regularizers"].append(section | {"teacher": f"{__name__}:teacher"})
            case _ if method.key in {"regularizers", "penalties"}:
                sections[method.key].append(section)
            case _:
                sections[method.key] = section
    if case.drop_heads_after is not None:
        sections["optimizer"]["drop_heads_after"] = case.drop_heads_after
    return sections


def train_in_run(case, run_dir, comm):
    """Return the history of a run."""
    model = {"name": f"{__name__}:network", "norm": case.norm}
    if case.pretrained:
        model["weights"] = str(run_dir.with_suffix(".safetensors"))
        if comm.rank == 0:
            save_file(pretrained_network(case.norm).state_dict(), model["weights"])
        comm.barrier("save the weights")
    config = resolve_config(
        {
            "run_dir": str(run_dir),
            "seed": SEED,
            "epochs": case.epochs,
            "answer": "last",
            "model": model,
            "data": {"name": f"{__name__}:samples", "count": case.samples, "batch_size": case.batch_size},
            "callbacks": [{"name": f"{__name__}:Recorder"}],
            "compute": {"device": "cpu", "threads": torch.get_num_threads()},
            **method_sections(case),
        }
    )
    Recorder.case, Recorder.history = case, History()
    assert train_run(config, comm, SimpleNamespace(requested=False), progress="plain") == 0
    return Recorder.history


def scoring_batches(case):
    """Return the batches on which a run scores weights. The random probes of `obd` go by the position in a batch."""
    inputs, targets = samples(case.samples)["train"]
    order = torch.from_numpy(make_generator(SEED, "sparsity", 3).permutation(case.samples))
    return [(inputs[indices], targets[indices]) for indices in order.split(case.batch_size)]


def train_in_loop(case, of_run):
    """Return the training and the history of a loop over the batches of a run.

    It reports the run's scores, because a loop evaluates before the cut of an epoch, and a run after it.
    """
    valid_inputs, _ = samples(case.samples)["valid"]
    training = structlearn.prepare(
        pretrained_network(case.norm) if case.pretrained else network(case.norm),
        *case.methods,
        example=valid_inputs,
        batches=scoring_batches(case) if methods.obd in map(type, case.methods) else of_run.batches[0],
        samples=case.samples,
        steps=sum(map(len, of_run.batches)),
        trained=case.pretrained,
        seed=SEED,
    )
    if any(method.key == "optimizer" for method in case.methods):
        optimizer = training.optimizer()
    else:
        optimizer = training.optimizer(torch.optim.SGD, **(SGD | case.sgd), fused=True)
    history, step = History(), 0
    for epoch, (batches, scores) in enumerate(zip(of_run.batches, of_run.scores, strict=True), start=1):
        for inputs, targets in batches:
            step += 1
            torch.manual_seed(step)
            training.loss(training.model(inputs), targets).backward()
            history.add_weights(training.model)
            optimizer.step()
            optimizer.zero_grad()
            if step == case.diverge_after:
                spoil(training.model)
        with torch.no_grad():
            training.model.eval()(valid_inputs)  # an evaluation must leave no trace
        training.end_epoch(scores["valid_accuracy"], valid_loss=scores["valid_loss"])
        training.model.train()
        if epoch == case.drop_heads_after:
            training.drop_heads()
        if epoch % case.epochs == 0 and training.sparsifier is not None:
            training.next_level()
    training.finish()
    return training, history


def assert_same(of_run, of_loop, what, tolerance):
    torch.testing.assert_close(
        of_run, of_loop, rtol=tolerance, atol=tolerance, equal_nan=True, msg=lambda text: f"{what}: {text}"
    )


def saved_plan(run_dir):
    run_id = compute_run_id(load_frozen_config(run_dir))
    shared, _ = CheckpointManager(run_dir / "checkpoints", SingleProcess(), run_id, 1).read_shared()
    return selected_plan_of(shared)


def assert_entries_agree(case, run_dir, comm):
    """Train through both entries, and compare weights, plans and final models. Collective."""
    of_run = train_in_run(case, run_dir, comm)
    training, of_loop = train_in_loop(case, of_run)

    for step, weights in enumerate(zip(of_run.weights, of_loop.weights, strict=True), start=1):
        assert_same(*weights, f"step {step}", case.tolerance)
    plan = Plan() if training.structure is None else training.structure.plan
    assert saved_plan(run_dir) == plan
    earlier_sizes = [size for method in case.methods for size in getattr(method, "sizes", ())]
    for size in (*earlier_sizes, None):
        final = load_finished_run(run_dir, size=size).model.state_dict()
        assert_same(final, training.export_model(size).state_dict(), f"final model of size {size}", case.tolerance)

    # What the case is about has happened.
    assert all(tensor.isfinite().all() for tensor in final.values())
    widths = [layer.out_features for layer in training.export_model().modules() if isinstance(layer, torch.nn.Linear)]
    assert (sum(widths[:-1]) < sum(WIDTHS)) == case.cuts
    assert (training.head is None) == (case.drop_heads_after is None)
    assert all(strength > 1e-6 for strength in training.strengths.values())
