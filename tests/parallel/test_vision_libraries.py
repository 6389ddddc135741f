"""Data sets of the real albumentations, MONAI and WebDataset, which draw from generators of their own."""

import io
import json
import subprocess
import sys
import tarfile
from importlib.util import find_spec

import numpy as np
import pytest

from structlearn.hpc.run_warnings import read_warnings_and_notes
from tests.support import identical

SOURCE = """
import os, random, signal, zlib
import numpy as np
import torch

torch.jit.interface = lambda cls: cls  # MONAI 1.6 needs it to be imported, and torch 2.16 has removed it
SIZES = {"train": 16, "valid": 4, "test": 6}

def images(split):
    return np.random.default_rng(SIZES[split]).integers(0, 256, (SIZES[split], 12, 12, 3), "u1")

def label(number):
    return (number + int(os.environ.get("FIRST_CLASS", 0))) % 2

def albumentations():
    import albumentations as A
    from albumentations.pytorch import ToTensorV2

    class Photos(torch.utils.data.Dataset):
        def __init__(self, split):
            steps = [A.RandomCrop(8, 8), A.RandomBrightnessContrast(p=1)] if split == "train" else [A.CenterCrop(8, 8)]
            self.images, self.transform = images(split), A.Compose([*steps, A.Normalize(), ToTensorV2()])

        def __len__(self):
            return len(self.images)

        def __getitem__(self, number):
            return self.transform(image=self.images[number])["image"], label(number)

    return {split: Photos(split) for split in SIZES}

def monai(crops=False):
    from monai.data import CacheDataset
    from monai.transforms import Compose, EnsureChannelFirstd, RandGaussianNoised, ScaleIntensityd
    from monai.transforms import RandSpatialCropSamplesd

    def make(split):
        steps = [EnsureChannelFirstd("image", channel_dim=-1), ScaleIntensityd("image")]
        if split == "train":
            steps.append(RandGaussianNoised("image", prob=1))
            if crops:  # a sample is then a list of two dicts
                steps.append(RandSpatialCropSamplesd("image", (8, 8), num_samples=2))
        samples = [{"image": image, "label": label(number)} for number, image in enumerate(images(split))]
        return CacheDataset(samples, Compose(steps), progress=False)

    return {split: make(split) for split in SIZES}

def webdataset(advised=False):
    import webdataset as wds

    urls = "shard-{0..7}.tar"
    if not advised:  # validation and test samples are held out, and a later process must find them again
        return wds.WebDataset(urls, shardshuffle=100).shuffle(1000).decode().to_tuple("npy", "cls")
    return wds.DataPipeline(
        wds.SimpleShardList(urls),
        wds.shuffle(100, rng=random),
        wds.tarfile_to_samples(),
        wds.shuffle(4, rng=random),
        wds.decode(),
        wds.to_tuple("npy", "cls"),
    )

class Net(torch.nn.Conv2d):
    def __init__(self):
        super().__init__(3, 2, 3)

    def forward(self, image):
        return super().forward(image).mean((2, 3))

class Log:
    def on_step_end(self, context):
        inputs = context.batch["image"] if isinstance(context.batch, dict) else context.batch[0]
        with open(context.run_dir / f"seen{context.rank}.txt", "a") as file:
            print(*(zlib.crc32(image.cpu().numpy().tobytes()) for image in inputs), file=file)
        if context.step == int(os.environ.get("STOP_AT", 0)):
            os.kill(os.getpid(), signal.SIGTERM)
"""
LIBRARIES = [
    pytest.param(name, marks=pytest.mark.skipif(find_spec(name) is None, reason=f"{name} is not installed"))
    for name in ("albumentations", "monai", "webdataset")
]
OFFLINE = {"NO_ALBUMENTATIONS_UPDATE": "1"}  # its import would ask PyPI for the newest version
TWO_RANKS = ("--ranks", "2", "--exchange.name", "sync")
STOPPED = 75

