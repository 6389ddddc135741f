"""The reference of the formats names everything in the files that are written, and its code reads them."""

import json
import re
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pytest
from safetensors import safe_open
from torch import nn

import structlearn
from docs._tools.make_formats import pages
from structlearn.hpc.files.record import Record
from structlearn.hpc.files.record_layout import ATTRIBUTES, TABLES
from structlearn.hpc.files.record_tables import GROUPS
from structlearn.hpc.trained.landscape.result_file import LandscapeResult

ROOT = Path(__file__).parents[2]
PAGE = "\n\n".join(pages()["reference/formats.md"]) + "\n"
KINDS = {int: "i", float: "f", str: "S"}


def missing(names, *headings):
    """The names that do not appear as code in these sections of the page."""
    sections = {part.partition("\n")[0]: part for part in re.split(r"^#{2,3} ", PAGE, flags=re.MULTILINE)}
    code = {word.strip("/") for each in headings for word in re.findall(r"`([^`\n]+)`", sections[each])}
    return sorted(set(names) - code)


def test_each_group_has_the_documented_datasets_with_their_types_and_axes():
    record = Record()
    for name, table in TABLES.items():
        record[name].append(**dict.fromkeys(table.fields, 1))
    record.alrao.rates = record.alrao.kept_rates = {"LAYER": nn.Linear(1, 3).bias.detach()}
    record.alrao.append(1, [0.5, 0.5], 0, 0)
    record.structure.append({"a": 3}, "pruning", "0" * 16, 0, strength=0.1)
    record.changes.append(1, 1, "epochs", "1", "2")
    record.sparsity.append(1, {"a": 9}, {key: {"a": 1} for key in ("kept", "live", "guarded", "factors")})
    record.declare_metrics({}, "valid_loss")
    record.exchange_choice = {"label": "sync"}
    attributes, groups = record.contents({})
    assert attributes.keys() <= ATTRIBUTES.keys()
    assert {
        name: {key: (array.dtype.kind, array.ndim) for key, array in arrays.items()} for name, arrays in groups.items()
    } == {
        name: {key: (KINDS[each.type], each.shape.count(",") + 1) for key, each in group.fields.items()}
        for name, group in (TABLES | GROUPS).items()
    }
    for name, arrays in groups.items():
        assert not missing(arrays, f"/{name}")


def test_a_saved_pruned_model_is_described(tmp_path):
    structlearn.save_pruned(nn.Linear(2, 2), tmp_path)
    with safe_open(tmp_path / "pruned.safetensors", "pt") as file:
        metadata = file.metadata()
    about = json.loads(metadata["structlearn.pruned"])
    assert not missing([*metadata, *about, *about["shape"]], "Saved pruned models")


def test_a_landscape_is_described(tmp_path):
    LandscapeResult({}, {}, ["a"], 1, [[0.0], [0.0]], [(0.0, 0.0)]).write(tmp_path)
    with h5py.File(tmp_path / "landscape.h5") as file:
        assert not missing([*file.attrs, *file, *(f"runs/{name}" for name in file["runs"])], "Landscapes")


def test_packed_images_are_described(tmp_path, environment):
    image = pytest.importorskip("PIL.Image")
    for name in ("a", "b"):
        (tmp_path / "photos" / name).mkdir(parents=True)
        image.fromarray(np.full((8, 8, 3), ord(name), np.uint8)).save(tmp_path / "photos" / name / "0.png")
    run_python(["-m", "structlearn.jobs", "data", "pack", "photos", "--out", "photos.h5"], environment, tmp_path)
    with h5py.File(tmp_path / "photos.h5") as file:
        assert not missing([*file.attrs, *file], "Packed images")


