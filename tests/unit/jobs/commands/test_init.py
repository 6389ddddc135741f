"""``structlearn init``: what it recognizes, and that its files work as they are."""

import gzip
import json
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from structlearn.hpc.config.loading import load_raw_values
from structlearn.hpc.config.yaml_io import parse_yaml
from structlearn.hpc.data.tables import task_guess
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.commands.init import write_starter_file
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.ranks.start_training import run_training
from structlearn.jobs.starter.starter_file import yaml_value

OUT = Path("out.yaml")
PROSE = "".join(f"To be, or not to be; that is {'the ' * (line % 3)}question.\n" for line in range(80)) + "Zoë"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")


def init(path, *overrides):
    assert write_starter_file(Path(path), OUT, overrides, force=False) == 0
    return load_raw_values(OUT)


def write(name, content, encoding="utf-8"):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(content, encoding=encoding)
    return name


def table(header, row, count=60):
    return "\n".join([header, *map(row, range(count)), ""]).lstrip("\n")


def images(folder):
    pixels = np.random.default_rng(0).integers(0, 255, (20, 12, 16, 3), dtype=np.uint8)
    for number, each in enumerate(pixels):
        (path := Path(folder, ["no", "yes: #1"][number % 2], f"{number}.png")).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(each).save(path)
    return folder


def listed_images():
    files = Path(images("set")).glob("*/*.png")
    return write("list.csv", "file,label\n" + "".join(f"{file},{file.parent.name[:2]}\n" for file in files))


def competition():
    write("k/test.csv", table("Id,age,fare", lambda i: f"{i + 61},{i % 9},{i / 7}"))
    write("k/train.csv", table("Id,Survived,age,fare", lambda i: f"{i + 1},{i % 2},{i % 9},{i / 7}"))
    return "k"


def arrays():
    np.savez("a.npz", x=np.random.default_rng(0).random((40, 1, 8, 8)), y=np.arange(40) % 2)
    return "a.npz"


def split_text():
    for part in ("train", "valid", "test"):
        write(f"ptb/{part}.txt", PROSE)
    return "ptb"


DATA = {
    "images": (lambda: images("my $photos: #1 [é]"), {"name": "images", "size": 12}),
    "a table of images": (listed_images, {"name": "images", "root": "list.csv"}),
    "awkward columns": (
        lambda: write("it's {a}.csv", table('x;"y: #1, {z}"', lambda i: f"{i % 7},5;{'ab'[i % 2]}"), "utf-8-sig"),
        {"target": "y: #1, {z}", "task": "classification"},
    ),
    "a regression with gaps": (
        lambda: write("null", table("size,no", lambda i: f"{i % 7},{i * 1.37 if i else ''}")),
        {"root": "null", "target": "no", "task": "regression", "unlabelled": "drop"},
    ),
    "a target by its name": (
        lambda: write("t/few.tsv", table("Label\tv", lambda i: f"{i % 2}\t{i % 5}.5", 12))[:1],
        {"root": "t/few.tsv", "target": "Label", "batch_size": 2},
    ),
    "numbers in a .txt": (
        lambda: write("n.txt", table("", lambda i: f"{i % 7}.5 {i % 5} {i % 2}")),
        {"name": "tabular", "target": "2"},
    ),
    "a test file without targets": (
        competition,
        {"root": "k/train.csv", "target": "Survived"},
    ),
    "arrays": (arrays, {"name": "tabular", "task": "classification"}),
    "a text": (lambda: write("1e3.txt", PROSE), {"name": "text", "length": 64}),
    "a short text": (lambda: write("a.md", PROSE[:400]), {"name": "text", "length": 16}),
    "a text in splits": (split_text, {"name": "text", "root": "ptb"}),
}


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
@pytest.mark.parametrize("name", ["text", "tabular"])
def test_another_encoding_is_asked_for_and_written(name, encoding):
    rows = table("x,y", lambda i: f"{i % 7}.5,{'aé'[i % 2]}")
    path = write("a.txt", PROSE if name == "text" else rows, encoding)
    with pytest.raises(ConfigError, match=r"data\.encoding"):
        init(path)
    data = init(path, "--data.encoding", encoding)["data"]
    assert (data["name"], data["encoding"]) == (name, encoding)


@pytest.mark.device_ci
@pytest.mark.parametrize(("make", "expected"), DATA.values(), ids=DATA)
def test_the_file_for_data_trains_as_it_is(make, expected, capsys):
    assert expected.items() <= init(make())["data"].items()
    assert capsys.readouterr().out.endswith("    structlearn train out.yaml\n")
    options = {"ranks": None, "progress": "none", "as_json": False}
    assert run_training(OUT, ["--epochs", "1"], **options) == 0
    assert read_status(Path("runs/out"))["state"] == "done"


