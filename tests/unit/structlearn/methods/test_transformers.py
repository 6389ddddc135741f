"""Each method on each kind of transformer: it acts on the layers, trains, prunes, and exports a plain model."""

import copy
from functools import cache

import pytest
import torch
from devices import DEVICE
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.alrao import Alrao
from structlearn.inspection.unit_table import build_unit_table
from structlearn.models.activations import gain_of
from structlearn.pruning.cut_decision import Decision
from structlearn.scala import Scaled
from structlearn.shrinknets import Switch
from structlearn.structure import Plan
from structlearn.torch_utils.custom_activations import custom_rectifier
from structlearn.torch_utils.transposed_linear import TransposedLinear

transformers = pytest.importorskip("transformers")

KINDS = ["bert", "gpt2", "llama", "vit", "torch"]
WIDTH, HEADS, HIDDEN, VOCABULARY = 16, 4, 24, 11
IDS = torch.randint(1, VOCABULARY, (8, 5), generator=torch.Generator().manual_seed(0))
MAPS = {"bert": 8, "gpt2": 5, "llama": 8, "vit": 8, "torch": 5}
"""The linear maps of each model, with its output layer."""
TIED = {"gpt2", "llama"}


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, HEADS, HIDDEN, dropout=0.0, batch_first=True)
        self.encoder, self.head = nn.TransformerEncoder(layer, 1), nn.Linear(WIDTH, 3)

    def forward(self, input_ids):
        return self.head(self.encoder(self.embedding(input_ids)).mean(1))


