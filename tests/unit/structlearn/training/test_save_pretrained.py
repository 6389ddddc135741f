"""After `uniform=True`, `save_pretrained` writes a folder for stock transformers."""

import torch
import transformers
from safetensors.torch import load_file
from torch import nn

import structlearn
from structlearn.methods import budget

TOKENS = torch.randint(1, 30, (4, 6), generator=torch.Generator().manual_seed(0))


class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        sizes = {"hidden_size": 16, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
        self.inner = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=30, **sizes))

    def forward(self, tokens):
        return self.inner(tokens).logits


def train(model, optimizer, steps=5):
    for _ in range(steps):
        nn.functional.cross_entropy(model(TOKENS), TOKENS[:, 0] % 2).backward()
        optimizer.step()
        optimizer.zero_grad()


def assert_loads_as(folder, model):
    loaded = transformers.AutoModelForSequenceClassification.from_pretrained(folder).to(TOKENS.device)
    assert loaded.num_parameters() < Wrapper().inner.num_parameters()
    torch.testing.assert_close(loaded(TOKENS).logits, model.eval()(TOKENS))


def test_the_folder_has_the_final_weights_and_saving_changes_nothing(tmp_path):
    model = Wrapper()
    average = torch.optim.swa_utils.AveragedModel(model)
    method = budget(flops=0.7, uniform=True, units=["channels"], copies=[average])
    train(model, structlearn.optimizer(model, method, steps=5))
    before = [torch.get_rng_state(), *(weight.clone() for weight in model.parameters())]
    model.inner.save_pretrained(tmp_path / "checkpoint-5")
    torch.testing.assert_close([torch.get_rng_state(), *model.parameters()], before, rtol=0, atol=0)
    assert_loads_as(tmp_path / "checkpoint-5", model)
    average.module.inner.save_pretrained(save_directory=tmp_path / "average")
    assert_loads_as(tmp_path / "average", average)
    model.inner.save_pretrained(tmp_path / "given", state_dict=average.module.inner.state_dict())
    assert_loads_as(tmp_path / "given", average)


def test_removed_blocks_stay_only_in_the_checkpoints_of_trainer(tmp_path, caplog):
    model = Wrapper()
    method = budget(flops=0.3, uniform=True, units=["channels", "blocks"])
    train(model, structlearn.optimizer(model.inner, method, steps=5))
    assert any(not weight.numel() for weight in model.parameters())
    model.inner.save_pretrained(tmp_path / "final")
    assert_loads_as(tmp_path / "final", model)
    model.inner.save_pretrained(tmp_path / "checkpoint-5")
    assert load_file(tmp_path / "checkpoint-5" / "model.safetensors").keys() == model.inner.state_dict().keys()
    assert "so that it can resume" in caplog.text


def test_an_exported_wrapper_saves_its_inner_model_and_itself(tmp_path):
    run = structlearn.prepare(Wrapper(), budget(flops=0.6, uniform=True), example=TOKENS, steps=5)
    train(run.model, run.optimizer())
    exported = run.export_model()
    exported.inner.save_pretrained(tmp_path / "inner")
    assert_loads_as(tmp_path / "inner", exported)
    structlearn.save_pruned(exported, tmp_path / "whole")
    torch.testing.assert_close(structlearn.load_pruned(tmp_path / "whole", Wrapper()).eval()(TOKENS), exported(TOKENS))
