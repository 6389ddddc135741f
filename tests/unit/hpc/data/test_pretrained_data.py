"""A run that starts from `weights: RUN` keeps that run's split, input scaling, columns and classes."""

import shutil
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import cv2
import numpy as np
import pandas as pd
import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.utils.data import Dataset, random_split

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.data.sample_hashing import hash_rows
from structlearn.hpc.data.trees import pair_samples
from structlearn.hpc.engine import Engine
from structlearn.hpc.rank import run_rank
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.run import build_components
from structlearn.hpc.run_folder import INHERITED_FILE, SAMPLES_FILE
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from structlearn.hpc.trained.predictions import predict
from structlearn.hpc.trained.score_samples import evaluate
from structlearn.hpc.trained.trained_model import TrainedModel
from tests.support.with_sgd import resolve_with_sgd

MLP = {"name": "mlp", "widths": [8]}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(sys.modules, "custom", ModuleType("custom"))
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def configure(name, data, weights=None, model=MLP, **keys):
    """A run with weights has the rate 0 and another seed: it ends with the model that it starts from."""
    if weights is not None:
        model, keys = model | {"weights": weights}, {"seed": 1, "optimizer": {"name": "sgd", "lr": 0.0}} | keys
    return resolve_with_sgd({"run_dir": name, "epochs": 1, "data": {"batch_size": 8} | data, "model": model} | keys)


@pytest.fixture
def fit(capsys):
    """Train a run, and return what it printed."""

    def train(*arguments, **keys):
        capsys.readouterr()
        assert run_rank(configure(*arguments, **keys), StopRequest(), progress="none") == 0
        return capsys.readouterr().err

    return train


def table(name, frame, **keys):
    frame.to_csv(name, index=False)
    return {"name": "tabular", "root": name, **keys}


def rows(count, start=0):
    """Rows whose first column is their number."""
    rng = np.random.default_rng(start)
    labels = rng.choice(["no", "yes"], count)
    return pd.DataFrame({"id": np.arange(start, start + count) + 0.5, "x": rng.normal(size=count), "label": labels})


def split_of(run):
    """The first input of each sample, by part."""
    trained = TrainedModel(Path(run))
    dataset = trained.data(trained.config.data)
    parts = (part.read_examples(10**6)[0] for part in dataset.parts().values())
    train, valid, test = (set(inputs.flatten(1)[:, 0].tolist()) for inputs in parts)
    return SimpleNamespace(train=train, valid=valid, test=test, held=valid | test)


# --- the split ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("train_size", [None, 40])
@pytest.mark.parametrize("source", ["run", "export", "earlier version"])
def test_another_seed_keeps_the_split(source, train_size, fit, tmp_path):
    data = table("rows.csv", rows(200), train_size=train_size)
    fit("first", data)
    if source == "export":
        export_run(tmp_path / "first", "safetensors", tmp_path / "first.safetensors")
    if source == "earlier version":
        (tmp_path / "first" / SAMPLES_FILE).unlink()
    said = fit("second", data, "first.safetensors" if source == "export" else "first")
    assert split_of("second") == split_of("first")
    assert "the split follows that of first" in said
    assert evaluate("second")["test_loss"] == pytest.approx(evaluate("first")["test_loss"], rel=1e-5)


def test_a_table_that_has_grown_and_was_shuffled_holds_out_old_and_new_rows(fit):
    old = rows(200)
    fit("first", table("rows.csv", old))
    first = split_of("first")
    fit("second", table("rows.csv", pd.concat([old, rows(100, 200)]).sample(frac=1, random_state=0)), "first")
    second = split_of("second")
    assert (len(second.train), len(second.valid), len(second.test)) == (216, 24, 60)
    assert first.test < second.test
    assert first.valid < second.valid
    assert first.train < second.train


@pytest.mark.parametrize("change", [{"test": 0.4}, {"test": 0.1, "validation": 0.3}, {"train_size": 50}])
def test_other_fractions_hold_out_no_sample_that_was_trained_on(change, fit):
    data = table("rows.csv", rows(200))
    fit("first", data)
    fit("second", data | change, "first")
    first, second = split_of("first"), split_of("second")
    assert second.test
    assert second.test <= first.test
    assert not second.held & first.train


def test_samples_stay_trained_on_through_a_chain_of_runs(fit):
    everything = rows(400)
    fit("first", table("a.csv", everything[:200]))
    fit("second", table("b.csv", everything[200:]), "first")
    fit("third", table("all.csv", everything), "second", seed=2)
    assert not split_of("third").held & (split_of("first").train | split_of("second").train)


