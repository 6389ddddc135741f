"""Models of transformers in `prepare` and in Trainer: each method trains as in a plain loop, or is refused."""

import copy
from functools import cache

import pytest
import torch
from devices import DEVICE, ON_CUDA
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy

import structlearn
from structlearn import methods as m
from structlearn.methods.method import Method
from structlearn.torch_utils.flop_count import count_flops

transformers = pytest.importorskip("transformers")

from structlearn.huggingface import Trainer  # noqa: E402

LR, STEPS, VOCABULARY = 0.1, 4, 23
CUT = {"strength": 0.05, "until_epoch": 1}
METHODS = {
    "alrao": m.alrao(lr_max=0.1),
    "alrao_adam": m.alrao_adam(lr_max=0.01, eps=1e-3),
    "auto": m.auto(),
    "bn_lasso": m.bn_lasso(strength=1e-3),
    "bn_lasso_penalty": m.bn_lasso_penalty(),
    "budget": m.budget(parameters=0.9, until_step=1),
    "clip": m.clip(norm=0.01),
    "distill": m.distill(teacher="the model itself, see prepared"),
    "dropconnect": m.dropconnect(),
    "dropout": m.dropout(),
    "ema": m.ema(),
    "group_lasso_penalty": m.group_lasso_penalty(),
    "input_noise": m.input_noise(),
    "l1_penalty": m.l1_penalty(),
    "l2_penalty": m.l2_penalty(),
    "label_noise": m.label_noise(rate=0.5),
    "label_smoothing": m.label_smoothing(),
    "magnitude": m.magnitude(share=0.5, remove_units=False),
    "maxmin": m.maxmin(),
    "norm": m.norm(threshold=0.45, **CUT),
    "norm_noise": m.norm_noise(),
    "obd": m.obd(share=0.5, remove_units=False),
    "random": m.random(share=0.8),
    "reve": m.reve(strength=0.01),
    "reversed_group_lasso_penalty": m.reversed_group_lasso_penalty(),
    "scala": m.scala(),
    "scalp": m.scalp(),
    "schedule_free": m.schedule_free(eps=1e-3),
    "shade": m.shade(strength=0.01),
    "shrinknets": m.shrinknets(rule="threshold", threshold=0.3, **CUT),
    "snip": m.snip(share=0.5),
    "sparse_group_lasso_penalty": m.sparse_group_lasso_penalty(),
    "swa": m.swa(steps=STEPS, start=0.25),
    "targeted_dropout": m.targeted_dropout(),
    "ticket": m.ticket(share=0.5, rounds=1),
    "variational": m.variational(),
    "weight_noise": m.weight_noise(),
}
EXCHANGES = {"async_mean": m.async_mean(), "gossip": m.gossip(rho=0.5), "local_sgd": m.local_sgd(tau=2)}
NEVER = {"bn_lasso", "bn_lasso_penalty", "input_noise", "maxmin", "norm_noise"}
CHECKPOINTING = "activation_checkpointing"
if not hasattr(transformers.TrainingArguments, CHECKPOINTING):  # its earlier name
    CHECKPOINTING = "gradient_checkpointing"


