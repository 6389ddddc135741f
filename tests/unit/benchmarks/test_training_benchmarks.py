"""A tiny run of each script in benchmarks/training that needs neither ranks nor a device."""

import os
from functools import partial

import numpy as np
import pytest
from PIL import Image

from tests.support.tiny_benchmarks import column, run_tiny

pytestmark = pytest.mark.slow


@pytest.fixture
def run_benchmark(tmp_path, environment):
    return partial(run_tiny, tmp_path, environment)


@pytest.fixture
def at_most_two_cores():
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(cores)[:2])
    yield
    os.sched_setaffinity(0, cores)


def test_allocator_compares_settings_with_the_defaults(run_benchmark):
    constants = {
        "CASES": {"mlp": ((1, 28, 28), 2), "lenet": ((1, 28, 28), 2)},
        "MIN_SECONDS": 0,
        "SETTINGS": "dict(list(SETTINGS.items())[:3])",  # the others set OMP_*, and so would start cold
    }
    rows = run_benchmark("training.allocator --rounds 1 --threads 1", constants)
    assert column(rows) == ["memory kept, as a rank does", "and huge pages"]


@pytest.mark.parametrize(
    ("mode", "models"),
    [("", ["MLP", "CNN", "GPT", "BERT"]), ("--line", ["MLP", "CNN", "GPT", "BERT"]), ("--sparse", ["100"])],
    ids=["default", "line", "sparse"],
)
def test_auto_step_times_each_model(run_benchmark, mode, models):
    pytest.importorskip("transformers")
    constants = {
        "CASES": "{name: case._replace(steps=1) for name, case in CASES.items()}",
        "BERT_SIZES": {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8},
        "TABLE_ROWS": 100,
        "TABLE_BATCH": 8,
    }
    rows = run_benchmark(f"training.auto_step --rounds 2 {mode}", constants)
    assert [title.split()[0] for title in column(rows)] == models


def test_checkpoint_times_writing_and_reading(run_benchmark):
    rows = run_benchmark("training.checkpoint --rounds 2", {"WIDTH": 0.02})
    assert column(rows) == ["write", "read"]


def test_commands_compares_each_with_a_plain_script(run_benchmark):
    pytest.importorskip("transformers")
    tiny = "Sizes(32, 64, 16, 1)"
    rows = run_benchmark(
        "training.commands --rounds 1", {"START": tiny, "STEPS": f"[{tiny}]", "FINISHED": tiny, "ROWS": 200}
    )
    assert [title.split("`")[1] for title in column(rows)] == ["train", "train", "evaluate", "export", "predict"]


def test_corpus_start_times_a_start_and_a_resume(run_benchmark):
    rows = run_benchmark("training.corpus_start --rounds 1", {"CORPORA": {"small": (2, 5000), "large": (3, 5000)}})
    assert column(rows) == ["start, CPU", "start, clock", "resume, CPU", "resume, clock"]


def test_data_memory_trains_on_each_kind_of_data(run_benchmark):
    rows = run_benchmark("training.data_memory --megabytes 1")
    assert column(rows) == ["npy", "narrow", "hdf5", "dataset", "tokens", "text"]


def test_distilbert_times_the_engine_a_plain_loop_and_the_trainer(run_benchmark, tmp_path):
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("datasets")
    pytest.importorskip("accelerate")
    pretrained = tmp_path / "distilbert" / "distilbert-base-uncased"  # a folder comes before the hub's model
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "to", "be", "or", "not"]
    transformers.DistilBertTokenizer({word: index for index, word in enumerate(words)}).save_pretrained(pretrained)
    config = transformers.DistilBertConfig(vocab_size=len(words), dim=8, n_layers=1, n_heads=2, hidden_dim=8)
    transformers.DistilBertModel(config).save_pretrained(pretrained)
    speeches = [f"Speaker {number % 4}:\n{'to be or not ' * (1 + number % 3)}" for number in range(120)]
    (tmp_path / "speeches.txt").write_text("\n\n".join(speeches))
    rows = run_benchmark("training.distilbert speeches.txt --rounds 2")
    assert column(rows) == ["structlearn", "plain loop", "Trainer"]
    assert (tmp_path / "benchmarks/results/distilbert.md").read_text().endswith("in 8 steps: 0.0\n")