def test_trained_rows_are_left_out_of_a_test_file(fit, tmp_path):
    everything = rows(200)
    fit("first", table("all.csv", everything))
    (tmp_path / "parts").mkdir()
    table("parts/train.csv", everything[:140])
    table("parts/test.csv", everything[140:])
    said = fit("second", {"name": "tabular", "root": "parts"}, "first")
    first = split_of("first")
    assert split_of("second").test == set(everything["id"][140:]) - first.train
    assert f"{sum(value > 140 for value in first.train)} of the 60 test samples; they are left out" in said


def test_a_run_is_refused_if_only_trained_samples_are_left_to_test_on(fit):
    data = table("rows.csv", rows(200))
    fit("first", data | {"test": 0, "validation": 0})
    with pytest.raises(ConfigError, match="first was trained on the inputs of 16 of the 16 validation samples"):
        build_components(configure("second", data, "first"), SingleProcess(), StopRequest(), print)
    fit("second", data | {"overlap": "allow"}, "first")
    assert len(split_of("second").test) == 40


def taught_by(teacher):
    return {"regularizers": [{"name": "distill", "teacher": teacher}], "seed": 1}


def test_a_student_has_the_split_of_its_teacher_also_once_that_is_gone(fit):
    data = table("rows.csv", rows(200).assign(shop=["a", "b", "c", "d"] * 50), target="label")
    fit("first", data)
    said = fit("student", data, **taught_by("first"))
    expected = split_of("first")
    shutil.rmtree("first")
    assert split_of("student") == expected
    assert "matched by position" not in said


def test_weights_and_a_teacher_of_different_splits_are_refused(fit):
    data = table("rows.csv", rows(200))
    fit("first", data)
    fit("teacher", data, seed=2)
    with pytest.raises(ConfigError, match=r"teacher was trained on .* samples of first"):
        build_components(
            configure("second", data, "first", **taught_by("teacher")), SingleProcess(), StopRequest(), print
        )
    fit("second", data | {"overlap": "allow"}, "first", **taught_by("teacher"))
    assert split_of("second").test == split_of("first").test - split_of("teacher").train


def test_an_export_is_refused_on_its_grown_table(fit, tmp_path):
    fit("first", table("rows.csv", rows(200)))
    export_run(tmp_path / "first", "safetensors", tmp_path / "first.safetensors")
    data = table("rows.csv", rows(250))
    with pytest.raises(ConfigError, match="folder of its run"):
        build_components(configure("second", data, "first.safetensors"), SingleProcess(), StopRequest(), print)
    said = fit("second", data | {"overlap": "allow"}, "first.safetensors")
    assert "not known which samples first.safetensors was trained on" in said


def test_an_export_is_refused_on_more_samples_of_its_function(fit, tmp_path):
    sys.modules["custom"].first = lambda count: (torch.arange(2.0 * count).view(-1, 2), torch.arange(count) % 2)
    fit("first", {"name": "custom:first", "count": 100})
    export_run(tmp_path / "first", "safetensors", tmp_path / "first.safetensors")
    grown = configure("second", {"name": "custom:first", "count": 120}, "first.safetensors")
    with pytest.raises(ConfigError, match="folder of its run"):
        build_components(grown, SingleProcess(), StopRequest(), print)
    fit("second", {"name": "custom:first", "count": 100}, "first.safetensors")
    assert split_of("second") == split_of("first")


def test_new_rows_with_none_of_the_trained_categories_need_a_key(fit):
    frame = rows(100).assign(sex=["male", "female"] * 50)
    fit("first", table("rows.csv", frame, target="label"))
    new = rows(20, 200).assign(sex=["M", "F"] * 10)
    new.to_csv("new.csv", index=False)
    for refused in (lambda: predict("first", new), lambda: evaluate("first", {"root": "new.csv"})):
        with pytest.raises(RunError, match=r"data\.new_categories"):
            refused()
    found = predict("first", "new.csv", new_categories="allow")
    assert found["probability"].tolist() == predict("first", new.assign(sex="other"))["probability"].tolist()
    scores = evaluate("first", {"root": "new.csv", "new_categories": "allow"})
    assert scores["test_accuracy"] == pytest.approx((found["class"] == new["label"]).mean())


