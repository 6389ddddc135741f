"""`structlearn.optimizer` in Lightning, accelerate, transformers' own Trainer and peft."""

from functools import partial

import pytest
import torch
from devices import DEVICE, ON_CUDA
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from structlearn import methods as m

BUDGET = m.budget(flops=0.6, until_step=6)  # it cuts after the steps 1 and 6
pytestmark = pytest.mark.parametrize("methods", [(), (BUDGET,)], ids=["auto", "budget"])
assert_same = partial(torch.testing.assert_close, rtol=0, atol=0, check_device=False)


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 48), nn.BatchNorm1d(48), nn.ReLU(), nn.Linear(48, 3)).cpu()


def batches():
    torch.manual_seed(0)
    return list(torch.randn(4, 16, 8))


def loss_of(model, x):
    return cross_entropy(model(x), x[:, :3].argmax(1))


def in_a_plain_loop(methods):
    model = network(0).to(DEVICE)
    optimizer = structlearn.optimizer(model, *methods, steps=8)
    for x in 2 * batches():
        optimizer.zero_grad()
        loss_of(model, x).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::torch.utils._pytree")
@pytest.mark.usefixtures("last_batch_only")
def test_lightning_trains_as_a_plain_loop_resumes_and_fits_again(methods, tmp_path, caplog):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self, seed=0):
            super().__init__()
            self.net = network(seed)

        def configure_optimizers(self):
            return structlearn.optimizer(self, *methods, steps=8)

        def training_step(self, batch):
            return loss_of(self.net, batch)

        def validation_step(self, batch):
            self.log("loss", loss_of(self.net, batch))

        def on_load_checkpoint(self, checkpoint):
            if methods:
                structlearn.load_pruned(checkpoint["state_dict"], self)

    def fit(module, epochs, **options):
        quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
        trainer = lightning.Trainer(max_epochs=epochs, devices=1, accelerator=DEVICE.type, **quiet)
        loader = torch.utils.data.DataLoader(batches(), batch_size=None)
        trainer.fit(module, loader, loader, **options)
        return trainer

    first, path = Module(), tmp_path / "first.ckpt"
    fit(first, 1).save_checkpoint(path)
    assert_same(Module.load_from_checkpoint(path).state_dict(), first.state_dict())
    fit(first, 2)
    assert (first.net[0].out_features < 30) == bool(methods)
    for module, checkpoint in ((Module(), None), (Module(seed=1), path), (first, path)):
        fit(module, 2, ckpt_path=checkpoint)
        assert_same(module.to(DEVICE).net.state_dict(), in_a_plain_loop(methods))
    assert "on_load_checkpoint" not in caplog.text
    del Module.on_load_checkpoint
    Module().configure_optimizers()
    assert ("on_load_checkpoint" in caplog.text) == bool(methods)


@pytest.mark.usefixtures("last_batch_only")
def test_accelerate_trains_as_a_plain_loop_and_resumes(methods, tmp_path):
    accelerate = pytest.importorskip("accelerate")
    for attempt in range(2):
        accelerator, model = accelerate.Accelerator(cpu=not ON_CUDA), network(attempt)
        model, optimizer = accelerator.prepare(model, structlearn.optimizer(model, *methods, steps=8))
        if attempt:
            accelerator.load_state(tmp_path)
        for x in batches():
            accelerator.backward(loss_of(model, x))
            optimizer.step()
            optimizer.zero_grad()
        accelerator.save_state(tmp_path)
    assert_same(model.state_dict(), in_a_plain_loop(methods))


def bert():
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 4, "intermediate_size": 32}
    return transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=20, **sizes)).cpu()


def lora():
    peft = pytest.importorskip("peft")
    return peft.get_peft_model(bert(), peft.LoraConfig(task_type="SEQ_CLS", r=2))


def fit_with_trainer(model, methods, folder, checkpoint=None):
    from transformers import Trainer, TrainingArguments

    data = [{"input_ids": [1 + row, 2, 3, 1 + row % 5], "labels": row % 2} for row in range(16)]
    args = TrainingArguments(
        folder, max_steps=8, save_steps=4, use_cpu=not ON_CUDA, dataloader_pin_memory=False, report_to=[]
    )
    optimizer = structlearn.optimizer(model, *methods, steps=8)
    trainer = Trainer(model, args, train_dataset=data, optimizers=(optimizer, None))
    trainer.train(resume_from_checkpoint=checkpoint)
    trainer.save_model(folder / "final")
    return model


def logits(model):
    return model.to(DEVICE).eval()(input_ids=torch.tensor([[1, 2, 3]])).logits


def test_trainer_resumes_and_saves_the_model_that_is_evaluated(methods, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: int(ON_CUDA))  # Trainer takes all GPUs that it sees
    model = fit_with_trainer(bert(), methods, tmp_path)
    assert (model.num_parameters() < bert().num_parameters()) == bool(methods)
    resumed = fit_with_trainer(bert(), methods, tmp_path / "resumed", tmp_path / "checkpoint-4")
    assert_same(resumed.state_dict(), model.state_dict())
    final = tmp_path / "final"
    saved = structlearn.load_pruned(final, bert()) if methods else type(model).from_pretrained(final)
    torch.testing.assert_close(logits(saved), logits(model))


def test_lora_saves_the_model_that_is_evaluated(methods, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: int(ON_CUDA))
    model = fit_with_trainer(lora(), methods, tmp_path)
    assert (model.num_parameters() < lora().num_parameters()) == bool(methods)
    if methods:  # the frozen weights are pruned too, and an adapter's file lacks them
        saved = structlearn.load_pruned(model.state_dict(), lora())
    else:
        saved = type(model).from_pretrained(bert(), tmp_path / "final")
    assert not logits(model).equal(logits(lora()))
    assert_same(logits(saved), logits(model))
    torch.testing.assert_close(logits(model.merge_and_unload()), logits(saved))
    resumed = fit_with_trainer(lora(), methods, tmp_path / "resumed", tmp_path / "checkpoint-4")
    assert_same(logits(resumed), logits(saved))
