"""A trained model gets what its training gave it, whatever the dtype, column order or numbering of classes."""

import sys
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import Subset

from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.prediction_files import PredictionBatches, write_batches
from structlearn.hpc.trained.predictions import predict, predict_batches
from structlearn.hpc.trained.score_samples import evaluate
from tests.support.with_sgd import resolve_with_sgd

N = 120
PIXELS = np.random.default_rng(0).integers(0, 256, (N, 2, 3)).astype(np.uint8)
KINDS = np.digitize(PIXELS[:, 0, 0], [85, 170])
NAMES = ["dark", "grey", "light"]
TOKENS = PIXELS[:, 0].astype(np.int64) % 7
FRAME = pd.DataFrame(PIXELS[:, 0] / 7, columns=["a", "b", "c"])
SUMS = pd.DataFrame({"p": FRAME["a"] + 100, "q": -3 * FRAME["b"]})
SHOPS = pd.DataFrame(
    {
        "shop": [NAMES[kind] for kind in KINDS],
        "size": [["0.10", "1.50"][i % 2] for i in range(N)],
        "day": [f"2024-03-{1 + i % 28:02}" for i in range(N)],
        "time": 1_700_000_000_000 + np.arange(N),
    }
)


class ByIndex:
    def __init__(self, inputs: Any, targets: Any, **attributes: Any) -> None:
        self.inputs, self.targets = inputs, targets
        vars(self).update(attributes)

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> Any:
        return self.inputs[index], self.targets[index]


SAMPLES: dict[str, Any] = {
    "bytes": (PIXELS, KINDS),
    "scaled": (PIXELS / 255, KINDS),
    "floats": (PIXELS.astype(np.float32), KINDS),
    "tokens": (TOKENS, TOKENS[:, ::-1]),
    "frame": (FRAME, SUMS),
    "named": Subset(ByIndex(PIXELS, KINDS, classes=NAMES), range(N)),  # type: ignore[arg-type]
}
Run = Callable[[str], Path]


@pytest.fixture(scope="module")
def run_of(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """The folder of a finished run; each is trained once."""
    folder, module = tmp_path_factory.mktemp("inputs"), ModuleType("my_samples")
    module.load = lambda which: SAMPLES[which]  # type: ignore[attr-defined]
    pd.concat([SHOPS, SUMS], axis=1).to_csv(folder / "shops.csv", index=False)
    SHOPS[["time", "shop"]].to_csv(folder / "times.csv", index=False)
    for part in ("train", "valid", "test"):
        (folder / f"{part}.txt").write_text("abc dab " * 40)
    shops = {"task": "regression", "target": ["p", "q"], "columns": {"categorical": ["size"]}}
    others = {
        "shops": {"name": "tabular", "root": str(folder / "shops.csv"), **shops},
        "times": {"name": "tabular", "root": str(folder / "times.csv")},
        "text": {"name": "text", "root": str(folder), "length": 3},
    }

    def find(name: str) -> Path:
        if not (folder / name).exists():
            model = {"name": "lstm", "hidden": 4} if name in {"tokens", "text"} else {"name": "mlp", "widths": [8]}
            data = others.get(name, {"name": "my_samples:load", "which": name})
            config = resolve_with_sgd({"epochs": 1, "model": model, "data": data, "run_dir": str(folder / name)})
            assert run_rank(config, StopRequest(), progress="none") == 0
        return folder / name

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "my_samples", module)
        yield find


def outputs(run_dir: Path, inputs: Any) -> Any:
    found = predict(run_dir, inputs, probabilities=True)
    return found.get("prediction", found.get("probabilities"))


def loss(run_dir: Path, samples: Any) -> float:
    SAMPLES["other"] = samples
    return evaluate(run_dir, {"which": "other", "overlap": "allow"})["test_loss"]


@pytest.mark.parametrize("name", ["bytes", "floats", "tokens"])
def test_equal_values_give_equal_results_in_any_dtype(name: str, run_of: Run) -> None:
    inputs, targets = (each[:30] for each in SAMPLES[name])
    run_dir = run_of(name)
    right, score = outputs(run_dir, inputs), loss(run_dir, (inputs, targets))
    tensors = torch.tensor(inputs, dtype=torch.bfloat16, requires_grad=True)
    for given in (*map(inputs.astype, ("u1", ">i2", "u4", "i8", "f2", "f8")), inputs.tolist(), tensors, list(tensors)):
        assert np.array_equal(outputs(run_dir, given), right)
    for dtype in ("u1", "i8", "f8"):
        assert loss(run_dir, (inputs.astype(dtype), targets)) == pytest.approx(score)
        assert loss(run_dir, ByIndex(inputs.astype(dtype), targets)) == pytest.approx(score)