pytestmark = [pytest.mark.parallel, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _module_and_shards(tmp_path):
    (tmp_path / "lab.py").write_text(SOURCE)
    generator = np.random.default_rng(0)
    for shard in range(8):
        with tarfile.open(tmp_path / f"shard-{shard}.tar", "w") as archive:
            for number in range(6 * shard, 6 * shard + 6):  # 34 are trained on, so no batch spans two epochs
                np.save(image := io.BytesIO(), generator.random((3, 8, 8), "f4"))
                for suffix, content in (("npy", image.getvalue()), ("cls", b"%d" % (number % 2))):
                    member = tarfile.TarInfo(f"{number}.{suffix}")
                    member.size = len(content)
                    archive.addfile(member, io.BytesIO(content))


@pytest.fixture
def run(train, library):
    """Train on the library's data, and check the exit code."""

    def start(*options, code=0, **env):
        data = ("--data.name", f"lab:{library}", "--data.batch_size", "2")
        done = train(
            *data, "--model.name", "lab:Net", "--callbacks", "[{name: 'lab:Log'}]", *options, env=OFFLINE | env
        )
        assert done.returncode == code, done.stderr
        return done

    return start


def seen_inputs(run_dir, rank=0):
    """Return the checksum of each input that a rank has trained on, in order."""
    return (run_dir / f"seen{rank}.txt").read_text().split()


def count_notes_on_exactness(run_dir):
    return sum("exact" in text for texts in read_warnings_and_notes(run_dir) for text in texts)


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_run_on_two_ranks_resumes_is_evaluated_and_says_once_if_it_is_not_exact(run, library, tmp_path, environment):
    run(*TWO_RANKS, "--run_dir", "run", "--epochs", "1")
    run(*TWO_RANKS, "--run_dir", "run", "--epochs", "2")
    status = json.loads((tmp_path / "run" / "status.json").read_text())
    assert status["epochs"] == 2
    assert count_notes_on_exactness(tmp_path / "run") == (library == "webdataset")
    command = [sys.executable, "-m", "structlearn.jobs", "evaluate", "run", "--json"]
    done = subprocess.run(command, env=environment | OFFLINE, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["test_loss"] == pytest.approx(status["test_loss"], rel=1e-5)


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_resume_is_exact_and_each_epoch_has_other_draws(run, library, tmp_path):
    options = ["--epochs", "2"]
    if library == "webdataset":  # the generators of a stream are not seeded
        options += ["--data.advised", "true"]
    run(*options, "--run_dir", "whole")
    run(*options, "--run_dir", "resumed", code=STOPPED, STOP_AT="3")
    run(*options, "--run_dir", "resumed")
    assert identical.differences(tmp_path / "whole", tmp_path / "resumed") == []
    assert count_notes_on_exactness(tmp_path / "resumed") == 0
    seen = seen_inputs(tmp_path / "whole")
    first, second = seen[: len(seen) // 2], seen[len(seen) // 2 :]
    if library == "webdataset":  # it only shuffles
        assert first != second
        assert sorted(first) == sorted(second)
    else:
        assert set(first).isdisjoint(second)


@pytest.mark.parametrize("library", LIBRARIES[:1])
def test_a_resume_with_other_labels_is_refused(run):
    run("--run_dir", "run", "--epochs", "1")
    refused = run("--run_dir", "run", "--epochs", "2", code=2, FIRST_CLASS="1")
    assert "samples" in refused.stderr.splitlines()[-1]


@pytest.mark.parametrize("library", LIBRARIES[1:2])
def test_monais_collate_function_trains_on_all_crops_of_a_sample(run, tmp_path):
    run("--data.crops", "true", "--data.collate", "monai.data:list_data_collate", "--run_dir", "run", "--epochs", "1")
    seen = seen_inputs(tmp_path / "run")
    assert len(seen) == 2 * 16
    assert len(set(seen)) > 1.5 * 16  # a sample's two crops may be drawn at the same place