def test_unrelated_samples_are_split_by_the_seed(fit):
    fit("first", table("a.csv", rows(200)))
    data = table("b.csv", rows(150, 1000))
    said = fit("second", data, "first")
    fit("alone", data, seed=1)
    assert split_of("second") == split_of("alone")
    assert "split" not in said


def numbers_of(run):
    """The samples of each part, by their place in the data."""
    trained = TrainedModel(Path(run))
    return [set(index.tolist()) for index in trained.data(trained.config.data).split.indices]


@pytest.mark.parametrize(
    ("edit", "keys"),
    [
        (lambda frame: frame.assign(x=frame["x"].clip(-0.7, 0.7)), {}),
        (lambda frame: frame.round(2), {"test": 0.3}),
        (lambda frame: frame.round(2).assign(label=frame["label"].to_numpy()[::-1]), {}),
    ],
    ids=["some values", "another fraction", "other labels"],
)
def test_edited_samples_keep_their_parts(edit, keys, fit):
    fit("first", table("rows.csv", rows(200)))
    said = fit("second", table("edited.csv", edit(rows(200)), **keys), "first")
    assert numbers_of("second")[2] == numbers_of("first")[2]
    assert numbers_of("second")[1] <= numbers_of("first")[1]
    assert "matched by position" in said


@pytest.mark.parametrize("rounded", [True, False])
def test_it_is_said_if_new_samples_may_be_edited_ones(rounded, fit):
    fit("first", table("rows.csv", rows(200)))
    grown = pd.concat([rows(200), rows(50, 200)])
    said = fit("second", table("grown.csv", grown.round(2) if rounded else grown), "first")
    assert ("are taken to be new to first" in said) == rounded


def test_another_function_draws_its_split_from_the_same_seed(fit):
    def parts(scale):
        whole = [(inputs * scale, target) for inputs, target in map(Numbered().__getitem__, range(200))]
        return dict(zip(("train", "test"), random_split(whole, [150, 50]), strict=True))

    sys.modules["custom"].plain, sys.modules["custom"].doubled = lambda: parts(1), lambda: parts(2)
    fit("first", {"name": "custom:plain"})
    fit("second", {"name": "custom:doubled"}, "first")
    assert split_of("second").test == {2 * value for value in split_of("first").test}


def test_the_columns_of_a_custom_frame_are_matched_by_name(fit):
    inputs = pd.DataFrame(np.random.default_rng(0).normal(size=(100, 2)), columns=["a", "b"])
    targets = pd.DataFrame({"p": inputs["a"], "q": 100 + inputs["b"]})
    sys.modules["custom"].frames = lambda step: (inputs.iloc[:, ::step], targets.iloc[:, ::step])
    rate = {"optimizer": {"name": "sgd", "lr": 0.01}}
    fit("first", {"name": "custom:frames", "step": 1}, **rate)
    fit("second", {"name": "custom:frames", "step": -1}, "first")
    first, second = (predict(run, inputs)["prediction"] for run in ("first", "second"))
    np.testing.assert_allclose(second[:, ::-1], first, atol=1e-4)


def test_pixels_as_floats_are_scaled_as_the_bytes_were(fit):
    pixels = np.random.default_rng(0).integers(0, 256, (60, 1, 2, 2), np.uint8)
    sys.modules["custom"].pixels = lambda kind: (pixels.astype(kind), np.arange(60) % 2)
    fit("first", {"name": "custom:pixels", "kind": "uint8"})
    fit("second", {"name": "custom:pixels", "kind": "float32"}, "first")
    assert evaluate("second")["test_loss"] == pytest.approx(evaluate("first")["test_loss"])
    with pytest.raises(ConfigError, match="give them on the scale of training"):
        predict("first", (pixels - 128.0) / 64)


def test_images_that_were_not_normalized_stay_so(fit, tmp_path):
    for number in range(30):
        (tmp_path / "images" / str(number % 2)).mkdir(parents=True, exist_ok=True)
        cv2.imwrite(f"images/{number % 2}/{number}.png", np.full((8, 8, 3), 8 * number, np.uint8))
    data = {"name": "images", "root": "images", "size": 8}
    fit("first", data | {"normalize": "none"}, optimizer={"name": "sgd", "lr": 1e-6})
    fit("second", data, "first")
    assert evaluate("second")["test_loss"] == pytest.approx(evaluate("first")["test_loss"])