def test_feeding_reads_images_of_both_sizes(run_benchmark, tmp_path, at_most_two_cores):
    """The script tries every number of workers up to two a core."""
    pytest.importorskip("cv2")
    pytest.importorskip("simplejpeg")
    for number, pixels in enumerate(np.random.default_rng(0).integers(256, size=(8, 40, 48, 3), dtype=np.uint8)):
        folder = tmp_path / "images" / f"class{number % 2}"
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.jpg")
    rows = run_benchmark("training.feeding images --rounds 1", {"SIDE": 32, "BATCH": 4, "CLOSE": 1})
    assert set(column(rows)) == {"as they are", "500 x 375"}


def test_feeding_workers_times_a_dataset_and_a_transform(run_benchmark, tmp_path, at_most_two_cores):
    """Code without torchvision and timm stands in for the script's."""
    for number, pixels in enumerate(np.random.default_rng(0).integers(256, size=(8, 40, 48, 3), dtype=np.uint8)):
        folder = tmp_path / "images" / f"class{number % 2}"
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.jpg")
    (tmp_path / "plain.py").write_text(
        "import torch\nfrom PIL.ImageOps import invert as rand_augment\n"
        "def image_folder(root):\n    return [(torch.rand(3, 8, 8), number % 2) for number in range(8)]"
    )
    constants = {"CODE": "'plain'", "WORKERS": 1, "training.feeding:BATCH": 4}
    rows = run_benchmark("training.feeding_workers images --rounds 1", constants)
    assert [row[0] for row in rows if row[-1] != "-"] == ["DataLoader", "Dataset, workers", "packed, workers"]


def test_llama_times_the_engine_and_both_loops(run_benchmark):
    pytest.importorskip("transformers")
    rows = run_benchmark("training.llama --rounds 2", {"SIZES": "[Size(16, 1, 2, 64, 2, 8, 1)]"})
    assert column(rows, 1) == ["2 x 8"]


def test_llama_times_recording_with_and_without_clipping(run_benchmark):
    pytest.importorskip("transformers")
    rows = run_benchmark("training.llama --rounds 1 --recording", {"SIZES": "[Size(16, 1, 2, 64, 2, 8, 1)]"})
    assert column(rows, 1) == ["yes", "no"]


def test_loop_times_both_networks_with_both_batches(run_benchmark):
    rows = run_benchmark("training.loop --rounds 1", {"STEPS": 2, "STEPS_PER_TURN": 1})
    assert [cells[:2] for cells in rows] == [["sFC", "32"], ["sFC", "128"], ["LeNet", "32"], ["LeNet", "128"]]


def test_pauses_prints_its_four_tables(run_benchmark):
    constants = {
        "IMAGES": "IMAGES | {'train_size': 64}",
        "RUNS": "{'files': {'epochs': 2, 'data': IMAGES, 'model': {'name': 'mlp', 'widths': [8]}}}",
        "MINUTE_S": 0.2,
        "MINUTE_MODELS": {"minute": {"widths": [8]}},
        "GROWN_EPOCHS": (10,),
    }
    rows = run_benchmark("training.pauses --rounds 1", constants)
    assert column(rows) == ["files", "minute", *["files"] * 3, *["5,000 images, LeNet"] * 3, "10"]


def test_tables_loads_each_kind_of_table(run_benchmark):
    kinds = ["decimals", "pixels", "mixed"]
    rows = run_benchmark("training.tables --rounds 1", {"TABLES": [(400, 8, kind) for kind in kinds]})
    assert column(rows) == [f"400 x 8, {kind}" for kind in kinds]


def test_token_reads_reads_from_slow_storage_and_from_the_page_cache(run_benchmark):
    rows = run_benchmark("training.token_reads --rounds 1", {"WINDOWS": 32, "SHARDS": 2})
    assert column(rows, 1) == ["8 ms"] * 3 + ["page cache"] * 2
