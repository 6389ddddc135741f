"""Whole runs on devices: they stop, resume and export, and ordinary steps wait only where the docs say."""

import json
import shutil
import struct
import subprocess
import sys

import numpy as np
import pytest
import torch
from devices import DEVICE, host_waits
from PIL import Image
from scipy.io import savemat

from structlearn.hpc.config.sections.data_images import CustomImages, ImageAugment
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.runtime.errors import EXIT_STOPPED

pytestmark = pytest.mark.gpu
DIGITS = {
    "epochs": 2,
    "data": {"name": "digits", "train_size": 640, "batch_size": 16},
    "optimizer": {"name": "sgd"},
    "model": {"name": "cnn", "channels": [8, 8], "hidden": [32], "norm": "batch"},
}
NAMED_WAITS = {
    "DelayedFlags.seen (event)": lambda steps: steps,  # Alrao
    "DelayedRead.read (event)": lambda steps: steps / 4 + 4,  # auto; the steps after pauses are not among `steps`
    "HostLead.wait_for_mark (event)": lambda steps: 2 * steps,  # asynchronous exchanges
    "InMemoryLoader._index_rows": lambda _: 4,  # a new pass over the data
}
"""The waits that `Compute` names, and how often each may occur in so many steps. Progress lines are off."""
WAITS_WITHOUT_NCCL = {"GradientReducer", "OrderedMeans", "FlatBuffer"}
NO_GPU = {"CUDA_VISIBLE_DEVICES": ""}


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    """A folder of JPEG files with horizontal and vertical stripes."""
    root, generator = tmp_path_factory.mktemp("images"), np.random.default_rng(0)
    for name, shape in (("horizontal", (8, 1, 3)), ("vertical", (1, 8, 3))):
        (root / name).mkdir()
        for number in range(160):
            pixels = generator.integers(0, 256, shape, dtype=np.uint8)
            Image.fromarray(pixels).resize((40, 30)).save(root / name / f"{number}.jpg")
    return root


@pytest.fixture
def stop_and_resume(train, tmp_path):
    """Train with a stop on the way. Return the summary, and for each rank what ``StepWaits`` saw in both parts."""

    def run(config, *, ranks=1, first_env=None, second_env=None):
        config = config | {"run_dir": "run", "callbacks": [{"name": "step_waits:StepWaits", "stop_at": 7}]}
        (tmp_path / "run.yaml").write_text(json.dumps(config))
        for env, code in ((first_env, EXIT_STOPPED), (second_env, 0)):
            done = train("run.yaml", "--json", "--progress", "none", "--ranks", str(ranks), env=env)
            assert done.returncode == code, done.stderr
        files = [tmp_path / "run" / f"waits-{rank}.jsonl" for rank in range(ranks)]
        seen = [[json.loads(line) for line in file.read_text().splitlines()] for file in files]
        assert any(second["first_step"] >= 7 for _, second in seen)
        return json.loads(done.stdout.splitlines()[-1]), seen

    return run


def check_devices_and_waits(seen):
    assert sum(part["steps"] for parts in seen for part in parts) > 20
    for rank, parts in enumerate(seen):
        for part in parts:
            assert part["device"] == f"cuda:{rank % torch.cuda.device_count()}"
            for place, count in part["waits"].items():
                if not part["nccl"] and place.partition(".")[0] in WAITS_WITHOUT_NCCL:
                    continue
                assert place in NAMED_WAITS
                assert count <= NAMED_WAITS[place](part["steps"]), place


GOSSIP = {"exchange": {"name": "gossip", "rho": 0.5}}
FULL_FLOPS = 520_320
RECIPES = {
    "alrao": GOSSIP | {"optimizer": {"name": "alrao"}},
    "scalp": GOSSIP | {"pruning": {"name": "scalp", "target": {"flops": 0.5}}, "optimizer": {"name": "auto"}},
    "shade": GOSSIP | {"regularizers": [{"name": "shade"}]},
    "auto and budget": {
        "optimizer": {"name": "auto"},
        "pruning": {"name": "budget", "flops": 0.5},
        "exchange": {"name": "local_sgd", "tau": 2, "compress": "sign"},
    },
}