def test_arrays_of_16_bits_are_scaled_as_the_files_were(fit, tmp_path, capsys):
    pixels = np.random.default_rng(0).integers(0, 4096, (30, 8, 8), np.uint16)
    for number, each in enumerate(pixels):
        (tmp_path / "images" / str(number % 2)).mkdir(parents=True, exist_ok=True)
        cv2.imwrite(f"images/{number % 2}/{number}.png", each)
    fit("first", {"name": "images", "root": "images", "size": 8, "centre": 1.0}, optimizer={"name": "sgd", "lr": 1e-4})
    expected = predict("first", "images/0/0.png")["probability"]
    for kind in ("uint16", "int64", "float64"):
        inputs = pixels[:1, None].repeat(3, axis=1).astype(kind)
        assert predict("first", inputs)["probability"] == pytest.approx(expected)
    assert "the inputs are scaled with 0 as black and 4095 as white" in capsys.readouterr().err


def test_a_column_that_the_weights_lack_is_named(fit):
    data = table("rows.csv", rows(100))
    fit("first", data | {"columns": {"ignore": ["id"]}})
    assert "left out id (model.weights has no inputs" in fit("second", data, "first")


def test_equal_inputs_are_no_leak(fit):
    """Four distinct rows: every test sample has the inputs of a training sample."""
    frame = rows(200).assign(id=np.arange(200) % 2, x=np.arange(200) // 2 % 2)
    data = table("rows.csv", frame, train_size=100)
    fit("first", data)
    assert "was trained on" not in fit("second", data, "first")
    assert predict("second")["target"].tolist() == predict("first")["target"].tolist()


@pytest.mark.parametrize("listed", [True, False])
def test_evaluate_says_how_many_of_other_samples_were_trained_on(listed, fit, capsys, tmp_path):
    fit("first", table("rows.csv", rows(200)))
    if not listed:
        (tmp_path / "first" / SAMPLES_FILE).unlink()
    evaluate("first", table("new.csv", rows(50, 1000)))
    assert "trained on" not in capsys.readouterr().err
    assert evaluate("first", {"test": 0.5})["test_samples"] == 56
    assert "144 of these 200 test samples were trained on" in capsys.readouterr().err
    trained = rows(200)[rows(200)["id"].isin(split_of("first").train)]
    mixed = evaluate("first", table("mixed.csv", pd.concat([trained[:2], rows(50, 1000)])))
    assert mixed["test_loss"] == pytest.approx(evaluate("first", {"root": "new.csv"})["test_loss"])
    with pytest.raises(ConfigError, match="144 of these 144"):
        evaluate("first", table("trained.csv", trained))
    assert evaluate("first", {"root": "trained.csv", "overlap": "allow"})["test_samples"] == 144


def test_copies_keep_their_parts_under_other_weights_and_in_evaluate(fit):
    data = table("rows.csv", pd.concat([rows(100), rows(100)[:40], rows(100)[:10]]))
    fit("first", data)
    fit("second", data, "first")
    first = split_of("first")
    assert first.train.isdisjoint(first.held)
    assert split_of("second") == first
    assert evaluate("first", table("once.csv", rows(100)))["test_samples"] == len(first.held)


class Numbered(Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, index):
        return torch.tensor([index + 0.5, index % 7]), index % 2


@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize("function", ["parts", "whole"])
def test_a_dataset_that_splits_itself_at_random(function, large, fit, monkeypatch):
    monkeypatch.setattr(pair_samples, "MAX_HASHED_SAMPLES", 10 if large else 1000)
    sys.modules["custom"].parts = lambda: dict(zip(("train", "test"), random_split(Numbered(), [150, 50]), strict=True))
    sys.modules["custom"].whole = Numbered
    fit("first", {"name": "custom:parts"})
    fit("second", {"name": f"custom:{function}"}, "first")
    first, second = split_of("first"), split_of("second")
    assert len(second.test) == {"parts": 50, "whole": 40}[function]
    assert second.test <= first.test
    assert not second.valid & first.train


def test_images_are_recognized_under_other_names(fit, tmp_path):
    rng = np.random.default_rng(0)
    for number in range(60):
        pixels = rng.integers(0, 255, (8, 8, 3), np.uint8)
        for path in (f"old/{number % 2}/{number}.png", f"new/{number % 2}/{rng.integers(10**9)}.png"):
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            cv2.imwrite(path, pixels)
    data = {"name": "images", "size": 8, "normalize": "channel"}
    fit("first", data | {"root": "old"})
    fit("second", data | {"root": "new"}, "first")
    assert sorted(predict("second")["probability"]) == pytest.approx(sorted(predict("first")["probability"]))


def test_a_run_resumes_with_its_split_when_the_weights_are_gone(fit, tmp_path):
    data, rate = table("rows.csv", rows(200)), {"optimizer": {"name": "sgd", "lr": 0.1}}
    fit("first", data | {"train_size": 100})
    fit("whole", data, "first", epochs=2, **rate)
    fit("parts", data, "first", **rate)
    shutil.rmtree("first")
    fit("parts", data, "first", epochs=2, **rate)
    assert evaluate("parts")["test_loss"] == evaluate("whole")["test_loss"]

    (tmp_path / "parts" / INHERITED_FILE).write_bytes(b"PK")
    with pytest.raises(RunError, match=r"inherited\.npz is damaged"):
        evaluate("parts")
    (tmp_path / "parts" / INHERITED_FILE).unlink()
    freeze_config(config := configure("parts", data, "first", epochs=2, **rate))
    engine = Engine(build_components(config, SingleProcess(), StopRequest(), lambda _: None))
    with pytest.raises(ConfigError, match=r"inherited\.npz is missing"):
        restore_checkpoint(engine, engine.components.checkpoints.load())


def test_keys_are_fixed_and_tell_rows_apart():
    pixels = torch.randint(2, (20_000, 64), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    found = hash_rows(pixels)
    assert len(np.unique(found)) == len(pixels.unique(dim=0))
    assert (hash_rows(pixels.double().view(-1, 8, 8)) == found).all()
    one, first_splitmix = 0x3F800000 ^ 0x3F80, 0xE220A8397B1DCDAF
    assert hash_rows(torch.tensor([[1.0, -0.0]])).tolist() == [one * first_splitmix % 2**64]


# --- scaling and columns -----------------------------------------------------------------------------------


def weather(count, low, high):
    rng = np.random.default_rng(count)
    frame = pd.DataFrame({"heat": rng.uniform(low, high, count), "town": rng.choice(["Graz", "Lyon", "Ulm"], count)})
    frame["wind"] = np.where(rng.random(count) < 0.1, np.nan, rng.uniform(0, 10, count))
    frame["time"] = 1.7e9 + rng.uniform(low, high, count)
    return frame.assign(noise=rng.normal(size=count), power=100 + 4 * frame["heat"])


CHANGES = {
    "narrower": lambda frame: frame,
    "columns reversed": lambda frame: frame[frame.columns[::-1]],
    "a category is absent": lambda frame: frame[frame["town"] != "Graz"],
    "a new category": lambda frame: frame.replace("Graz", "Bern"),
    "no missing cell": lambda frame: frame.dropna(),
    "a remark": lambda frame: frame.assign(remark=[f"row {'x' * i}" for i in range(len(frame))]),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_table_gives_the_model_the_inputs_that_it_was_trained_on(change, fit):
    fit("first", table("year.csv", weather(300, -10, 35), task="regression"))
    target = {"target": "power"} if change == "a remark" else {}
    fit("second", table("summer.csv", CHANGES[change](weather(120, 20, 30)), task="regression", **target), "first")
    first, second = (predict(run, "summer.csv")["prediction"] for run in ("first", "second"))
    np.testing.assert_allclose(second, first, rtol=1e-5)


def test_a_renamed_column_is_named(fit):
    fit("first", table("a.csv", rows(100)))
    said = fit("second", table("b.csv", rows(100).rename(columns={"x": "z"})), "first")
    assert "1 of the columns are not those of first and are matched by position ('z' for 'x')" in said


def test_a_former_input_as_target_is_no_input(fit):
    frame = weather(100, 0, 1)[["heat", "noise", "power"]]
    fit("first", table("a.csv", frame, task="regression"))
    fit("second", table("a.csv", frame, task="regression", target="heat"), "first")
    assert TrainedModel(Path("second")).about["columns"] == ["noise", "power"]


def arrays(scale=1.0, shift=0.0, count=100):
    x = torch.randn(count, 3, generator=torch.Generator().manual_seed(count))
    return x * scale + shift, torch.stack([50 + 9 * x[:, 0], x[:, 1]], 1)


@pytest.mark.parametrize(
    ("first", "second", "kept"),
    [
        ({"normalize": "channel"}, {"normalize": "channel", "scale": 0.5, "shift": 2}, True),
        ({"normalize": "channel", "shift": 5}, {"shift": 5}, True),
        ({}, {"normalize": "channel", "shift": 2}, True),
        ({"normalize": "channel"}, {"normalize": "channel", "scale": 1000}, False),
        ({"normalize": "channel", "scale": 60, "shift": 120}, {"scale": 0.2}, False),
    ],
)
def test_arrays_keep_the_scaling_unless_they_are_of_another_magnitude(first, second, kept, fit):
    sys.modules["custom"].arrays = arrays
    fit("first", {"name": "custom:arrays", **first})
    said = fit("second", {"name": "custom:arrays", "count": 80, **second}, "first")
    inputs = arrays(count=5)[0].numpy()
    assert (
        np.allclose(predict("second", inputs)["prediction"], predict("first", inputs)["prediction"], atol=1e-4) == kept
    )
    assert ("inputs are scaled as in first" if kept else "inputs are not scaled as in first") in said


def test_a_regression_that_ends_in_an_activation_keeps_its_predictions(fit):
    sys.modules["custom"].arrays = arrays
    sys.modules["custom"].model = lambda input_shape, outputs: nn.Sequential(
        nn.Linear(*input_shape, outputs), nn.Tanh()
    )
    model = {"name": "custom:model"}
    data = {"name": "custom:arrays", "standardize_targets": True}
    fit("first", data, model=model)
    fit("second", data | {"count": 30}, "first", model=model)
    inputs = arrays(count=5)[0].numpy()
    np.testing.assert_allclose(predict("second", inputs)["prediction"], predict("first", inputs)["prediction"], 1e-5)
    said = fit("third", {"name": "custom:arrays", "standardize_targets": False}, "first", model=model)
    assert "other units than this run's targets" in said


# --- classes and targets -----------------------------------------------------------------------------------


def log_odds(run, one, other):
    found = predict(run, "new.csv", probabilities=True)
    names = found["outputs"].tolist()
    return np.log(found["probabilities"][:, names.index(one)] / found["probabilities"][:, names.index(other)])


@pytest.mark.parametrize("classes", [["bee", "cat"], ["bee", "cat", "dog"], ["Ape", "ant", "Bee", "Cat"]])
def test_classes_keep_their_outputs_by_name(classes, fit):
    fit("first", table("old.csv", rows(120).assign(label=np.resize(["ant", "bee", "cat"], 120))))
    said = fit("second", table("new.csv", rows(120, 500).assign(label=np.resize(classes, 120))), "first")
    bee, cat = (name for name in classes if name.lower() in {"bee", "cat"})
    np.testing.assert_allclose(log_odds("second", bee, cat), log_odds("first", "bee", "cat"), atol=1e-4)
    assert "its outputs are matched by name" in said


def test_as_many_other_classes_get_a_new_output_layer(fit):
    fit("first", table("old.csv", rows(100)))
    said = fit("second", table("new.csv", rows(100, 500).replace({"no": "cold", "yes": "warm"})), "first")
    assert "all layers start from it but head" in said


def test_targets_keep_their_outputs_by_name(fit):
    data = table("new.csv", weather(200, 0, 30).assign(price=lambda frame: 1e6 + frame["noise"]), task="regression")
    ignore = {"columns": {"ignore": ["price"]}}
    fit("first", data | ignore | {"target": ["power", "noise"]})
    fit("second", data | {"target": ["price", "noise", "power"]}, "first")
    first, second = (predict(run, "new.csv")["prediction"] for run in ("first", "second"))
    np.testing.assert_allclose(second[:, :0:-1], first, rtol=1e-4, atol=1e-4)
    assert abs(second[:, 0] - 1e6).max() < 100


def test_characters_keep_their_embeddings_and_outputs(fit, tmp_path):
    for folder, text in (("old", "abc de " * 60), ("new", "be cd! " * 60)):
        (tmp_path / folder).mkdir()
        for part in ("train", "valid", "test"):
            (tmp_path / folder / f"{part}.txt").write_text(text[: len(text) - len(part)])
    model, data = {"name": "lstm", "hidden": 4, "embedding": 4, "layers": 1}, {"name": "text", "length": 5}
    fit("first", data | {"root": "old"}, model=model)
    fit("second", data | {"root": "new"}, "first", model=model)
    logits = []
    for run in ("first", "second"):
        trained = TrainedModel(tmp_path / run)
        tokens = [trained.about["labels"].index(character) for character in "bed c"]
        logits.append(trained.model(torch.tensor([tokens], device=DEVICE))[..., tokens])
    torch.testing.assert_close(*logits)