@pytest.mark.parametrize(("name", "other", "note"), [("bytes", "scaled", "multiplied"), ("scaled", "bytes", "divided")])
def test_pixels_are_converted_between_bytes_and_fractions(
    name: str, other: str, note: str, run_of: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    run_dir, same, given = run_of(name), SAMPLES[name][0][:30], SAMPLES[other][0][:30]
    right, score = outputs(run_dir, same), loss(run_dir, (same, KINDS[:30]))
    assert "255" not in capsys.readouterr().err
    assert outputs(run_dir, given) == pytest.approx(right)
    assert f"{note} by 255" in capsys.readouterr().err
    assert loss(run_dir, (given, KINDS[:30])) == pytest.approx(score)
    assert loss(run_dir, ByIndex(given, KINDS[:30])) == pytest.approx(score)


@pytest.mark.parametrize(
    ("name", "inputs"),
    [("bytes", PIXELS / 300), ("bytes", (PIXELS - 128.0) / 74), ("bytes", PIXELS * 256.0), ("scaled", PIXELS * 0.9)],
)
def test_inputs_on_another_scale_are_refused(name: str, inputs: Any, run_of: Run) -> None:
    with pytest.raises(ConfigError, match="scale of training"):
        predict(run_of(name), inputs)
    with pytest.raises(ConfigError, match="scale of training"):
        loss(run_of(name), (inputs, KINDS))


@pytest.mark.parametrize(("name", "white"), [("bytes", 255), ("scaled", 1)])
def test_noisy_inputs_are_scored(name: str, white: int, run_of: Run) -> None:
    noise = np.random.default_rng(1).normal(size=PIXELS.shape)
    assert np.isfinite(loss(run_of(name), (white * (PIXELS / 255 + noise), KINDS)))


def test_the_columns_of_a_custom_frame_are_found_by_name(run_of: Run, tmp_path: Path) -> None:
    run_dir, mixed = run_of("frame"), FRAME[["c", "a", "b"]]
    mixed.to_csv(tmp_path / "x.csv", index=False)
    for given in (mixed.assign(note="x"), tmp_path / "x.csv", mixed.to_dict("records")):
        assert np.array_equal(outputs(run_dir, given), outputs(run_dir, FRAME.to_numpy()))
    assert loss(run_dir, (mixed[:30], SUMS[["q", "p"]][:30])) == loss(run_dir, (FRAME[:30], SUMS[:30]))
    with pytest.raises(ConfigError, match="lack the column 'b'"):
        predict(run_dir, FRAME.rename(columns={"b": "d"}))


def test_the_cells_of_a_table_may_have_any_type(run_of: Run) -> None:
    run_dir = run_of("shops")
    typed = SHOPS.astype({"shop": "category", "size": "float32", "day": "datetime64[s]", "time": "Int64"})
    right = outputs(run_dir, run_dir.parent / "shops.csv")
    records = SHOPS.iloc[:, ::-1].to_records(index=False)
    for given in (typed.iloc[:, ::-1], SHOPS.to_numpy(), SHOPS.to_numpy().tolist(), SHOPS.to_dict("list"), records):
        assert np.array_equal(outputs(run_dir, given), right)


def test_a_single_column_keeps_its_offset(run_of: Run) -> None:
    run_dir = run_of("times")
    for given in (SHOPS["time"], SHOPS["time"].tolist()):
        assert np.array_equal(outputs(run_dir, given), outputs(run_dir, run_dir.parent / "times.csv"))


def test_the_targets_of_a_regression_are_matched_by_name(run_of: Run, tmp_path: Path) -> None:
    run_dir, root = run_of("shops"), tmp_path / "new.csv"
    pd.concat([SUMS[["q", "p"]], SHOPS, SUMS["p"].rename("r")], axis=1)[:30].to_csv(root, index=False)
    right = ((outputs(run_dir, root) - SUMS[:30].to_numpy()) ** 2).mean()
    for target in (["p", "q"], ["q", "p"], ["q", "r"]):
        found = evaluate(run_dir, {"root": str(root), "target": target, "overlap": "allow"})
        assert found["test_loss"] == pytest.approx(right, rel=1e-4)


def test_a_file_with_the_same_numbers_but_another_meaning_is_other_data(run_of: Run, tmp_path: Path) -> None:
    SHOPS[["time", "shop"]].assign(time=SHOPS["time"] + 50).to_csv(tmp_path / "later.csv", index=False)
    assert evaluate(run_of("times"), {"root": str(tmp_path / "later.csv"), "overlap": "allow"})["test_samples"] == N


def test_only_the_classes_of_the_scored_files_matter(run_of: Run, tmp_path: Path) -> None:
    SHOPS[["time", "shop"]][:9].assign(shop="new").to_csv(tmp_path / "train.csv", index=False)
    SHOPS[["time", "shop"]].to_csv(tmp_path / "test.csv", index=False)
    right = (predict(run_of("times"), SHOPS)["class"] == SHOPS["shop"]).mean()
    found = evaluate(run_of("times"), {"root": str(tmp_path), "overlap": "allow"})
    assert found["test_accuracy"] == pytest.approx(right)


def test_a_text_is_scored_in_the_vocabulary_of_the_model(run_of: Run, tmp_path: Path) -> None:
    (tmp_path / "train.txt").write_text("A new text")
    for part in ("valid", "test"):
        (tmp_path / f"{part}.txt").write_text("abc dab " * 40)
    assert evaluate(run_of("text"), {"root": str(tmp_path)}) == evaluate(run_of("text"))
    with pytest.raises(ConfigError, match=r"have 5 at \[0, 1\], but the characters .* from 0 to 4"):
        predict(run_of("text"), [[1, 5, 2]])


@pytest.mark.parametrize("kinds", [[2, 1, 0], [1, 2], [1]])
def test_other_datasets_are_scored_by_their_class_names(kinds: list[int], run_of: Run) -> None:
    run_dir, rows = run_of("named"), np.isin(KINDS, kinds)
    right = -np.log(outputs(run_dir, PIXELS[rows])[np.arange(rows.sum()), KINDS[rows]]).mean()
    other = ByIndex(PIXELS[rows], [kinds.index(kind) for kind in KINDS[rows]], classes=[NAMES[kind] for kind in kinds])
    assert loss(run_dir, other) == pytest.approx(right, rel=1e-5)


def test_the_samples_of_the_run_with_other_class_names_are_other_data(run_of: Run) -> None:
    right = -np.log(outputs(run_of("named"), PIXELS)[np.arange(N), 2 - KINDS]).mean()
    assert loss(run_of("named"), ByIndex(PIXELS, KINDS, classes=NAMES[::-1])) == pytest.approx(right, rel=1e-5)


def test_a_model_that_knows_numbers_only_takes_named_classes_by_number(run_of: Run) -> None:
    named = ByIndex(PIXELS[:30], KINDS[:30], classes=NAMES)
    assert loss(run_of("bytes"), named) == pytest.approx(loss(run_of("bytes"), (PIXELS[:30], KINDS[:30])))


@pytest.mark.parametrize("ending", ["csv", "npz"])
def test_files_of_several_batches_hold_all_predictions(ending: str, run_of: Run, tmp_path: Path) -> None:
    inputs, out = np.tile(PIXELS, (5, 1, 1)), tmp_path / f"out.{ending}"
    write_batches(predict_batches(run_of("named"), inputs, probabilities=True), out)
    found = dict(np.load(out)) if ending == "npz" else pd.read_csv(out)
    shares = found["probabilities"] if ending == "npz" else found[[f"probabilities.{name}" for name in NAMES]]
    assert np.allclose(shares, np.tile(outputs(run_of("named"), PIXELS), (5, 1)), atol=1e-6)
    assert found["sample"].tolist() == list(range(5 * N))
    assert found["class"].tolist() == [NAMES[i] for i in np.argmax(shares, axis=1)]


@pytest.mark.parametrize("ending", ["csv", "npz"])
def test_the_memory_for_writing_does_not_grow_with_the_rows(ending: str, tmp_path: Path) -> None:
    def peak(count: int) -> int:
        batches = ({"sample": np.arange(4), "probabilities": np.zeros((4, 300))} for _ in range(count))
        tracemalloc.start()
        try:
            write_batches(PredictionBatches(4 * count, np.arange(300), batches), tmp_path / f"out.{ending}")
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(60) < peak(2) + 60 * 4 * 300 * 8 / 5


def test_an_ignored_target_is_written_as_empty(run_of: Run) -> None:
    unlabelled = np.arange(N) % 4 == 0
    SAMPLES["partly"] = {"train": (PIXELS, KINDS), "test": (PIXELS, np.where(unlabelled, -100, KINDS))}
    assert predict(run_of("partly"))["target"].tolist() == np.where(unlabelled, "", KINDS.astype(str)).tolist()
