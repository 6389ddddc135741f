"""evaluate, predict and export for every kind of task, with tiny models of transformers among them."""

import copy
import csv
import json
import math
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from sklearn.metrics import f1_score

import structlearn
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import latency
from structlearn.hpc.trained.covariance_spectra import RunSpectra
from structlearn.hpc.trained.export_model import export_run
from structlearn.hpc.trained.predictions import predict_to_file
from structlearn.jobs.commands.evaluate import evaluate_command
from tests.support.with_sgd import resolve_with_sgd

SUPPORT = Path(__file__).parents[3] / "support"
HERE = "trained_tasks"
TEXTS = {"name": "tasks:texts", "collate": "tasks:pad", "batch_size": 4}
PAIRS = {"batch_size": 12, "validation": 0}
RUNS = {
    "bert": {
        "data": {"name": f"{HERE}:reviews", "collate": "pad", "batch_size": 8},
        "model": {"name": f"{HERE}:bert"},
        "metrics": ["f1"],
    },
    "gpt": {"data": TEXTS | {"batch_size": 12}, "model": {"name": f"{HERE}:gpt"}, "metrics": ["perplexity"]},
    "task": {"data": TEXTS, "model": {"name": "tasks:Bigram"}, "task": {"name": "tasks:NextToken"}},
    "smoothed": {"data": TEXTS, "model": {"name": "tasks:Bigram"}, "regularizers": [{"name": "label_smoothing"}]},
    "stream": {
        "data": {"name": f"{HERE}:Points", "batch_size": 20},
        "model": {"name": "mlp"},
        "metrics": ["f1"],
    },
    "masks": {
        "data": {"name": "tasks:masks", "task": "segmentation", **PAIRS},
        "model": {"name": "tasks:pixels"},
        "metrics": ["iou"],
    },
    "tags": {"data": {"name": "tasks:tags", "task": "multilabel", **PAIRS}, "model": {"name": "tasks:linear"}},
    "denoiser": {
        "data": {"name": "digits", "train_size": 64},
        "model": {"name": f"{HERE}:Denoiser"},
        "task": {"name": f"{HERE}:Denoising"},
    },
}
RUNS["parts"] = RUNS["denoiser"] | {"task": {"name": f"{HERE}:Denoising", "whole": False}}