@pytest.fixture(autouse=True)
def _one_device(monkeypatch):
    """Trainer takes all GPUs that it sees."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: int(ON_CUDA))


@cache
def build(kind, **options):
    torch.manual_seed(0)
    sizes = {"vocab_size": VOCABULARY, "initializer_range": 0.2, **options}
    if kind == "gpt2":
        sizes |= {"n_embd": 8, "n_layer": 1, "n_head": 2, "n_positions": 8, "bos_token_id": 0, "eos_token_id": 0}
        return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
    sizes |= {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    if kind == "vit":  # save_pretrained renames its weights
        config = transformers.ViTConfig(image_size=4, patch_size=2, num_labels=3, **sizes)
        return transformers.ViTForImageClassification(config)
    family = transformers.BertForTokenClassification if kind == "tokens" else transformers.BertForSequenceClassification
    return family(transformers.BertConfig(**{"max_position_embeddings": 8, "num_labels": 3, **sizes}))


def samples(kind):
    """Eight samples of different lengths."""
    ids = torch.randint(1, VOCABULARY, (8, 6), generator=torch.Generator().manual_seed(0))
    if kind == "vit":
        return {"pixel_values": ids.repeat(1, 8).view(8, 3, 4, 4) / VOCABULARY, "labels": ids[:, 0] % 3}
    mask = torch.arange(6) < torch.tensor([6, 5, 2, 3, 6, 2, 4, 6])[:, None]
    labels = ids[:, 0] % 3 if kind == "bert" else (ids if kind == "gpt2" else ids % 3).masked_fill(~mask, -100)
    return {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}


def batches(kind, size=2):
    return [{key: each[i : i + size] for key, each in samples(kind).items()} for i in range(0, 8, size)]


def prepared(kind, *methods, model=None, **options):
    methods = [m.distill(teacher=build(kind)) if each.name == "distill" else each for each in methods]
    torch.manual_seed(0)
    options = {"batches": batches(kind, 8), "samples": 8, "seed": 0, "trained": False} | options
    return structlearn.prepare(build(kind) if model is None else model, *methods, **options)


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("name", ["dropconnect", "shade", "variational"])
def test_activation_checkpointing_changes_no_weight(name, reentrant, tmp_path):
    weights = []
    for options in ({}, {CHECKPOINTING: True, f"{CHECKPOINTING}_kwargs": {"use_reentrant": reentrant}}):
        run = prepared("bert", METHODS[name], model=copy.deepcopy(build("bert")))
        trainer = trainer_of(run, "bert", tmp_path, num_train_epochs=1, eval_strategy="no", **options)
        trainer.train()
        weights.append(run.model.state_dict())
    torch.testing.assert_close(*weights)


def is_schedule_free(run):
    return any(isinstance(each, m.auto | m.schedule_free) for each in run.methods)


def trainer_of(run, kind, folder, **options):
    arguments = {
        "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 2, "optim": "sgd",
        "learning_rate": LR, "max_grad_norm": 0, "train_sampling_strategy": "sequential", "eval_strategy": "epoch",
        "save_strategy": "no", "logging_strategy": "no", "disable_tqdm": True, "use_cpu": not ON_CUDA, "report_to": [],
    }  # fmt: skip
    if is_schedule_free(run):
        del arguments["optim"], arguments["learning_rate"]
    rows = [{key: each[i].cpu() for key, each in samples(kind).items()} for i in range(8)]
    arguments |= options
    has_strategies = hasattr(transformers.TrainingArguments, "train_sampling_strategy")  # not in transformers 4
    needs_sampler = not has_strategies and arguments.pop("train_sampling_strategy") == "sequential"
    trainer = Trainer(run, transformers.TrainingArguments(folder, **arguments), train_dataset=rows, eval_dataset=rows)
    if needs_sampler:
        trainer._get_train_sampler = lambda *_: torch.utils.data.SequentialSampler(rows)
    return trainer


class SeedEachStep(transformers.TrainerCallback):
    """Trainer's data loaders draw random numbers, too."""

    def on_step_begin(self, args, state, control, **_):
        torch.manual_seed(state.global_step)


def train_by_hand(run, kind):
    """Two epochs of two steps, each of two batches that count by their labels, with a linear schedule if any."""
    has_its_own = hasattr(run.model, "heads") or is_schedule_free(run)
    optimizer = run.optimizer() if has_its_own else run.optimizer(torch.optim.SGD, lr=LR)
    while True:
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: is_schedule_free(run) or 1 - step / STEPS)
        for step in range(STEPS):
            torch.manual_seed(step)
            pair = batches(kind)[step % 2 * 2 :][:2]
            counts = [((each["labels"][:, 1:] if kind == "gpt2" else each["labels"]) != -100).sum() for each in pair]
            for batch, count in zip(pair, counts, strict=True):
                (run.loss(run.model.train()(**batch), batch["labels"]) * (count / sum(counts))).backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            if step % 2:
                with torch.no_grad():
                    run.end_epoch(-float(run.loss(run.model.eval()(**samples(kind)), samples(kind)["labels"])))
        if run.sparsifier is None or not run.next_level():
            return run.export_model()


@cache
def trained_without_methods(kind):
    return train_by_hand(prepared(kind), kind).state_dict()