@pytest.mark.parallel
@pytest.mark.parametrize("name", RECIPES)
def test_two_ranks_learn_from_image_files_resume_and_export(name, images, stop_and_resume, tmp_path, environment):
    data = {"name": "images", "root": str(images), "size": 16, "batch_size": 8}
    summary, seen = stop_and_resume(DIGITS | RECIPES[name] | {"data": data, "epochs": 6}, ranks=2)
    check_devices_and_waits(seen)
    assert summary["test_accuracy"] > 0.8
    if "pruning" in RECIPES[name]:
        assert summary["flops"] <= FULL_FLOPS / 2

    command = [sys.executable, "-m", "structlearn.jobs", "export", "run", "--out", "model.pt2"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    exported = torch.export.load(tmp_path / "model.pt2").module()
    assert all(parameter.is_cpu for parameter in exported.parameters())
    config = CustomImages(root=str(images), size=16)
    loader = build_loader(load_dataset(config, 0), config, torch.device("cpu"), seed=0, rank=0, world_size=1, cores=1)
    hits = torch.cat([exported(x).argmax(1) == y for x, y in loader.evaluation_batches("test")])
    if name == "alrao":  # the file has the best head alone
        assert hits.float().mean() > 0.8
    else:
        assert hits.float().mean() == summary["test_accuracy"]


EXCHANGES = {
    "sync": {"name": "sync"},
    "sync, bfloat16": {"name": "sync", "payload": "bfloat16"},
    "sync, powersgd": {"name": "sync", "compress": "powersgd", "rank": 2},
    "local SGD": {"name": "local_sgd", "tau": 5},
    "local SGD, sign": {"name": "local_sgd", "tau": 2, "compress": "sign"},
    "DiLoCo, int8": {"name": "local_sgd", "tau": 5, "compress": "int8", "outer_lr": 0.7, "outer_momentum": 0.5},
    "gossip, sign": {"name": "gossip", "rho": 1, "compress": "sign"},
    "gossip, int8": {"name": "gossip", "rho": 0.2, "payload": "int8"},
    "async_mean": {"name": "async_mean"},
    "easgd": {"name": "easgd", "tau": 5},
    "synchronous easgd": {"name": "easgd", "tau": 5, "mode": "sync"},
    "downpour": {"name": "downpour", "tau": 5},
    "auto": {"name": "auto"},
}


@pytest.mark.parallel
@pytest.mark.parametrize("name", EXCHANGES)
def test_an_exchange_stops_and_resumes(name, stop_and_resume):
    summary, seen = stop_and_resume(DIGITS | {"exchange": EXCHANGES[name]}, ranks=2)
    check_devices_and_waits(seen)
    assert summary["test_accuracy"] > 0.5


@pytest.mark.parallel
@pytest.mark.parametrize("name", ["sync", "sync, powersgd", "local SGD", "local SGD, sign"])
def test_all_backends_give_one_result(name, stop_and_resume, tmp_path):
    losses = []
    for compute in ({"backend": "auto"}, {"backend": "mpi"}, {"backend": "mpi", "device_pointers": "never"}):
        summary, seen = stop_and_resume(DIGITS | {"exchange": EXCHANGES[name], "compute": compute}, ranks=2)
        check_devices_and_waits(seen)
        assert seen[0][0]["nccl"] == (compute["backend"] == "auto" and torch.cuda.device_count() > 1)
        losses.append(summary["test_loss"])
        shutil.rmtree(tmp_path / "run")
    assert losses[1:] == pytest.approx([losses[0]] * 2, rel=1e-3)


@pytest.mark.parametrize("optimizer", ["sgd", "adagrad", "adam", "auto", "alrao"])
@pytest.mark.parametrize("devices", [("cpu", "cuda:0"), ("cuda:0", "cpu")], ids=" to ".join)
def test_a_run_resumes_on_the_other_kind_of_device(optimizer, devices, stop_and_resume):
    first, second = (NO_GPU if device == "cpu" else None for device in devices)
    summary, [parts] = stop_and_resume(DIGITS | {"optimizer": {"name": optimizer}}, first_env=first, second_env=second)
    assert tuple(part["device"] for part in parts) == devices
    assert summary["test_accuracy"] > 0.5


def write_idx(path, values):
    path.write_bytes(struct.pack(f">{1 + values.ndim}I", 0x0800 + values.ndim, *values.shape) + values.tobytes())


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    """A folder with dark and bright images, in the files of each published dataset."""
    root, labels = tmp_path_factory.mktemp("published"), np.arange(200, dtype=np.uint8) % 2 + 1
    pixels = np.random.default_rng(0).integers(0, 50, (200, 3, 32, 32), np.uint8) + 100 * labels[:, None, None, None]
    for part in ("train", "t10k"):
        write_idx(root / f"{part}-images-idx3-ubyte", pixels[:, 0, :28, :28])
        write_idx(root / f"{part}-labels-idx1-ubyte", labels)
    for name in ("test_batch", *(f"data_batch_{number}" for number in range(1, 6))):
        np.column_stack([labels, pixels.reshape(200, -1)])[:40].tofile(root / f"{name}.bin")
    for part in ("train", "test"):
        np.column_stack([labels, labels, pixels.reshape(200, -1)]).tofile(root / f"{part}.bin")
        savemat(root / f"{part}_32x32.mat", {"X": pixels.transpose(2, 3, 1, 0), "y": labels[:, None]})
    for number, (image, label) in enumerate(zip(pixels, labels, strict=True)):
        folder = root / "imagenet" / ("train" if number < 160 else "val") / f"n{label:08d}"
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image.transpose(1, 2, 0)).save(folder / f"{number}.JPEG")
    return root