@pytest.mark.parametrize("kind", ["images", "arrays", "a text", "awkward columns"])
def test_the_lines_that_are_commented_out_work_too(kind, capsys):
    init(DATA[kind][0]())
    OUT.write_text(re.sub(r"(?m)^# (?=regularizers:|pruning:|sweep:|resources:)", "", OUT.read_text()))
    assert submit_sweep(OUT, ["--resources.gpus_per_rank", "0"], "local", dry_run=True, as_json=False) == 0
    assert "9 runs" in capsys.readouterr().out


def shards(names, dtype="<u2"):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        np.random.default_rng(0).integers(300, size=3000).astype(dtype).tofile(name)


@pytest.mark.parametrize(
    ("names", "root"),
    [
        (["web/web_train_1.bin", "web/web_train_2.bin", "web/web_val_0.bin"], "web"),
        (["web/web_train_1.bin", "web/web_train_2.bin", "web/web_val_0.bin"], "web/web_train_*.bin"),
        (["web/train/00000_shuffled.ds", "web/train/00001_shuffled.ds", "web/val/00000_shuffled.ds"], "web"),
        (["web/part-0-00000.npy", "web/part-1-00000.npy", "web/part-0-00000.csv.gz"], "web"),
        (["web/train.bin", "web/val.bin"], "web/train.bin"),
    ],
)
def test_shards_of_token_ids_are_recognized(names, root):
    shards(names)
    write("web/meta.json", json.dumps(list(range(2000))))
    write("web/sources.txt", "a few words")
    values = init(root)
    assert (values["data"]["name"], values["data"]["root"], values["model"]["name"]) == ("tokens", root, "llama")


def test_the_file_for_token_ids_trains_with_their_type():
    shards(["web/part-0.npy"], "<u4")
    with pytest.raises(ConfigError, match=r"data\.dtype: uint32"):
        init("web")
    assert init("web", "--data.dtype", "uint32", "--data.length", "8")["tokens"] == 100 * 337 * 8
    assert run_training(OUT, ["--tokens", "128", "--optimizer.name", "sgd"], ranks=1, progress="none") == 0


def test_token_files_beside_other_data_are_left_alone():
    shards(["photos/labels.bin", "text/train.bin"])
    assert init(images("photos"))["data"]["name"] == "images"
    OUT.unlink()
    write("text/input.txt", PROSE)
    assert init("text")["data"]["name"] == "text"


def test_of_a_large_table_only_the_start_is_read(monkeypatch, capsys):
    monkeypatch.setattr(task_guess, "SAMPLE_BYTES", 600)
    rows = table("note,x,kind", lambda i: f'"a\nb",{i % 7},{"ab"[i // 100]}', 200)
    Path("sorted.csv.gz").write_bytes(gzip.compress(rows.encode()))
    assert init("sorted.csv.gz")["data"]["task"] == "classification"
    assert "more than 58 rows" in capsys.readouterr().out


def test_a_guess_can_be_corrected():
    path = write("a.csv", table("a,b,c", lambda i: f"{i % 2},{i % 3},{i % 5}"))
    assert init(path, "--data.target", "b", "--data.task", "regression")["data"]["target"] == "b"
    assert load_raw_values(OUT)["data"]["task"] == "regression"


def test_no_file_and_no_run_is_overwritten():
    Path("runs/digits").mkdir(parents=True)
    write("digits.yaml", "mine")
    with pytest.raises(RunError, match="exists already; give another name with --out, or overwrite it with --force"):
        write_starter_file(None, None, (), force=False)
    assert Path("digits.yaml").read_text() == "mine"
    write_starter_file(None, None, (), force=True)
    assert load_raw_values(Path("digits.yaml"))["run_dir"] == "runs/digits-2"
    with pytest.raises(RunError, match="a folder or the input"):
        write_starter_file(Path("digits.yaml"), Path("digits.yaml"), (), force=True)


@pytest.mark.parametrize(
    ("name", "content", "overrides", "message"),
    [
        ("a.py", None, (), "does not exist; give a folder"),
        ("a.py", "def f(:", (), "cannot read it"),
        ("a.py", "", ("--data.target", "y"), "is a script"),
        ("a.wav", "", (), "the kind of this file is not known"),
        ("a.txt", "Too short.", (), "too short to train on"),
        ("a.csv", table("a,b", lambda i: f"{i % 3},1"), (), "is '1' in every row.*--data.target NAME"),
        ("a.csv", table("a,b", lambda i: f"{i % 3},{i % 2}"), ("--data.target", "c"), "no column 'c'; its columns are"),
        ("a.csv", "", ("--epochs", "3"), "--epochs: init takes a path and --data.KEY VALUE"),
    ],
)
def test_bad_input_gets_one_error_and_no_file(name, content, overrides, message):
    with pytest.raises(RunError, match=message):
        init(name if content is None else write(name, content), *overrides)
    assert not OUT.exists()


