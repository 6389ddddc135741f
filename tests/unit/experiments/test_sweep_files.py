"""The experiments that are sweep files are valid, and so are the data that they share."""

import gzip
from pathlib import Path

import numpy as np
import pytest

from experiments._shared import half_size
from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.jobs.sweep.file.expansion import build_run, load_sweep_source

EXPERIMENTS = Path(__file__).parents[3] / "experiments"
FILES = sorted(file for script in EXPERIMENTS.rglob("run.sh") for file in script.parent.glob("*.yaml"))


@pytest.mark.parametrize("file", FILES, ids=lambda file: f"{file.parent.name}-{file.stem}")
def test_each_variant_gives_a_valid_run_and_has_three_seeds(file, monkeypatch):
    monkeypatch.chdir(file.parent)
    source = load_sweep_source(file, defer_inputs=True)
    one_of_each = {each.variant.name: each for each in source.combinations()}
    runs = [build_run(source, each, latest_defaults_version()) for each in one_of_each.values()]
    assert {run.variant.name for run in runs} == source.file.sweep.variants.keys()
    more_seeds = {"speedups": 10, "auto_suite": 5}  # the first draws its threes, and the second has noisy tasks
    assert source.file.sweep.seeds == more_seeds.get(file.parent.name, 3)


def test_halved_splits_are_disjoint_and_scaled_by_the_training_images(tmp_path):
    pixels = np.random.default_rng(0).integers(256, size=(9, 28, 28), dtype=np.uint8)
    for part in ("train", "t10k"):
        (tmp_path / f"{part}-images-idx3-ubyte.gz").write_bytes(gzip.compress(bytes(16) + pixels.tobytes()))
        (tmp_path / f"{part}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(bytes(8) + bytes(range(9))))
    splits = half_size.fashion_mnist(str(tmp_path), n_train=4, n_valid=3, n_test=2)
    assert [classes.tolist() for _, classes in splits.values()] == [[0, 1, 2, 3], [4, 5, 6], [0, 1]]
    halves = pixels.reshape(9, 1, 14, 2, 14, 2).mean((3, 5))
    expected = (halves[4:7] - halves[:4].mean()) / halves[:4].std(ddof=1)
    np.testing.assert_allclose(splits["valid"][0], expected, atol=1e-5)