def count_parameters(model):
    return sum(each.numel() for each in model.parameters())


def test_all_methods_are_tried():
    assert METHODS.keys() | EXCHANGES.keys() == {
        name for name, each in vars(m).items() if isinstance(each, type) and issubclass(each, Method)
    }


@pytest.mark.parametrize("name", EXCHANGES)
def test_trainer_refuses_an_exchange(name, tmp_path):
    with pytest.raises(ValueError, match="leave local_sgd, gossip and async_mean out, or write the loop yourself"):
        trainer_of(prepared("bert", EXCHANGES[name]), "bert", tmp_path)


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("kind", ["bert", "gpt2"])
def test_trainer_gives_the_weights_of_a_plain_loop_or_the_method_is_refused(kind, name, tmp_path):
    if name in NEVER:
        with pytest.raises(ValueError, match="does not suit this model"):
            trainer_of(prepared(kind, METHODS[name]), kind, tmp_path)
        return
    trainer = trainer_of(run := prepared(kind, METHODS[name]), kind, tmp_path)
    trainer.add_callback(SeedEachStep())
    trainer.train()
    model = run.export_model()
    assert type(model) is type(build(kind))
    assert model(**samples(kind)).loss.isfinite()
    weights = model.state_dict()
    torch.testing.assert_close(weights, train_by_hand(prepared(kind, METHODS[name]), kind).state_dict())
    assert not all(torch.equal(weights[key], each) for key, each in trained_without_methods(kind).items())
    if name in {"budget", "norm", "shrinknets"}:
        assert count_parameters(model) < count_parameters(build(kind))


@pytest.mark.parametrize("kind", ["gpt2", "tokens"])
def test_accumulated_batches_with_different_numbers_of_tokens_equal_one_large_batch(kind, tmp_path):
    model = copy.deepcopy(build(kind))
    for each in model.modules():
        if isinstance(each, torch.nn.Dropout):
            each.p = 0.0
        elif hasattr(each, "dropout_prob"):  # BERT's attention in transformers 4
            each.dropout_prob = 0.0
    run = prepared(kind, m.label_smoothing(rate=0.2), model=model)
    trainer_of(run, kind, tmp_path, gradient_accumulation_steps=4, num_train_epochs=1).train()
    logits, labels = model(**samples(kind)).logits, samples(kind)["labels"]
    logits, labels = (logits[:, :-1], labels[:, 1:]) if kind == "gpt2" else (logits, labels)
    cross_entropy(logits.flatten(0, 1), labels.flatten(), label_smoothing=0.2).backward()
    torch.optim.SGD(model.parameters(), lr=LR).step()
    torch.testing.assert_close(run.model.state_dict(), model.state_dict())


@pytest.mark.parametrize(
    ("kind", "names"),
    [
        ("bert", "alrao_adam shade reve swa"),
        ("gpt2", "norm ema reve"),
        ("bert", "shrinknets"),
        ("gpt2", "random variational"),
        ("vit", "input_noise"),
    ],
)
def test_a_resumed_trainer_ends_with_the_same_model(kind, names, tmp_path):
    runs = [prepared(kind, *map(METHODS.get, names.split())) for _ in range(2)]
    options = {"save_strategy": "epoch", "optim": "adamw_torch_fused", "learning_rate": 0.01}
    trainer_of(runs[0], kind, tmp_path, **options).train()
    trainer_of(runs[1], kind, tmp_path / "again", **options).train(str(tmp_path / "checkpoint-2"))
    torch.testing.assert_close(*(each.export_model().state_dict() for each in runs), rtol=0, atol=0)


def test_the_leads_in_a_checkpoint_with_the_training_weights_give_the_average(tmp_path, monkeypatch):
    run = prepared("bert", m.schedule_free())
    trainer = trainer_of(run, "bert", tmp_path, save_strategy="epoch")
    trainer.train()
    name, weight = list(run.model.train().named_parameters())[-1]
    leads, expected = {name: torch.ones_like(weight)}, weight.detach() - 1
    monkeypatch.setattr("structlearn.huggingface.upgrade_trainer_state", lambda state: state | {"leads": leads})
    trainer._load_methods(tmp_path / "checkpoint-2")
    torch.testing.assert_close(run.export_model().get_parameter(name), expected)