@cache
def build(kind):
    torch.manual_seed(0)
    sizes = {"vocab_size": VOCABULARY, "initializer_range": 0.2, "bos_token_id": 0, "eos_token_id": 0}
    if kind == "gpt2":
        sizes |= {"n_embd": WIDTH, "n_layer": 1, "n_head": HEADS, "n_inner": HIDDEN, "n_positions": 8}
        return transformers.GPT2LMHeadModel(transformers.GPT2Config(resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, **sizes))
    sizes |= {"hidden_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": HEADS, "intermediate_size": HIDDEN}
    if kind == "llama":
        config = transformers.LlamaConfig(num_key_value_heads=2, tie_word_embeddings=True, **sizes)
        return transformers.LlamaForCausalLM(config)
    sizes |= {"num_labels": 3, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    if kind == "vit":
        return transformers.ViTForImageClassification(transformers.ViTConfig(image_size=4, patch_size=2, **sizes))
    return (
        Encoder() if kind == "torch" else transformers.BertForSequenceClassification(transformers.BertConfig(**sizes))
    )


def inputs(kind):
    if kind == "vit":
        return {"pixel_values": torch.randn(8, 3, 4, 4, generator=torch.Generator().manual_seed(0))}
    return {"input_ids": IDS}


def labels(kind):
    return IDS if kind in TIED else IDS[:, 0] % 3


def prepared(kind, *methods, trained=False, **options):
    batch = (IDS, labels(kind)) if kind == "torch" else inputs(kind) | {"labels": labels(kind)}
    return structlearn.prepare(build(kind), *methods, batches=[batch], seed=0, trained=trained, **options)


def train(run, kind, optimizer, steps):
    """Return the losses of some steps on one batch."""
    losses = []
    for _ in range(steps):
        losses.append(run.loss(run.model.train()(**inputs(kind)), labels(kind)))
        losses[-1].backward()
        optimizer.step()
        optimizer.zero_grad()
    return torch.stack(losses).detach()


@torch.no_grad()
def predict(model, kind):
    output = model.eval()(**inputs(kind))
    return getattr(output, "logits", output).log_softmax(-1)


def assert_same_predictions(one, other, kind):
    torch.testing.assert_close(predict(one, kind), predict(other, kind), atol=1e-4, rtol=1e-4)


def checked_export(run, kind):
    """Return the exported model, which has the original's tensors and classes, and the trained model's function."""
    model, original = run.export_model(), build(kind)
    assert type(model) is type(original)
    assert model.state_dict().keys() == original.state_dict().keys()
    if run.structure is None or not run.structure.plan:
        assert [type(each) for each in model.modules()] == [type(each) for each in original.modules()]
    if kind in TIED:
        assert (model.lm_head.weight is model.get_input_embeddings().weight) != isinstance(run.model, Alrao)
    assert_same_predictions(model, run.model.best() if isinstance(run.model, Alrao) else run.model, kind)
    return model


def modules_of(run, kind):
    return {name: each for name, each in run.model.named_modules() if isinstance(each, kind)}


def set_names(run):
    """Return the names of the heads and of the feed-forward units."""
    sets = run.structure.sets.values()
    return next(each.name for each in sets if each.is_heads), next(each.name for each in sets if each.size == HIDDEN)


@pytest.mark.parametrize("kind", KINDS)
def test_scala_scales_every_layer_by_its_rule_and_learns_at_the_rate_one(kind):
    run = prepared(kind, m.scala())
    layers = modules_of(run, Scaled).values()
    assert len(layers) == MAPS[kind]
    activation = {"llama": nn.functional.silu, "torch": torch.relu}.get(kind, nn.functional.gelu)
    gains = [gain_of(each) ** 2 for each in [activation, torch.tanh][: 1 + (kind == "bert")]]
    assert [each.s2 for each in layers if each.s2 != 1] == pytest.approx(gains, rel=1e-3)
    for layer in layers:
        assert float(layer.scale.square().sum()) * layer.weight.shape[2:].numel() == pytest.approx(layer.s2)
    after_heads, after_hidden, *_ = [each.scale for each in layers if each.scaling == "sqrt_log"]
    per_head = after_heads.view(2 if kind == "llama" else HEADS, -1)
    assert (per_head == per_head[:, :1]).all()
    assert (per_head[:, 0].diff() < 0).all()
    assert len(after_hidden.unique()) == HIDDEN
    losses = train(run, kind, run.optimizer(), 15)
    assert losses[-1] < 0.8 * losses[0]
    checked_export(run, kind)


@pytest.mark.parametrize("name", ["scalp", "shrinknets", "norm"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_pretrained_model_keeps_its_function_also_when_a_dead_head_and_a_dead_unit_are_removed(kind, name):
    options = {"shrinknets": {"rule": "threshold"}, "norm": {"penalty": "reversed_group_lasso"}}.get(name, {})
    run = prepared(kind, getattr(m, name)(strength=1e-5, **options), trained=True)
    assert_same_predictions(run.model, copy.deepcopy(build(kind)), kind)
    if name == "shrinknets":
        sizes = [2 if kind == "llama" else HEADS, HIDDEN, *[WIDTH] * (kind == "bert")]  # the last is BERT's pooler
        assert [len(each.theta) for each in modules_of(run, Switch).values()] == sizes
    optimizer = run.optimizer(torch.optim.Adam, lr=0.005)
    losses = train(run, kind, optimizer, 3)
    assert losses[-1] < losses[0]
    run.end_epoch(0.0)
    widths, tensors, dead = run.structure.widths, run.structure.tensors(), set_names(run)
    for each in dead:
        for place in run.structure.sets[each].places:
            if place.tensor.endswith("alive") if name == "shrinknets" else place.role == "in":
                tensors[place.tensor].data.index_fill_(place.axis, (place.units == 0).nonzero().flatten(), 0.0)
    before = checked_export(run, kind)
    assert run.end_epoch(1.0).changed
    assert run.structure.widths == {key: size - (key in dead) for key, size in widths.items()}
    assert_same_predictions(checked_export(run, kind), before, kind)
    assert train(run, kind, optimizer, 2).isfinite().all()


@pytest.mark.parametrize(
    ("kind", "name"), list(zip(KINDS, ["norm", "scalp", "shrinknets", "scalp", "shrinknets"], strict=True))
)
def test_a_target_that_hidden_units_cannot_reach_removes_heads_or_width(kind, name):
    count = sum(each.numel() for each in build(kind).parameters())
    size = count - (2 + (kind == "llama")) * WIDTH * HIDDEN - 250
    run = prepared(kind, getattr(m, name)(target={"parameters": size / count, "until_step": 2}), steps=8)
    optimizer = run.optimizer(torch.optim.Adam, lr=0.01)
    (heads, hidden), widths = set_names(run), run.structure.widths
    losses = train(run, kind, optimizer, 8)
    assert losses[-1] < losses[2]
    assert sum(each.numel() for each in checked_export(run, kind).parameters()) <= size
    smaller = {key for key, each in run.structure.widths.items() if each < widths[key]}
    width = [each.name for each in run.structure.sets.values() if each.is_normalized]
    assert len(width) == (name == "norm")
    assert smaller >= set(width or [heads, hidden])


def test_shrinknets_gives_heads_no_switches_unless_they_are_among_its_units():
    switches = modules_of(prepared("bert", m.shrinknets(units=["channels"])), Switch)
    assert list(switches) == ["bert.encoder.layer.0.intermediate.dense.switch", "bert.pooler.dense.switch"]


@pytest.mark.parametrize("name", ["alrao", "alrao_adam"])
@pytest.mark.parametrize("kind", KINDS)
def test_alrao_trains_every_matrix(kind, name):
    run = prepared(kind, getattr(m, name)())
    before = copy.deepcopy(run.model.state_dict())
    losses = train(run, kind, run.optimizer(), 8)
    assert losses[-1] < 0.95 * losses[0]
    assert not [key for key, each in run.model.state_dict().items() if each.dim() > 1 and each.equal(before[key])]
    checked_export(run, kind)


def test_alrao_gives_each_output_of_conv1d_a_rate_and_its_untied_model_loads_again(tmp_path):
    run = prepared("gpt2", m.alrao_adam(), trained=True)
    assert_same_predictions(run.model, copy.deepcopy(build("gpt2")), "gpt2")
    table = build_unit_table(run.model)
    for name, layer in modules_of(run, TransposedLinear).items():
        assert table.index[f"{name}.weight"].shape == (1, layer.nf)
        assert table.index[f"{name}.weight"][0].equal(table.index[f"{name}.bias"])
    train(run, "gpt2", run.optimizer(), 2)
    model = run.export_model()
    model.save_pretrained(tmp_path)
    assert_same_predictions(type(model).from_pretrained(tmp_path).to(DEVICE), model, "gpt2")
    assert build("gpt2").config.tie_word_embeddings


@pytest.mark.parametrize("kind", KINDS)
def test_snip_masks_every_layer_but_a_tied_one(kind):
    run = prepared(kind, m.snip(share=0.5, scope="layer", remove_units=False))
    layers = run.sparsifier.masks.layers.values()
    assert len(layers) == MAPS[kind] - (kind in TIED)
    losses = train(run, kind, run.optimizer(torch.optim.Adam, lr=0.01), 5)
    assert losses[-1] < losses[0]
    model = checked_export(run, kind)
    assert {float((model.get_parameter(each.path) == 0).float().mean()) for each in layers} == {0.5}


@pytest.mark.parametrize("kind", KINDS)
def test_shade_adds_the_variance_of_the_hidden_units(kind):
    run, plain, seen = prepared(kind, m.shade(strength=0.01)), prepared(kind), []
    first = next(
        each for each in modules_of(plain, nn.Linear | TransposedLinear).values() if HIDDEN in each.weight.shape
    )
    first.register_forward_hook(lambda _, __, y: seen.append(y.detach().flatten(0, 1)))
    loss = plain.loss(plain.model.train()(**inputs(kind)), labels(kind)).item()
    present = 1 - (-seen[0].relu()).exp()
    variance = (present * (seen[0] - 1) ** 2 + (1 - present) * (seen[0] + 1) ** 2).mean(0).sum()
    losses = train(run, kind, run.optimizer(torch.optim.Adam, lr=0.01), 5)
    assert float(losses[0]) == pytest.approx(loss + 0.01 * float(variance), rel=1e-5)
    assert losses[-1] < losses[0]
    checked_export(run, kind)


@pytest.mark.parametrize("kind", ["vit", "torch"])
def test_bn_lasso_is_refused(kind):
    with pytest.raises(ValueError, match="needs BatchNorm layers"):
        prepared(kind, m.bn_lasso(strength=1e-3)).optimizer()


def test_a_tied_output_layer_starts_with_logits_of_variance_one_at_any_width():
    config = transformers.GPT2Config(n_embd=256, n_layer=1, n_head=2, n_inner=8, vocab_size=50, n_positions=8)
    run = structlearn.prepare(transformers.GPT2LMHeadModel(config), m.scala(), example=IDS, trained=False, seed=0)
    logits = run.model.eval()(IDS).logits.detach()
    assert float(logits.std()) == pytest.approx(1, abs=0.2)
    assert abs(float(logits.gather(2, IDS[..., None]).mean())) < 1.5  # without random signs, about 8


def test_without_attention_torch_s_encoder_is_left_as_it_is():
    assert list(modules_of(prepared("torch", m.scala(attention=False)), Scaled)) == ["head"]
    assert len(prepared("torch", m.snip(share=0.5, attention=False)).sparsifier.masks.layers) == MAPS["torch"] - 1


@pytest.mark.parametrize("kind", ["gpt2", "torch"])
def test_scaled_layers_keep_their_function_when_the_width_is_reordered(kind):
    run = prepared(kind, m.scala(), m.norm(strength=1e-3))
    run.optimizer()
    before = checked_export(run, kind)
    run.follow(Decision(Plan({name: tuple(range(size))[::-1] for name, size in run.structure.widths.items()})))
    assert_same_predictions(checked_export(run, kind), before, kind)


@pytest.mark.parametrize(
    ("name", "is_rectifier"), [("gelu_new", True), ("quick_gelu", True), ("linear", False), ("laplace", False)]
)
def test_formulas_are_recognized_by_their_values(name, is_rectifier):
    assert (custom_rectifier(transformers.activations.ACT2FN[name]) is not None) == is_rectifier


def test_scala_needs_no_example_for_a_model_that_only_has_the_name_of_attention(caplog):
    class ChannelAttention(nn.Sequential):
        pass

    run = structlearn.prepare(ChannelAttention(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 2)), m.scala(), trained=False)
    assert list(modules_of(run, Scaled)) == ["0.0", "2"]
    assert "without an example" in caplog.text
    with pytest.raises(ValueError, match="example="):
        structlearn.prepare(build("gpt2"), m.scala())
