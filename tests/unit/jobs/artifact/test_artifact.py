"""``collect --artifact``: it names nobody, and a reviewer gets the author's runs from it."""

import io
import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from contextlib import chdir
from dataclasses import replace
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest

from structlearn import analysis
from structlearn.arguments.secrets import stand_in
from structlearn.hpc.config.loading import config_to_yaml
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.artifact import archive, contents
from structlearn.jobs.artifact.anonymizer import Anonymizer
from structlearn.jobs.artifact.private_facts import PrivateFacts
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.expansion import load_sweep, load_sweep_source
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import Submission, SweepFolder

pytestmark = pytest.mark.cpu("it packs files")

ZIP = Path("../artifact.zip")
SITE = {
    "account": "acct77",
    "partition": "part88",
    "setup": ["module load lab99"],
    "sbatch": {"mail-user": "x@uni.edu"},
}
SCRIPT = """
import importlib, sys, structlearn, shared_scale
from pack import offset
loss = float(sys.argv[1]) * shared_scale.SCALE + offset.VALUE + int(sys.argv[2]) + len(open(sys.argv[3]).read())
structlearn.job().log(epoch=1, valid_loss=loss, test_loss=2 * loss)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, cold):
    folder = tmp_path / "alice" / "my dissertation"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("PYTHONPATH", cold["PYTHONPATH"])
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    return folder


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def write_sweep(values):
    """A text such as `<yes>` is written without quotes."""
    text = json.dumps({"run_dir": str(Path("runs").absolute()), "resources": SITE} | values)
    write({"sweep.yaml": re.sub(r'"<(\w+)>"', r"\1", text)})
    return Path("sweep.yaml")


def submit(file, *overrides, **options):
    assert submit_sweep(Path(file), overrides, "debug", dry_run=False, as_json=False, **options) == 0


def pretend(values, *, is_stored=True):
    """Make the folder of a finished sweep without training. Version 0.4 has not stored its file."""
    runs, folder = load_sweep(write_sweep(values)).runs, SweepFolder(Path("runs"))
    source = load_sweep_source(Path("sweep.yaml"))
    folder.add_runs(runs, file=StoredFile.of(source, source.file.resources).save(folder) if is_stored else "")
    origin = {"user": "alice", "host": "login7.uni.edu", "folder": str(Path.cwd()), "code": "0.4.0+c0ffee1-dirty"}
    origin |= {"packages": {"torch": "2.9.0+cpu", "mine": "0.1+gc0ffee1"}, "command": "submit --x acct77"}
    folder.append_submission(Submission(1.0, "debug", {"12@hal9000": [run.id for run in runs]}, origin))
    for run in runs:
        run.freeze()
        run_dir = folder.run_dir(run.id)
        versions = {"processor": "Xeon 8480+", "mpi": "Open MPI v5.0.1, package: Open MPI builder@hal9000"}
        with h5py.File(run_dir / "record.h5", "w") as file:
            file.attrs["schema_version"] = 1
            texts = {"config": json.dumps(run.config) if run.launcher else config_to_yaml(run.config), "state": "done"}
            for name, text in (texts | {"git_commit": "c0ffee1", "versions": json.dumps(versions)}).items():
                file.attrs[name] = np.bytes_(text.encode())
            file["changes/before"] = np.array([b"/home/alice/old.csv"])
        warnings = {"run": [f"rank 1 on node42 cannot read {run_dir}/x, as login7 can"]}
        write(
            {
                run_dir / "status.json": '{"state": "done", "host": "node41"}',
                run_dir / "warnings.json": json.dumps(warnings),
            }
        )
        write({run_dir / "logs/rank-0001.json": '{"host": "node42"}'})
        append_attempt(run_dir, Attempt("12@hal9000", 0, 1, 0, "done", "node43 was lost", host="node41"))
    return runs


def collect(expected=0):
    assert collect_sweep(Path("runs"), None, as_json=True, artifact=ZIP) == expected
    review = Path("../../review").resolve()
    shutil.rmtree(review, ignore_errors=True)
    shutil.unpack_archive(ZIP, review)
    return review


def all_bytes():
    """Return the zip file, its entries, and the decompressed content of its only HDF5 file."""
    with zipfile.ZipFile(ZIP) as file:
        found = [ZIP.read_bytes(), *map(file.read, file.namelist())]
        assert {(entry.date_time[0], entry.extra) for entry in file.infolist()} == {(1980, b"")}
        (records,) = [file.read(name) for name in file.namelist() if name.endswith(".h5")]
    with h5py.File(io.BytesIO(records)) as file:
        file.visititems(lambda _, node: found.append(node[()].tobytes()) if isinstance(node, h5py.Dataset) else None)
    return b"\n".join(found)


def scores(folder):
    runs = analysis.load(folder).runs
    runs = runs[runs["stage"] != "tuning"] if "stage" in runs else runs
    return sorted(zip(runs["variant"], runs["config.seed"], runs["test_loss"], strict=True))


def follow_readme(review, word):
    for block in re.findall(r"```bash\n(.*?)```", (review / "README.md").read_text(), re.DOTALL):
        if f"structlearn {word}" in block:
            commands = re.sub(r"structlearn paper.*", "", block)
            subprocess.run(["/bin/sh", "-ec", commands], cwd=review, check=True, timeout=300)


@pytest.mark.parametrize("is_stored", [True, False])
def test_nothing_recorded_names_the_author(tmp_path, is_stored):
    roots = [str(tmp_path / "alice" / folder / name) for folder, name in (("a (1)", "t.csv"), ("b", "alice_t.csv"))]
    write(dict.fromkeys(roots, "a,y\n1,2\n"))
    grid = {"data.root": roots, "resources.qos": ["qos55"]}
    loggers = [{"name": "wandb", "entity": "lab99"}]
    pretend(
        {"data": {"name": "tabular", "target": "y"}, "loggers": loggers, "sweep": {"grid": grid}}, is_stored=is_stored
    )
    review, content = collect(), all_bytes()
    private = rb"alice|dissertation|acct77|part88|qos55|lab99|uni\.edu|login7|node4|hal9000|c0ffee1|a \(1\)"
    assert not re.findall(private + b"|" + re.escape(tmp_path.name.encode()), content)
    assert b"Xeon 8480+" in content
    assert b"Open MPI v5.0.1" in content
    assert "torch==2.9.0 " in (review / "requirements.txt").read_text()
    assert "data/t.csv" in (review / "README.md").read_text()


@pytest.mark.parametrize("is_set", [True, False])
@pytest.mark.parametrize("root", ["$SCRATCH/alice/t.csv", "~/my tables/t.csv"])
def test_a_path_with_a_variable_is_renamed_as_in_the_records(tmp_path, monkeypatch, root, is_set):
    monkeypatch.setenv("SCRATCH", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path / "alice"))
    write({os.path.expanduser(os.path.expandvars(root)): "a,y\n1,2\n"})  # noqa: PTH111 - as the product does
    pretend({"data": {"name": "tabular", "target": "y", "root": root}})
    if not is_set:
        monkeypatch.delenv("SCRATCH")
    study = (collect() / "study.yaml").read_text()
    assert b"alice" not in all_bytes()
    assert "root: data/t.csv" in study or not is_set


@pytest.mark.parametrize("strip_paths", [False, True])
def test_collecting_a_stored_file_hides_a_secret_that_yaml_takes_for_a_word(strip_paths):
    pretend({"command": "echo {password}", "password": "<04711>"})
    (stored,) = SweepFolder(Path("runs")).stored_files.iterdir()
    assert b"04711" in stored.read_bytes()
    collect_sweep(Path("runs"), Path("all.h5"), as_json=True, strip_paths=strip_paths)
    with h5py.File("all.h5") as file:
        collected = json.loads(b"".join(file["sweep/files"][stored.name][()]))
    assert StoredFile.decode(collected).values["password"] == stand_in("04711")  # noqa: PD011 - a dict


SWEEPS = {
    "uneven seeds": {
        "steps": 30,
        "sweep": {
            "grid": {"optimizer.name": ["sgd", "adamw"]},
            "seeds": 2,
            "exclude": [{"optimizer.name": "sgd", "seed": 0}],
        },
    },
    "variants": {
        "defaults_version": 8,
        "sweep": {
            "grid": {"resources.ranks": [1, 2]},
            "variants": {
                "A, 1": {"regularizers": [{"name": "dropout"}], "ema": {}, "answer": "last"},
                "no": {"early_stopping": {}, "optimizer.name": "sgd", "grid": {"optimizer.clip_norm": [None, 1]}},
            },
        },
    },
    "words": {
        "optimizer": {"name": "sgd", "nesterov": "<yes>"},
        "sweep": {"grid": {"model.batch_norm": ["<on>", "<off>"], "epochs": ["<010>"]}},
    },
    "random": {
        "optimizer": {"name": "sgd"},
        "sweep": {"random": {"optimizer.lr": {"log_uniform": [1e-6, 1e-4]}}, "runs": 3},
    },
    "script": {
        "command": "echo {x} {trainer}",
        "trainer": {"loggers": "csv", "a": None},
        "sweep": {
            "variants": {"A": {"grid": {"x": [1, 1.0, None, "010"]}}, "B": {"x": {"name": "a/b"}, "trainer.a": 2}}
        },
    },
}


@pytest.mark.parametrize("name", SWEEPS)
@pytest.mark.parametrize("is_stored", [True, False])
def test_the_study_makes_exactly_the_authors_runs(name, is_stored):
    def described(runs):
        return {
            run.id: (run.variant, run.identity() if run.launcher else replace(run.config, run_dir="")) for run in runs
        }

    runs = pretend(SWEEPS[name], is_stored=is_stored)
    with chdir(collect(expected=int(name == "script"))):  # its code was not recorded
        assert described(load_sweep(Path("study.yaml")).runs) == described(runs)


def test_each_cell_repeats_with_its_own_winner_also_if_variants_are_equal():
    script = "import sys, structlearn\nx, d, y, seed = map(int, sys.argv[1:])\n"
    write({"train.py": script + "structlearn.job().log(epoch=1, valid_loss=abs(x - d), test_loss=10 * x + y + seed)"})
    variants = {"A": {"tune": {"x": [1, 2]}}, "Same": {"tune": {"x": [2, 1]}}, "More": {"extends": "A", "y": 5}}
    sweep = {"seeds": 1, "grid": {"d": [None, 2]}, "variants": variants | {"Plain": {"x": 3}}}
    submit(write_sweep({"command": "python train.py {x} {d} {y} {seed}", "d": 1, "y": 0, "sweep": sweep}))
    assert [loss for *_, loss in scores("runs")] == [10, 20, 15, 25, 30, 30, 10, 20]
    with chdir(collect() / "code"):
        runs = load_sweep(Path("study.yaml")).runs
    assert [(run.variant.name, run.config["d"], run.config["x"]) for run in runs] == [
        *((name, winner, winner) for name in ("A", "Same", "More") for winner in (1, 2)),
        ("Plain", 1, 3),
        ("Plain", 2, 3),
    ]


def test_a_tuned_row_repeats_from_the_models_of_another():
    rates = {"optimizer.name": "sgd", "tune": {"optimizer.lr": [0.1, 0.01]}}
    sweep = {
        "seeds": 1,
        "grid": {"data.train_size": [40, 60]},
        "tuning": {"proxy": {"epochs": 1}},
        "variants": {"A": rates, "B": rates | {"model.weights": {"variant": "A"}}},
        "exclude": [
            {"variant": name, "data.train_size": size, "optimizer.lr": rate}
            for name, size, rate in (("A", 40, 0.1), ("A", 60, 0.01), ("B", 40, 0.01), ("B", 60, 0.1))
        ],
    }
    submit(write_sweep({"model": {"name": "mlp", "widths": [4]}, "sweep": sweep}), "--epochs", "2")
    expected, review = scores("runs"), collect()
    assert not re.findall(rb"alice|dissertation|acct77|part88|lab99|uni\.edu", all_bytes())
    pd.testing.assert_frame_equal(analysis.load(review / "records.h5").epochs, analysis.load("runs").epochs)
    assert scores(ZIP) == expected
    with chdir(review):
        assert load_sweep(Path("study_with_tuning.yaml")).runs[0].config.epochs == 1
        for name in ("study.yaml", "study_2.yaml"):  # the winners of B would not find those of A in one file
            submit(name, only=["variant=B"])
        assert scores("runs") == expected
        assert len(list(Path("runs").glob("*/*/record.h5"))) == 4


def test_each_row_of_a_script_repeats_with_its_own_code(project, monkeypatch, capsys):
    write({"train.py": SCRIPT, "src/pack/__init__.py": "# by me@home.org", "src/pack/offset.py": "VALUE = 1"})
    write({"../shared/patients.txt": "Bob", "../shared/README.md": "Scales"})
    write({"../shared/shared_scale.py": "SCALE = 3", "plays.txt": "to be", ".env": "hunter2", "table.h5": "hunter2"})
    values = {"command": ["HF_TOKEN=hunter2", sys.executable, str(project / "train.py"), "{x}", "{seed}", "plays.txt"]}
    values |= {"code": {"include": ["../shared", ".env", "plays.txt", "table.h5"]}, "monitor": "valid_loss"}
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", f"src:../shared:{os.environ['PYTHONPATH']}")
        for variants, edit in (({"Old": {"tune": {"x": [2, 1]}}}, "VALUE = 20"), ({"New": {"x": 5}}, "VALUE = 300")):
            submit(write_sweep(values | {"sweep": {"seeds": 1, "variants": variants}}))
            write({"src/pack/offset.py": edit})
    capsys.readouterr()
    review = collect()
    summary = json.loads(capsys.readouterr().out)
    assert summary["mentions"]["code/project/src/pack/__init__.py"] == ["me@home.org"]
    assert summary["possible_data"] == []
    assert {"code/shared/patients.txt", "code-2/shared/patients.txt"} <= summary["left_out"].keys()
    assert "code/shared/README.md" in summary["own_files"]
    assert summary["code_bytes"] == sum((review / file).stat().st_size for file in summary["own_files"])
    assert not re.findall(rb"alice|dissertation|acct77|hunter2|VALUE = 300", all_bytes())
    for top in ("code", "code-2"):
        assert summary["left_out"][f"{top}/project/plays.txt"] == "data"
        shutil.copy("plays.txt", review / top / "project")
    follow_readme(review, "submit")
    assert scores(review / "code/project/runs/study") == [("New", 0, 2 * (15 + 20 + 5))]
    assert scores(review / "code-2/project/runs/study") == [("Old", 0, 2 * (3 + 1 + 5))]


def test_without_a_copy_only_unchanged_code_is_taken(monkeypatch):
    write({"train.py": "import structlearn\nstructlearn.job().log(epoch=1, valid_loss=1)"})
    submit(write_sweep({"command": "python train.py"}), copy_code=False)
    assert (collect() / "code/train.py").exists()
    monkeypatch.setattr(contents, "MAX_BYTES", 10)
    with pytest.raises(ConfigError, match="allowed"):
        collect()
    write({"train.py": "pass"})
    review = collect(expected=1)
    assert not list(review.rglob("*.py"))
    assert "train.py" in (review / "README.md").read_text()


def test_a_later_metric_brings_its_code():
    pretend({})
    write({"late_metric.py": "import late_helper", "late_helper.py": "", "other.py": ""})
    write({"runs/sweep/evaluated.json": '["f1", "late_metric:entropy"]'})
    assert {file.name for file in collect().rglob("*.py")} == {"late_metric.py", "late_helper.py"}
    Path("late_metric.py").unlink()
    collect(expected=1)


def test_a_metric_that_only_the_file_names_brings_its_code():
    runs = pretend({})
    write({"late_metric.py": "def entropy(outputs, targets): ..."})
    source, folder = load_sweep_source(write_sweep({"metrics": ["late_metric:entropy"]})), SweepFolder(Path("runs"))
    folder.add_runs(runs, file=StoredFile.of(source, source.file.resources).save(folder))
    review = collect()
    assert (review / "code/late_metric.py").exists()
    assert "late_metric:entropy" in (review / "code/study.yaml").read_text()


def test_a_wrong_path_to_the_records_leads_to_the_right_one():
    pretend({})
    review = collect()
    with pytest.raises(analysis.RecordError, match=re.escape(str(review / "records.h5"))):
        analysis.load(review)
    ZIP.write_bytes(ZIP.read_bytes()[:-100])
    with pytest.raises(analysis.RecordError, match="zip file"):
        analysis.load(ZIP)


@pytest.mark.parametrize("search", [{}, {"optimizer.name": "sgd", "tune": {"optimizer.lr": [0.1, 0.01]}}])
def test_one_row_needs_no_inputs_of_the_others(search):
    others = {
        "table": {"data": {"name": "tabular", "root": "absent.csv", "target": "y"}},
        "text": {"data": {"name": "text", "root": "absent.txt"}, "model": {"name": "lstm"}},
        "module": {"optimizer.name": "absent_package:Optimizer"},
        "weights": {"model.weights": "absent.safetensors"},
    }
    variants = {name: search | values for name, values in ({"here": {}} | others).items()}
    file = write_sweep({"epochs": 1, "model": {"name": "mlp"}, "sweep": {"seeds": 1, "variants": variants}})
    submit(file, only=["variant=here"])
    assert [variant for variant, *_ in scores("runs")] == ["here"]
    for name in others:
        with pytest.raises(ConfigError, match="absent"):
            submit(file, only=[f"variant={name}"])


def test_a_study_without_trials_announces_no_tuning(capsys):
    file = write_sweep({"sweep": {"variants": {"A": {}, "B": {"model.weights": {"variant": "A"}}}}})
    submit_sweep(file, ["--run_dir", "runs"], "debug", dry_run=True, as_json=False)
    printed = capsys.readouterr().out
    assert "will follow" in printed
    assert "tuning:" not in printed


def test_an_unfinished_sweep_says_so_and_an_empty_one_is_refused():
    first, second = pretend({"sweep": {"seeds": 2}}, is_stored=False)
    shutil.rmtree(first.config.run_dir)
    assert first.id in (collect(expected=1) / "README.md").read_text()
    shutil.rmtree(second.config.run_dir)
    with pytest.raises(ConfigError, match="no run"):
        collect()


def test_a_full_disk_leaves_the_earlier_artifact(monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    pretend({})
    collect()
    before = ZIP.read_bytes(), set(ZIP.parent.iterdir())
    monkeypatch.setattr(archive, "_write_entry", fail)
    with pytest.raises(RunError, match="No space"):
        collect()
    assert (ZIP.read_bytes(), set(ZIP.parent.iterdir())) == before


@pytest.mark.parametrize(
    ("name", "out"), [("a.h5", None), ("mine.zip", None), ("dir.zip", None), ("a.zip", Path("a.h5"))]
)
def test_a_bad_output_is_refused(name, out):
    pretend({})
    write({"mine.zip": "mine", "dir.zip/file": ""})
    with pytest.raises(ConfigError, match="--artifact"):
        collect_sweep(Path("runs"), out, as_json=False, artifact=Path(name))
    assert Path("mine.zip").read_text() == "mine"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        *(
            (text, text)
            for text in ("adam", "val/acc", "{run_dir}/a/b", "https://x.org/a/b", "mAP@0.5", "--api-key {k}")
        ),
        ({"pad_token": "</s>", "api_key": "abc"}, {"pad_token": "</s>", "api_key": "anonymous"}),
        (["--password", "abc", "x"], ["--password", "anonymous", "x"]),
        (
            {
                "sweep": {
                    "variants": {"v1.2": {"loggers": ["wandb"], "zip": {"resources.qos": ["a"], "a.loggers": [1]}}}
                }
            },
            {"sweep": {"variants": {"v1.2": {"zip": {"a.loggers": [1]}}}}},
        ),
        ("https://me:abc@x.org/a", "https://x.org/a"),
        ("/u/adam/env/bin/python /u/adam/p/t.py --in=/d/adam/f{n}.csv", "python t.py --in=data/f{n}.csv"),
        (["/a/t.csv", "/b/t.csv", "../../../a/t.csv"], ["data/t.csv", "data/2/t.csv", "data/t.csv"]),
    ],
)
def test_only_paths_and_secrets_change_in_values(given, expected):
    assert Anonymizer(PrivateFacts({"adam"}, projects=["/u/adam/p"]), [], []).values(given) == expected