@pytest.mark.parametrize(
    ("kind", "names"), [("gpt2", "magnitude ema"), ("bert", "magnitude ema alrao"), ("gpt2", "magnitude schedule_free")]
)
def test_the_best_average_is_evaluated_and_saved_with_its_zeros(kind, names, tmp_path):
    run = prepared(kind, *map(METHODS.get, names.split()))
    options = {"save_strategy": "epoch", "load_best_model_at_end": True, "metric_for_best_model": "step"}
    trainer = trainer_of(run, kind, tmp_path, **options)
    trainer.compute_metrics = lambda _: {"step": -trainer.state.global_step}
    trainer.train()
    assert trainer.evaluate()["eval_loss"] == trainer.state.log_history[0]["eval_loss"]
    trainer.save_model(tmp_path / "final")
    loaded = type(build(kind)).from_pretrained(tmp_path / "final")
    torch.testing.assert_close(loaded.state_dict(), run.export_model().state_dict(), rtol=0, atol=0)
    masked = torch.cat([loaded.get_submodule(name).weight.flatten() for name in run.sparsifier.masks.layers])
    assert (masked == 0).float().mean() == pytest.approx(0.5, abs=0.01)
    if kind == "gpt2":
        assert loaded.to(DEVICE)(**samples(kind)).loss.item() == pytest.approx(trainer.evaluate()["eval_loss"])
    else:
        unlabelled = [{"input_ids": each} for each in samples(kind)["input_ids"].cpu()]
        assert torch.tensor(trainer.predict(unlabelled).predictions).exp().sum(1) == pytest.approx(torch.ones(8))


@pytest.mark.parametrize(
    ("name", "options", "problem"),
    [
        ("norm", {"eval_strategy": "no"}, "set eval_strategy"),
        ("norm", {"load_best_model_at_end": True, "save_strategy": "epoch"}, "cannot bring back the units"),
        ("budget", {"load_best_model_at_end": True, "save_strategy": "epoch"}, "cannot bring back the units"),
        ("ema", {"label_smoothing_factor": 0.1}, "give methods.label_smoothing"),
        (
            "auto",
            {"learning_rate": 0.1, "lr_scheduler_type": "cosine"},
            "learning_rate, lr_scheduler_type would have no",
        ),
        ("schedule_free", {"weight_decay": 0.1}, r"weight_decay to methods\.schedule_free"),
    ],
)
def test_arguments_that_would_bypass_a_method_are_refused(name, options, problem, tmp_path):
    with pytest.raises(ValueError, match=problem):
        trainer_of(prepared("bert", METHODS[name]), "bert", tmp_path, **options)


@pytest.mark.device_ci
@pytest.mark.parametrize(("kind", "others"), [("bert", [m.auto()]), ("gpt2", [])])
def test_budget_gets_its_steps_from_trainer_and_resumes_between_two_cuts(kind, others, tmp_path, caplog):
    options = {"max_steps": 28, "gradient_accumulation_steps": 1, "eval_strategy": "no"}
    whole, resumed = (prepared(kind, m.budget(flops=0.8), *others) for _ in range(2))
    trainer = trainer_of(whole, kind, tmp_path, **options)
    trainer.add_callback(SaveAfterFirstCut(whole))
    trainer.train()
    assert whole.pruner.schedule.stage_steps == 28
    trainer_of(resumed, kind, tmp_path / "again", **options).train(str(next(tmp_path.glob("checkpoint-*"))))
    torch.testing.assert_close(*(each.export_model().state_dict() for each in (whole, resumed)), rtol=0, atol=0)
    example = samples(kind)
    assert count_flops(resumed.export_model(), example) <= 0.8 * count_flops(copy.deepcopy(build(kind)), example)
    assert "are assumed" not in caplog.text


class SaveAfterFirstCut(transformers.TrainerCallback):
    def __init__(self, run):
        self.run, self.has_saved = run, False

    def on_step_end(self, args, state, control, **_):
        if self.run.pruner.progress.last_cut and not self.has_saved:
            control.should_save = self.has_saved = True