@pytest.fixture(scope="module", autouse=True)
def _in_a_folder(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(SUPPORT)
        patch.chdir(tmp_path_factory.mktemp("runs"))
        patch.setattr(latency, "MIN_SECONDS", 0.0)
        yield


def configured(name, run_dir, **keys):
    plain = {"epochs": 2, "answer": "last", "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0}}
    config = resolve_with_sgd(plain | RUNS[name] | keys | {"run_dir": run_dir})
    check_config(config, 1, 1)
    return config


def trained(name):
    if not Path(name).exists():
        run_rank(configured(name, name), StopRequest())
    return Path(name)


def built(name, run_dir, **keys):
    freeze_config(config := configured(name, run_dir, **keys))
    return build_components(config, SingleProcess(), StopRequest(), lambda _: None)


def recorded(run, column):
    with h5py.File(run / "record.h5") as file:
        return {key: values[()] for key, values in file["epochs"].items() if key.startswith(column)}


def model_of(run):
    return load_finished_run(run).model.requires_grad_(False)


@pytest.mark.parametrize("name", ["bert", "gpt"])
def test_a_model_of_transformers_trains_as_in_a_plain_loop_and_resumes(name):
    fresh = built(name, f"{name}-fresh")
    model, curve = copy.deepcopy(fresh.model), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for epoch in range(2):
        losses = []
        for batch in fresh.loader.epoch_batches(epoch):
            losses.append(model(labels=batch.pop("labels" if name == "gpt" else "label"), **batch).loss)
            losses[-1].backward()
            optimizer.step()
            optimizer.zero_grad()
        curve.append(torch.stack(losses).mean().item())
    assert recorded(trained(name), "train_loss")["train_loss"] == pytest.approx(curve, rel=1e-5)
    for epochs in (1, 2):
        run_rank(configured(name, f"{name}-resumed", epochs=epochs), StopRequest())
    whole = model_of(trained(name)).state_dict()
    torch.testing.assert_close(model_of(Path(f"{name}-resumed")).state_dict(), whole, rtol=0, atol=0)
    torch.testing.assert_close(whole, model.state_dict())


@pytest.mark.device_ci
@pytest.mark.parametrize("name", RUNS)
def test_evaluate_gives_every_score_of_the_run(name, capsys):
    wanted = {key: values[-1] for key, values in recorded(trained(name), ("valid_", "test_")).items()}
    wanted = {key: value for key, value in wanted.items() if math.isfinite(value)}
    capsys.readouterr()
    evaluate_command(trained(name), [], as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert {"test_loss", *(f"test_{each}" for each in RUNS[name].get("metrics", ()))} <= wanted.keys()
    assert {key: found[key] for key in wanted} == pytest.approx(wanted, rel=1e-6)
    assert bool(found["inference"]) == (name != "parts")


def test_other_data_are_scored_with_their_classes_matched_by_name(capsys):
    from trained_tasks import reviews

    rows, run = reviews(seed_of_rows=1), trained("bert")
    classes = structlearn.predict(run, rows.remove_columns("label"))["class"]
    truth = np.array(rows.features["label"].int2str(list(rows["label"])))
    for swapped in (False, True):
        found = structlearn.evaluate(run, {"seed_of_rows": 1, "swapped": swapped})
        assert found["test_accuracy"] == pytest.approx((classes == truth).mean())
        assert found["test_f1"] == pytest.approx(f1_score(truth, classes, pos_label="good"))
    evaluate_command(run, [], as_json=False)
    assert "f1" in capsys.readouterr().out
    assert structlearn.evaluate(trained("stream"), {"samples": 30})["test_samples"] == 30


def test_texts_of_any_length_are_predicted_from_lists_and_json_lines_through_the_collate_function():
    run, texts = trained("gpt"), [[1, 2, 3]] * 12 + [[4], [5, 6, 7, 8, 9]]
    samples = [{"input_ids": each, "attention_mask": [1] * len(each)} for each in texts]
    Path("new.jsonl").write_text("\n".join(map(json.dumps, samples)), encoding="utf-16")
    found, model = structlearn.predict(run, samples), model_of(run)
    for row in (0, 12, 13):
        probability, best = model(torch.tensor([texts[row]])).logits[0].softmax(-1).max(-1)
        assert found["class"][row].tolist() == [*map(str, best.tolist()), *[""] * (5 - len(best))]
        assert found["probability"][row, : len(best)] == pytest.approx(probability.numpy(), rel=1e-4)
    predict_to_file(run, Path("new.jsonl"), Path("new.npz"), probabilities=False, encoding="utf-16")
    with np.load("new.npz") as arrays:
        np.testing.assert_equal(dict(arrays), found)
    own = structlearn.predict(run)
    known = own["target"] != ""
    assert (own["class"] == own["target"])[known].mean() == pytest.approx(structlearn.evaluate(run)["test_accuracy"])


def test_a_collate_function_that_needs_targets_gets_placeholders():
    data = {"name": f"{HERE}:token_pairs", "collate": f"{HERE}:pad_pairs", "batch_size": 8}
    run_rank(configured("bert", "pairs", data=data, model={"name": f"{HERE}:Bag"}), StopRequest())
    found = structlearn.predict("pairs", [[1, 2], [3, 4, 5]], probabilities=True)
    logits = model_of(Path("pairs"))(torch.tensor([[1, 2, 0], [3, 4, 5]]), torch.tensor([2, 3]))
    assert found["probabilities"] == pytest.approx(logits.softmax(-1).numpy())


@pytest.mark.parametrize(
    ("inputs", "words"),
    [
        ([{"input_ids": [1]}], "lacks 'attention_mask'"),
        ([{"input_ids": [1.5], "attention_mask": [1]}], "int64 cannot hold"),
        ([{"input_ids": [99], "attention_mask": [1]}], "fails on the inputs: IndexError"),
        ({"input_ids": [[1], [2]], "attention_mask": [[1]]}, "a row for each sample"),
        ([], "are none"),
        ("new.csv", r"give a \.jsonl file"),
    ],
)
def test_inputs_that_do_not_fit_are_refused(inputs, words):
    with pytest.raises(RunError, match=words):
        structlearn.predict(trained("bert"), inputs)


@pytest.mark.device_ci
def test_labels_masks_and_outputs_have_their_own_columns():
    rows, images = torch.randn(3, 5), torch.randn(3, 1, 6, 6)
    np.savez("rows.npz", x=rows.numpy())
    predict_to_file(trained("tags"), Path("rows.npz"), Path("tags.csv"), probabilities=False)
    with Path("tags.csv").open() as file:
        table = list(csv.DictReader(file))
    wanted = model_of(trained("tags"))(rows).sigmoid()[:, 2]
    assert [float(row["probability.2"]) for row in table] == pytest.approx(wanted.tolist())
    assert [row["prediction.2"] for row in table] == [str(int(each > 0.5)) for each in wanted]
    masks = structlearn.predict(trained("masks"), images)["mask"]
    np.testing.assert_equal(masks, model_of(trained("masks"))(images).argmax(1).numpy())
    assert structlearn.predict(trained("denoiser"))["restored"].shape[1:] == (64,)
    points = structlearn.predict(trained("stream"), {"x": rows[:, :2].numpy()}, probabilities=True)
    assert points["probabilities"] == pytest.approx(model_of(trained("stream"))(rows[:, :2]).softmax(-1).numpy())


@pytest.mark.usefixtures("onnx_registry_once")
@pytest.mark.parametrize(("name", "kind"), [("bert", "onnx"), ("gpt", "pt2")])
def test_an_export_takes_named_inputs_of_any_batch_and_length_and_returns_the_logits(name, kind):
    out = Path(f"{name}.{kind}")
    assert export_run(trained(name), kind, out).notes == ()
    if kind == "pt2":
        program = torch.export.load(out).module()
    else:
        session = pytest.importorskip("onnxruntime").InferenceSession(out)
        assert [each.shape for each in session.get_inputs()] == [["batch", "length"]] * 2

        def program(**inputs):
            return torch.from_numpy(session.run(["output"], {key: each.numpy() for key, each in inputs.items()})[0])

    for shape in ((1, 15), (5, 4)):
        inputs = {"input_ids": torch.randint(11, shape), "attention_mask": torch.ones(shape, dtype=torch.int64)}
        inputs["attention_mask"][0, -2:] = 0
        torch.testing.assert_close(program(**inputs), model_of(trained(name))(**inputs).logits)


def test_tied_weights_load_into_the_class_by_from_pretrained_and_into_another_run():
    from trained_tasks import gpt

    run, out = trained("gpt"), Path("exported/model.safetensors")
    export_run(run, "safetensors", out)
    own = gpt()
    own.load_state_dict(load_file(out))
    others = [
        built("gpt", f"from-{number}", model=RUNS["gpt"]["model"] | {"weights": str(source)}).model
        for number, source in enumerate((run, out))
    ]
    for model in (own, type(own).from_pretrained(out.parent), *others):
        torch.testing.assert_close(model.state_dict(), model_of(run).state_dict(), rtol=0, atol=0)


def test_a_model_is_exported_as_its_task_calls_it_or_only_as_weights():
    export_run(trained("denoiser"), "pt2", Path("denoiser.pt2"))
    inputs = torch.randn(7, 64), torch.rand(7)
    torch.testing.assert_close(torch.export.load("denoiser.pt2").module()(*inputs), model_of(Path("denoiser"))(*inputs))
    with pytest.raises(RunError, match="calls only parts of the model"):
        export_run(trained("parts"), "pt2", Path("parts.pt2"))
    export_run(trained("parts"), "safetensors", Path("parts.safetensors"))
    torch.testing.assert_close(load_file("parts.safetensors"), dict(model_of(Path("parts")).state_dict()))


@pytest.mark.parametrize("name", ["task", "stream", "denoiser"])
def test_diagnostics_refuse_trees_and_custom_tasks(name):
    with pytest.raises(ConfigError, match="spectrum needs a model from one tensor to one tensor"):
        RunSpectra(trained(name))