@pytest.mark.parametrize("name", ["mnist", "fashion-mnist", "cifar10", "cifar100", "svhn", "imagenet"])
def test_a_published_dataset_trains(name, published, stop_and_resume):
    data = {"name": name, "root": str(published), "batch_size": 8, "validation": 0.1}
    if name == "imagenet":
        data |= {"root": str(published / name), "size": 16}
    summary, seen = stop_and_resume(DIGITS | {"data": data})
    check_devices_and_waits(seen)
    assert summary["test_accuracy"] > 0.9


def test_augmented_images_are_those_of_the_cpu_and_need_no_wait(images):
    augment = ImageAugment(trivial=True, jitter=0.3, erase=0.5, mixup=0.2, cutmix=1.0)
    config = CustomImages(root=str(images), size=16, batch_size=32, validation=0.0, test=0.0, augment=augment)
    on_device, on_cpu = (
        build_loader(load_dataset(config, 0), config, device, seed=0, rank=0, world_size=1, channels_last=True, cores=1)
        for device in (DEVICE, torch.device("cpu"))
    )
    with host_waits() as waits:
        batches = list(on_device.epoch_batches(0))
    assert not waits
    assert batches[0][0].is_cuda
    torch.testing.assert_close(batches, list(on_cpu.epoch_batches(0)), atol=1e-3, rtol=0)


def test_a_run_in_float32_names_the_faster_keys_once(train, tmp_path):
    (tmp_path / "run.yaml").write_text(json.dumps(DIGITS | {"run_dir": "run"}))
    done = train("run.yaml", "--ranks", "2", "--data.train_size", "64")
    assert done.returncode == 0, done.stderr
    count = (done.stdout + done.stderr).count("compute.precision: bfloat16 or compute.tf32: true")
    assert count == (1 if torch.cuda.get_device_capability() >= (8, 0) else 0)