def test_auto_measures_the_gradient_before_trainer_clips_it_and_resumes(tmp_path):
    options = {"num_train_epochs": 4, "max_grad_norm": 0.01, "save_strategy": "steps", "save_steps": 6}
    options |= {"logging_strategy": "epoch", "eval_strategy": "no"}
    whole, resumed, clipped = (
        prepared("bert", m.auto()),
        prepared("bert", m.auto()),
        prepared("bert", m.auto(), m.clip(norm=0.01)),
    )
    (trainer := trainer_of(whole, "bert", tmp_path, **options)).train()
    trainer_of(resumed, "bert", tmp_path / "again", **options).train(str(tmp_path / "checkpoint-6"))
    trainer_of(clipped, "bert", tmp_path / "clipped", **options | {"max_grad_norm": 0}).train()
    for other in (resumed, clipped):
        assert other.acting[0].health == whole.acting[0].health
        torch.testing.assert_close(other.export_model().state_dict(), whole.export_model().state_dict(), rtol=0, atol=0)
    assert trainer.state.log_history[-2]["learning_rate"] == whole.learning_rate
    assert trainer.args.max_grad_norm == 0.01


def test_a_checkpoint_of_auto_loads_as_the_model_that_was_evaluated(tmp_path):
    run = prepared("bert", m.auto())
    (trainer := trainer_of(run, "bert", tmp_path, save_strategy="epoch")).train()
    loaded = type(build("bert")).from_pretrained(tmp_path / f"checkpoint-{trainer.state.global_step}")
    torch.testing.assert_close(loaded.state_dict(), run.export_model().state_dict(), rtol=0, atol=0)


def test_the_plain_trainer_resumes_auto_and_saves_an_adapter_with_its_average(tmp_path):
    peft = pytest.importorskip("peft")

    def train(folder, checkpoint=None):
        torch.manual_seed(0)
        run = prepared("bert", m.auto(), model=peft.get_peft_model(copy.deepcopy(build("bert")), peft.LoraConfig()))
        ours = trainer_of(prepared("bert"), "bert", folder, save_strategy="epoch", eval_strategy="no")
        optimizers = run.optimizer(), None
        trainer = transformers.Trainer(run.model, ours.args, train_dataset=ours.train_dataset, optimizers=optimizers)
        trainer.add_callback(SeedEachStep())
        trainer.train(checkpoint)
        trainer.save_model(folder / "final")
        return run.export_model()

    whole = train(tmp_path)
    resumed = train(tmp_path / "again", str(tmp_path / f"checkpoint-{STEPS // 2}"))
    loaded = peft.PeftModel.from_pretrained(copy.deepcopy(build("bert")), tmp_path / "final")
    for other in (resumed, loaded):
        torch.testing.assert_close(other.state_dict(), whole.state_dict(), rtol=0, atol=0)


def test_trainer_adjusts_an_automatic_rate_at_each_evaluation_and_needs_them(tmp_path):
    run = prepared("bert", m.dropout(rate="auto"))
    first = run.strengths["dropout_rate"]
    with pytest.raises(ValueError, match="auto sets dropout_rate from the validation loss, and Trainer would not"):
        trainer_of(prepared("bert", m.dropout(rate="auto")), "bert", tmp_path, eval_strategy="no")
    (trainer := trainer_of(run, "bert", tmp_path)).train()
    with pytest.raises(ValueError, match="from one validation loss, and eval_dataset is a dict"):
        type(trainer)(prepared("bert", m.dropout(rate="auto")), trainer.args, eval_dataset={"a": trainer.eval_dataset})
    assert run.state_dict()["auto_strength"]["history"]["updates"] == 2
    assert run.strengths["dropout_rate"] != first


def test_the_plain_trainer_does_not_bypass_a_method(tmp_path):
    ours = trainer_of(prepared("bert"), "bert", tmp_path, eval_strategy="no")
    with pytest.raises(RuntimeError, match=r"structlearn\.huggingface\.Trainer"):
        transformers.Trainer(prepared("bert", m.ema()).model, ours.args, train_dataset=ours.train_dataset).train()
    run = prepared("bert", METHODS["norm"])
    optimizers = run.optimizer(torch.optim.AdamW), None
    transformers.Trainer(run.model, ours.args, train_dataset=ours.train_dataset, optimizers=optimizers).train()
    with pytest.warns(UserWarning, match="end_epoch was never called"):
        run.export_model()