@pytest.mark.parametrize("text", ["no", "007", "1e3", "null", "a: b", "# c", "é\u2028\x7f\n😀", "'\"\\", "", "~", ".5"])
def test_any_text_is_read_back_as_it_was(text):
    found = parse_yaml(f"key: {yaml_value(text)}", "test")["key"]
    assert (found, type(found)) == (text, str)


ARGPARSE = """
import argparse, json
RATE = 3e-4
parser = argparse.ArgumentParser()
parser.add_argument("-l", "--learning-rate", type=float, default=RATE, help="the rate:\\n# of {steps}")
parser.add_argument("--shift", type=float, default=-1e-5)
parser.add_argument("--amp", action="store_true")
parser.add_argument("--augment", type=bool, default=False)
parser.add_argument("--local_rank", type=int, default=-1)
parser.add_argument("--monitor", type=int, default=4)
parser.add_argument("--output-dir", default="out")
either = parser.add_mutually_exclusive_group()
either.add_argument("--a", type=int, default=1)
either.add_argument("--b", type=int, default=2)
modes = parser.add_subparsers(dest="mode")
test = modes.add_parser("test")
test.add_argument("checkpoint")
train = modes.add_parser("train")
train.add_argument("arch", choices=["no", "vit"])
train.add_argument("--num-epochs", type=int, default=7)
args = parser.parse_args()
json.dump(vars(args), open(args.output_dir + "/got.json", "w"))
"""
CLICK = """
import click, json
@click.command()
@click.option("--random-seed", default=5)
@click.option("--size", "-s", type=click.IntRange(1, 9), default=3)
@click.option("--shout/--no-shout", default=True)
@click.option("--kind", type=click.Choice(["a b", "c"]), required=True)
@click.option("--out-dir", required=True)
def main(**given):
    json.dump(given, open(given["out_dir"] + "/got.json", "w"))
main()
"""


def received(name):
    """Submit the file, and return what each run's script got, without its folder."""
    assert submit_sweep(OUT, (), "debug", dry_run=False, as_json=False) == 0
    runs = [json.loads(file.read_text()) for file in Path("runs/out").glob("*/got.json")]
    return sorted(
        ({key: value for key, value in run.items() if "dir" not in key} for run in runs), key=lambda run: run[name]
    )


def test_an_argparse_script_gets_its_own_defaults_and_three_rates(capsys):
    assert init(write("-my {lr} $train's.py", ARGPARSE))["epochs"] == 7
    assert "no default for arch" in capsys.readouterr().out
    same = {"shift": -1e-5, "amp": False, "augment": False, "local_rank": -1, "monitor": 4, "a": 1, "b": 2}
    same |= {"mode": "train", "arch": "no", "num_epochs": 7}
    assert received("learning_rate") == [{"learning_rate": rate, **same} for rate in (1e-4, 3e-4, 9e-4)]


def test_a_click_script_gets_three_seeds():
    pytest.importorskip("click")
    init(write("train.py", CLICK, "utf-8-sig"))
    assert received("random_seed") == [
        {"random_seed": seed, "size": 3, "shout": True, "kind": "a b"} for seed in range(3)
    ]


def test_a_value_that_cannot_be_guessed_must_be_set_before_any_job_starts():
    init(write("train.py", "parser.add_argument('data', help='the images')"))
    with pytest.raises(ConfigError, match="add data to the file"):
        submit_sweep(OUT, (), "debug", dry_run=True, as_json=False)
    OUT.write_text(OUT.read_text().replace("# data: FILL_IN", "data: photos"))
    assert submit_sweep(OUT, (), "debug", dry_run=True, as_json=False) == 0


def test_a_shell_script_is_one_run():
    init(write("go.sh", "echo ran > proof"))
    assert not Path("proof").exists()
    assert submit_sweep(OUT, (), "debug", dry_run=False, as_json=False) == 0
    assert Path("proof").read_text() == "ran\n"


def test_it_neither_loads_torch_nor_runs_the_script(cold):
    paths = [images("photos"), competition(), write("a.txt", PROSE), write("a.py", "open('ran', 'w')")]
    program = """
import pathlib, sys
from structlearn.jobs.commands.init import write_starter_file
for path in sys.argv[1:]:
    write_starter_file(pathlib.Path(path), None, (), force=True)
assert "torch" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program, *paths], env=cold, check=True, timeout=300)
    assert not Path("ran").exists()


def test_few_photos_get_the_commands_for_a_pretrained_model(capsys):
    assert init(images("photos"), "--data.size", "96")["model"] == {"name": "resnet18"}
    for text in (capsys.readouterr().out, OUT.read_text()):
        file, folder = re.search(r"hf download timm/resnet18\S+ (\S+) --local-dir (\S+)", text).groups()
        assert f"structlearn train out.yaml --model.weights {folder}/{file} " in text