def run_python(arguments, env, folder):
    line = [sys.executable, *arguments]
    done = subprocess.run(line, env=env, cwd=folder, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_a_run_is_described_and_the_code_reads_it(train, cold, environment, tmp_path):
    done = train("--epochs", "1", "--progress", "none", "--record.every_steps", "5", "--json")
    assert done.returncode == 0, done.stderr
    run_python(["-m", "structlearn.jobs", "export", "runs/example", "--out", "a.safetensors"], environment, tmp_path)
    run_dir, summary = tmp_path / "runs" / "example", json.loads(done.stdout)
    files = [*run_dir.iterdir(), *(run_dir / "logs").iterdir()]
    assert missing([str(path.relative_to(run_dir)) for path in files], "Run folder") == []
    assert not missing([*summary, *summary["exchange"]], "Summary")
    for name in ("status.json", "logs/rank-0000.json"):
        assert not missing(json.loads((run_dir / name).read_bytes()), "Status", "Summary")
    assert not missing(json.loads((run_dir / "inference.json").read_bytes()), "Latency")
    with h5py.File(run_dir / "record.h5") as record:
        assert {key: np.asarray(value).dtype.kind for key, value in record.attrs.items()} == {
            key: KINDS[ATTRIBUTES[key].type] for key in record.attrs
        }
        assert ATTRIBUTES.keys() - record.attrs.keys() == {
            "metrics",
            "monitor",
            "exchange_choice",
            "optimizer_account",
            "series",
            "custom_methods",
            "score_code",
            "samples_checksum",
            "flops_positions",
            "has_user_root",
            "shared_beginning",
        }
        assert not [column for name in record for column in missing(record[name], f"/{name}")]
    with safe_open(tmp_path / "a.safetensors", "pt") as file:
        about = json.loads(file.metadata()["structlearn"])
        assert not missing([*file.metadata(), *about, *about["data"]], "Exported models", "Data description")

    newest = max(run_dir.glob("checkpoints/step-*"))
    manifest = json.loads((newest / "manifest.json").read_bytes())["manifest"]
    assert not missing(manifest, "Manifest")
    for name, entry in manifest["files"].items():
        assert not missing([*entry, *(key for tensor in entry["tensors"].values() for key in tensor)], "Manifest")
        with h5py.File(newest / name) as file:
            assert not missing(dict(json.loads(file["skeleton"][()].tobytes())["dict"]), "State")

    code = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    bare = [block for block in code if "structlearn" not in block]
    assert (len(code), len(bare)) == (4, 2)
    check = "import sys\nassert not {'torch', 'hpc', 'structlearn', 'analysis', 'mpi4py'} & sys.modules.keys()\n"
    for program, env in (([*bare, check], cold), (code, environment)):
        output = run_python(["-c", "\n".join(program)], env, tmp_path)
        assert "done epochs" in output
        assert "head.weight float32 (10, 256)" in output


@pytest.mark.slow
def test_a_sweep_and_its_collected_file_are_described(environment, tmp_path):
    (tmp_path / "s.yaml").write_text(
        f"run_dir: runs\ncommand: {sys.executable} -c 0 {{a}}\nsweep: {{grid: {{a: [1]}}}}"
    )
    for command in (["submit", "s.yaml", "--cluster", "debug"], ["collect", "runs"]):
        run_python(["-m", "structlearn.jobs", *command], environment, tmp_path)
    folder = tmp_path / "runs"
    assert not missing([f"sweep/{path.name}" for path in folder.glob("sweep/[!.]*")], "Sweep folder")
    assert not missing(json.loads((folder / "sweep" / "submissions.jsonl").read_bytes()), "Sweep folder")
    (attempts,) = folder.glob("*/attempts.jsonl")
    assert not missing(json.loads(attempts.read_bytes()), "Attempts")
    with h5py.File(tmp_path / "runs.h5") as file:
        run = file[attempts.parent.name]
        paths = [*(f"ID/{name}" for name in run), *(f"sweep/{name}" for name in file["sweep"])]
        assert not missing([*file.attrs, *run.attrs, *file["sweep/runs"], *paths], "Collected file")
        assert not missing(run["record.h5"].attrs, "Attributes", "Record of a script")