@pytest.mark.parametrize("kind", ["bert", "gpt2", "tokens"])
def test_the_loss_is_the_models_own_whether_it_gets_the_labels_or_not(kind):
    batch = transformers.BatchEncoding(samples(kind))
    run = structlearn.prepare(build(kind), m.shade() if kind == "bert" else m.magnitude(), example=batch)
    run.model.eval().requires_grad_(requires_grad=False)
    output, labels = run.model(**batch), batch.pop("labels")
    assert run.loss(output) is output.loss
    torch.testing.assert_close(run.loss(run.model(**batch), labels), output.loss)
    with pytest.raises(ValueError, match="needs the targets"):
        run.loss(run.model(**batch))


def test_the_task_of_a_model_is_that_of_its_own_loss():
    batch = samples("bert") | {"labels": torch.tensor([[1.0, 0.0, -100.0]] * 8)}
    run = structlearn.prepare(build("bert"), m.label_smoothing(rate=0.2), example=batch)
    run.optimizer()
    output = run.model(**batch)
    expected = binary_cross_entropy_with_logits(output.logits[:, :2], torch.tensor([[0.9, 0.1]] * 8))
    torch.testing.assert_close(run.loss(output, batch["labels"]), expected)
    with pytest.raises(ValueError, match="this is a regression"):
        structlearn.prepare(build("bert", num_labels=1), m.label_smoothing())


def test_swa_recomputes_batch_norm_statistics_on_dicts():
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    batch = {"pixel_values": torch.randn(4, 3, 16, 16), "labels": torch.tensor([0, 1, 0, 1])}
    run = structlearn.prepare(transformers.ResNetForImageClassification(config), m.swa(steps=1), batches=[batch])
    optimizer = run.optimizer()
    run.loss(run.model(**batch)).backward()
    optimizer.step()
    stem = run.export_model().resnet.embedder.embedder
    torch.testing.assert_close(stem.normalization.running_mean, stem.convolution(batch["pixel_values"]).mean((0, 2, 3)))


@pytest.mark.parametrize(("name", "count"), [("ema", "n_gpu"), ("budget", "n_gpu"), ("budget", "world_size")])
def test_the_advice_for_several_gpus_leads_to_no_other_refusal(name, count, tmp_path, monkeypatch):
    monkeypatch.setattr(transformers.TrainingArguments, count, 2)
    with pytest.raises(ValueError, match="CUDA_VISIBLE_DEVICES=0") as refusal:
        trainer_of(prepared("bert", METHODS[name]), "bert", tmp_path)
    assert ("torchrun" in str(refusal.value)) == (name == "ema")


def test_an_old_transformers_is_named_before_training(tmp_path, monkeypatch):
    monkeypatch.setattr(transformers.Trainer, "get_batch_samples", lambda _self, _iterator, _count: None)  # 4.46
    trainer = trainer_of(prepared("bert"), "bert", tmp_path)
    with pytest.raises(ImportError, match=r"needs transformers 4\.51"):
        trainer.train()
    monkeypatch.delattr(transformers.Trainer, "get_batch_samples")
    with pytest.raises(ImportError, match=r"needs transformers 4\.51"):
        trainer_of(prepared("bert"), "bert", tmp_path)


def test_a_uniform_model_is_rebuilt_where_the_dtype_has_its_earlier_name(tmp_path, monkeypatch):
    run = prepared("bert", m.budget(parameters=0.9, until_step=1, uniform=True))
    trainer_of(run, "bert", tmp_path, eval_strategy="no").train()
    load = type(run.model).from_pretrained

    def from_pretrained(path, *, torch_dtype, **options):
        return load(path, **options).to(torch_dtype)

    monkeypatch.setattr(type(run.model), "from_pretrained", from_pretrained)
    monkeypatch.setattr("transformers.__version__", "4.51.3")
    model = run.export_model()
    assert type(model)(model.config).num_parameters() == model.num_parameters() <= 0.9 * build("bert").num_parameters()
