"""Changed data outdate a run, a copy of them does not, and no mean holds two versions."""

import os
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from structlearn import analysis
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.tables import group_table
from structlearn.hpc.code_copy import data_checksums
from structlearn.hpc.code_copy.data_checksums import data_checksum
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.whole_scores import score_other_models
from structlearn.jobs.clusters import backends
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.submit import submit_sweep

TRAINING = {
    "epochs": 1, "model": {"name": "mlp", "widths": [4]}, "optimizer": {"name": "sgd", "lr": 0.1},
    "data": {"name": "tabular", "root": "table.csv"},
}  # fmt: skip
FUNCTIONS = """
import os, h5py, numpy as np

def labelled(inputs):
    return inputs.astype("float32"), np.arange(len(inputs)) % 2

def opened():
    return labelled(np.load("inputs.npy"))

def named(path):
    with h5py.File(path) as file:
        return labelled(file["inputs"][:])

def unseen():
    return labelled(np.random.default_rng(int(os.environ["DATA_VERSION"])).random((60, 2)))

def grown():
    return labelled(np.random.default_rng(0).random((60 + 10 * int(os.environ["DATA_VERSION"]), 2)))

def relabelled():
    return np.random.default_rng(0).random((60, 2), "float32"), (np.arange(60) + int(os.environ["DATA_VERSION"])) % 2

def measured(form):
    import torch

    inputs, targets = torch.arange(120.0).view(60, 2).cos(), torch.arange(60.0).view(60, 1).sin()
    targets[17] += int(os.environ["DATA_VERSION"])
    if form == "arrays":
        return inputs, targets
    return torch.utils.data.Subset(list(zip(inputs, targets)), range(60))

def drawn():
    return labelled(np.random.rand(60, 2))

def flipped(probability, as_pairs=False, has_generator=False):
    import torch

    draw = np.random.default_rng(np.random.randint(2**31)).random if has_generator else lambda: torch.rand(())

    class Flipped(torch.utils.data.Dataset):
        def __len__(self):
            return 20_001

        def __getitem__(self, index):
            inputs = torch.tensor([index / 20_000, -1.0])
            inputs = inputs.flip(0) if draw() < probability else inputs
            return (inputs, index % 2) if as_pairs else {"x": inputs, "labels": index % 2}

    return Flipped()

def sharded():
    import random, torch

    class Shards(torch.utils.data.IterableDataset):
        def __iter__(self):
            for shard in random.sample(range(2), 2):
                yield from zip(*labelled(np.random.default_rng(shard).random((300, 2))))

    valid, test = (list(zip(*labelled(np.random.default_rng(seed).random((20, 2))))) for seed in (8, 9))
    return {"train": Shards(), "valid": valid, "test": test}
"""
SCRIPT = """
import sys, structlearn
score = float(open({source}).read())
open(sys.argv[2], "a").write(f"{{score}}\\n")
structlearn.job().log(epoch=1, valid_accuracy=score, test_accuracy=score)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, cold):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("PYTHONPATH", cold["PYTHONPATH"])
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    Path("own_data.py").write_text(FUNCTIONS)
    yield
    sys.modules.pop("own_data", None)


def write_data(version):
    import h5py

    inputs = np.random.default_rng(version).random((60, 2))
    rows = [f"{first:.3f},{second:.3f},{'ab'[row % 2]}\n" for row, (first, second) in enumerate(inputs)]
    Path("table.csv").write_text("".join(["dose,pulse,state\n", *rows]))
    np.save("inputs.npy", inputs)
    with h5py.File("inputs.h5", "w") as file:
        file["inputs"] = inputs


def submit(values, seeds, **options):
    Path("sweep.yaml").write_text(yaml_io.dump_yaml({"run_dir": "runs", "sweep": {"seeds": seeds}} | values))
    return submit_sweep(Path("sweep.yaml"), [], "debug", dry_run=False, as_json=False, **options)


def averaged_seeds(source="runs"):
    return list(load_comparison(source, with_failed=True).seeds)


@pytest.mark.parametrize(
    ("data", "file"),
    [
        (TRAINING["data"], "table.csv"),
        ({"name": "own_data:opened"}, "inputs.npy"),
        ({"name": "own_data:named", "path": "inputs.h5"}, "inputs.h5"),
    ],
)
def test_changed_data_outdate_a_run_and_touched_ones_do_not(data, file, capsys):
    values = TRAINING | {"data": data}
    write_data(0)
    submit(values, 1)
    os.utime(file)
    Path("unused.csv").write_text("1")
    submit(values, 2)
    assert averaged_seeds() == [2]
    write_data(1)
    capsys.readouterr()
    assert submit(values, 2) == 0
    assert file in capsys.readouterr().err
    with pytest.raises(ConfigError, match=file):
        submit(values, 3)
    submit(values, 2, outdated=True)
    submit(values | {"run_dir": "fresh"}, 2)
    losses = [sorted(analysis.load(folder).runs["valid_loss"]) for folder in ("runs", "fresh", "runs/sweep/outdated")]
    assert losses[0] == losses[1] != losses[2]


def test_data_are_compared_where_the_file_names_them_now():
    write_data(0)
    submit(TRAINING, 1)
    Path("copy").mkdir()
    shutil.copy("table.csv", "copy")
    write_data(1)
    moved = TRAINING | {"data": {"name": "tabular", "root": "copy/table.csv"}}
    assert submit(moved, 2) == 0
    shutil.move("table.csv", "copy/table.csv")
    with pytest.raises(ConfigError, match=r"table\.csv"):
        submit(moved, 3)


def test_an_edit_while_jobs_wait_is_averaged_only_once_it_is_declared_harmless(monkeypatch):
    run_once, versions = backends.run_once, iter(range(2))
    monkeypatch.setattr(backends, "run_once", lambda *given: (write_data(next(versions)), run_once(*given))[1])
    write_data(0)
    submit(TRAINING, 2)
    with pytest.raises(OptionError, match=r"table\.csv"):
        averaged_seeds()
    submit(TRAINING, 2, harmless=True)
    collect_sweep(Path("runs"), Path("runs.h5"), as_json=False)
    assert averaged_seeds() == averaged_seeds("runs.h5") == [2]


@pytest.mark.parametrize(
    ("function", "options"),
    [("unseen", {}), ("relabelled", {}), ("measured", {"form": "arrays"}), ("measured", {"form": "Dataset"})],
    ids=["unseen", "relabelled", "arrays", "Dataset"],
)
def test_samples_that_change_without_a_file_are_not_averaged(function, options, monkeypatch):
    values = TRAINING | {"data": {"name": f"own_data:{function}", **options}, "evaluation": {"samples": 5}}
    for version, seeds in (("0", 2), ("1", 3)):
        monkeypatch.setenv("DATA_VERSION", version)
        submit(values, seeds)
    with pytest.raises(OptionError, match="samples changed"):
        averaged_seeds()


def test_a_run_whose_function_returns_more_samples_refuses_to_resume(monkeypatch):
    def train(epochs):
        config = resolve_config(TRAINING | {"run_dir": "run", "epochs": epochs, "data": {"name": "own_data:grown"}})
        return train_run(config, SingleProcess(), StopRequest(), progress="none", as_json=False)

    monkeypatch.setenv("DATA_VERSION", "0")
    assert train(1) == 0
    monkeypatch.setenv("DATA_VERSION", "1")
    with pytest.raises(ConfigError, match="samples are not those"):
        train(2)


def draw_images(version):
    generator = np.random.default_rng(version)
    for label, number in np.ndindex(2, 20):
        Path(f"images/{label}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(generator.integers(0, 256, (8, 8, 3), np.uint8)).save(f"images/{label}/{number}.png")


@pytest.mark.parametrize("options", [{}, {"train_size": 12}], ids=["whole", "subset"])
def test_images_that_each_seed_splits_differently_are_one_version(options):
    values = TRAINING | {"data": {"name": "images", "root": "images", "size": 8, "batch_size": 4, **options}}
    draw_images(0)
    submit(values, 2)
    assert averaged_seeds() == [2]


def test_replaced_images_are_not_averaged(monkeypatch):
    run_once, versions = backends.run_once, iter(range(2))
    monkeypatch.setattr(backends, "run_once", lambda *given: (draw_images(next(versions)), run_once(*given))[1])
    draw_images(0)
    submit(TRAINING | {"data": {"name": "images", "root": "images", "size": 8, "batch_size": 4}}, 2)
    with pytest.raises(OptionError, match="changed between the runs"):
        averaged_seeds()


def test_folds_that_the_seeds_take_in_turn_are_one_version(monkeypatch):
    for seed in range(3):
        monkeypatch.setenv("DATA_VERSION", str(seed % 2))
        submit(TRAINING | {"data": {"name": "own_data:unseen"}}, seed + 1)
    assert averaged_seeds() == [3]


@pytest.mark.parametrize(
    ("function", "options"),
    [
        ("flipped", {"probability": 0.5}),
        ("flipped", {"probability": 0.01, "as_pairs": True}),
        ("flipped", {"probability": 0.02, "as_pairs": True, "has_generator": True}),
        ("sharded", {}),
    ],
    ids=["dicts", "rare flips", "own generator", "shards"],
)
def test_a_draw_with_few_outcomes_gives_no_seed_a_version_of_its_own(function, options):
    data = {"name": f"own_data:{function}", "batch_size": 100, **options}
    submit({"data": data, "steps": 2, "model": TRAINING["model"], "optimizer": TRAINING["optimizer"]}, 3)
    assert averaged_seeds() == [3]
    assert analysis.load("runs").sources["samples_checksum"].nunique() == 1


def test_samples_that_the_seed_draws_are_one_version():
    submit(TRAINING | {"data": {"name": "own_data:drawn"}}, 3)
    assert averaged_seeds() == [3]


@pytest.mark.parametrize(
    ("argument", "source"),
    [("data/score.csv", "sys.argv[1]"), ("data", "sys.argv[1] + '/score.csv'"), ("none", "'data/score.csv'")],
)
def test_a_script_is_outdated_by_its_input_and_not_by_its_output(argument, source):
    Path("train.py").write_text(SCRIPT.format(source=source))
    Path("data").mkdir()
    Path("data/score.csv").write_text("0.5")
    Path("results.csv").touch()
    values = {"command": f"python train.py {argument} results.csv {{seed}}", "monitor": "valid_accuracy"}
    submit(values, 1)
    Path("data/other.csv").write_text("1")
    submit(values, 2)
    Path("data/other.csv").unlink()
    Path("data/score.csv").write_text("0.9")
    with pytest.raises(ConfigError, match=r"the data in data/score\.csv have"):
        submit(values, 3)
    submit(values, 2, outdated=True)
    assert list(analysis.load("runs").runs["test_accuracy"]) == [0.9, 0.9]


def write_images(root, classes, count):
    for label in range(classes):
        Path(root, "train", str(label)).mkdir(parents=True)
        for number in range(count):
            Path(root, "train", str(label), f"{number}.jpg").write_text(f"{label} {number}")


def test_the_checksum_of_a_folder_follows_its_images_alone():
    write_images("images", 2, 3)
    first = data_checksum(["images"])
    shutil.copytree("images", "copy", copy_function=shutil.copy)
    for name in ("README.md", "train.tar", ".cache.npy"):
        Path("copy", name).write_text("other")
    assert data_checksum(["copy"]) == first
    Path("copy/train/0/1.jpg").write_text("0 9")
    Path("images/train/0/2.jpg").rename("images/train/1/9.jpg")
    assert len({first, data_checksum(["copy"]), data_checksum(["images"])}) == 3


def test_large_data_cost_a_bounded_number_of_listings_and_bytes(monkeypatch):
    write_images("images", 200, 5)
    calls, scandir, hash_blocks = [], os.scandir, data_checksums._hash_blocks
    monkeypatch.setattr(os, "scandir", lambda path: calls.append("list") or scandir(path))
    monkeypatch.setattr(data_checksums, "_hash_blocks", lambda *given: calls.append("read") or hash_blocks(*given))
    assert data_checksum(["images"])
    assert (calls.count("list"), calls.count("read")) == (66, 256)
    monkeypatch.setattr(data_checksums, "MAX_READ_BYTES", 1 << 20)
    with Path("packed.h5").open("wb") as file:
        file.truncate(150 * 10**9)
    before = data_checksum(["packed.h5"])
    with Path("packed.h5").open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"1")
    assert before != data_checksum(["packed.h5"])
    Path("packed.h5").unlink()


def test_folds_of_one_name_are_datasets_of_their_own():
    roots = ["f1/table.csv", "f2/table.csv"]
    for version, root in enumerate(roots):
        write_data(version)
        Path(root).parent.mkdir()
        Path("table.csv").rename(root)
    values = TRAINING | {"sweep": {"grid": {"data.root": roots}}}
    assert submit(values, 1) == submit(values, 1) == 0
    comparison = load_comparison("runs", with_failed=True)
    assert len(comparison.tasks) == 2
    assert sorted(comparison.runs["config.data.root"]) == roots
    assert len(group_table(analysis.load("runs").runs)) == 2


def test_group_table_forms_no_mean_over_two_versions():
    for seed in (0, 1):
        write_data(seed)
        assert submit(TRAINING | {"run_dir": f"runs/{seed}"}, [seed]) == 0
    runs = analysis.load("runs").runs.assign(averaged=True)
    with pytest.raises(ValueError, match=r"table\.csv changed"):
        group_table(runs)
    assert group_table(runs[:1])["test_loss"].tolist() == runs["test_loss"][:1].tolist()


def test_a_mean_is_of_subsets_until_all_runs_have_whole_scores():
    write_data(0)
    assert submit(TRAINING | {"evaluation": {"samples": 3}}, 2) == 0
    runs = analysis.load("runs").runs
    for name, is_last in zip(runs["run"], (False, True), strict=True):
        score_other_models(Path("runs", name))
        stored = analysis.load("runs").runs["test_loss"].tolist()
        assert stored != runs["test_loss"].tolist()
        shown = load_comparison("runs", with_failed=True).runs["test_loss"]
        assert sorted(shown) == sorted(stored if is_last else runs["test_loss"])
