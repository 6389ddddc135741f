"""The sources' studies: each is listed, written, accepted for SLURM, and trains on stand-in data."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.config.sections.custom_code import missing_module_problem
from structlearn.hpc.config.yaml_io import dump_yaml
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.init_study import write_study
from structlearn.jobs.commands.list_builtins import print_studies
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.ranks.start_training import run_training
from structlearn.jobs.rehearsal.short_runs import group_into_kinds
from structlearn.jobs.studies.catalog import describe_study, study_files
from structlearn.jobs.sweep.file.expansion import build_run, load_sweep, load_sweep_source
from structlearn.models import build
from tests.support.study_data import WIDTH, write_study_data

MNIST = "wolinski-pruning-mnist"
FEW_STEPS = {
    "steps": 4,
    "evaluation.every_steps": 2,
    "evaluation.samples": 4,
    "data.batch_size": 4,
    "data.train_size": None,
    "compute.device": "cpu",
    "compute.compile": False,
}
SMALLER = {"model.width": WIDTH, "schedule.warmup_steps": 1}
TINY_LLAMA = {"model.layers": 1, "data.length": 16, "data.vocab_size": 50, "accumulate": 2}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    root = tmp_path_factory.mktemp("data")
    write_study_data(root / "full", full_counts=True)
    write_study_data(root / "small", full_counts=False)
    return root


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STRUCTLEARN_DATA", str(tmp_path / "data"))


def test_studies_are_listed_without_their_data(capsys):
    print_studies(as_json=True)
    listed = {study.pop("name"): study for study in json.loads(capsys.readouterr().out)}
    assert list(listed) == list(study_files())
    assert {study["source"] for study in listed.values()} >= {"Wolinski 2020", "Blot 2018", "ShrinkNets draft"}
    assert listed["blot-maxmin-mnist"]["runs"] == 2 * (2 + 3)
    assert listed["pretraining"]["runs"] == 3 * 2 * 55 + 3 * 4 * 3 * 3  # the lengths share their trials
    assert all(study["hours"] > 0 for study in listed.values())
    assert (listed["wolinski-alrao-imagenet"]["hours"], listed[MNIST]["device"]) == (1100, "GPU")


def test_init_gives_the_cost_and_the_rehearsal_before_the_submission(capsys):
    write_study(MNIST, None, force=False)
    text = capsys.readouterr().out
    assert text.index("GPU-hours") < text.index("--rehearse") < text.index("--cluster slurm")


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("optimizers", " --columns model"),
        ("blot-weldon-imagenet", " --score test_accuracy,test_top5_accuracy"),
        ("pretraining", " --baseline variant=AdamW --against tokens"),
        (MNIST, " --rows variant"),
        ("blot-maxmin-mnist", ""),
    ],
)
def test_init_gives_the_command_for_the_studys_table(name, options, capsys):
    write_study(name, None, force=False)
    assert capsys.readouterr().out.endswith(f"structlearn paper runs/{name}{options}\n")


@pytest.mark.parametrize("name", [MNIST, "wolinski-alrao-ptb", "wolinski-alrao-imagenet"])
def test_the_error_for_missing_data_says_where_to_get_them(name, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    source = load_sweep_source(study_files()[name])
    with pytest.raises(ConfigError, match=r"https?://"):
        build_run(source, source.combinations()[0], latest_defaults_version())


def without_missing_packages(name):
    """Return the overrides that leave out the variants whose optimizer is not installed, and the stored values."""
    rules = []
    for variant, values in load_sweep_source(study_files()[name]).file.sweep.variants.items():
        optimizer = values.get("optimizer.name", "")
        if ":" in optimizer and missing_module_problem("optimizer.name", optimizer):
            rules.append({"variant": variant})
    return ["--sweep.exclude", json.dumps(rules), "--sweep.published", "null"] if rules else []


@pytest.mark.parametrize("name", study_files())
def test_a_study_passes_a_dry_run_for_gpus_without_a_warning(name, data, capsys):
    Path("data").symlink_to(data / "full")
    write_study(name, None, force=False)
    capsys.readouterr()
    study, overrides = describe_study(study_files()[name]), without_missing_packages(name)
    assert submit_sweep(Path(f"{name}.yaml"), overrides, "slurm", dry_run=True, as_json=True) == 0
    printed = capsys.readouterr()
    summary = json.loads(printed.out)
    runs = summary["runs"] + summary.get("stages", {}).get("tuning_to_come", 0)
    assert runs < study.runs if overrides else runs == study.runs
    assert summary["folder"] == f"runs/{name}"
    assert bool(summary["gpu_hours"]) == (study.device == "GPU")
    assert printed.err == ""


def test_the_cost_of_pretraining_follows_from_its_models():
    path = study_files()["pretraining"]
    source = load_sweep_source(path, defer_inputs=True)
    sizes = source.file.sweep.zip
    flops = 0
    for embedding, layers, heads in zip(
        *(sizes[f"model.{key}"] for key in ("embedding", "layers", "heads")), strict=True
    ):
        with torch.device("meta"):
            model = build("llama", (1024,), 50304, embedding=embedding, layers=layers, heads=heads)
        weights = sum(map(torch.numel, model.parameters())) - 50304 * embedding
        flops += 6 * weights + 12 * layers * embedding * 1024
    lengths = [float(tokens) for tokens in source.file.sweep.grid["tokens"]]
    with_decays = lengths[-1] + 0.2 * sum(lengths[:-1])
    trials = 2 * 20 * float(source.file.sweep.tuning.proxy["tokens"])
    tokens = source.file.sweep.seeds * (2 * with_decays + lengths[-1]) + trials
    assert describe_study(path).hours == pytest.approx(flops * tokens / 125e12 / 3600, rel=0.02)


def test_pretraining_gives_muons_other_parameters_the_tuned_values():
    source = load_sweep_source(study_files()["pretraining"], defer_inputs=True)
    assert set(source.searches["Muon"].inherited) == set(source.searches["AdamW"].tune)


def shortened(run):
    """Return the run that a rehearsal makes of this one, with even fewer steps."""
    (kind,) = group_into_kinds([run], Path(run.config.run_dir))
    values = config_to_dict(kind.short_run.config)
    given = flatten_keys(values)
    changes = FEW_STEPS | {key: value for key, value in SMALLER.items() if given.get(key)}
    if run.config.tokens:
        changes |= TINY_LLAMA
    for key, value in changes.items():
        set_dotted_key(values, key, value)
    return values


@pytest.mark.slow
@pytest.mark.parallel
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("name", study_files())
def test_each_variant_trains_each_of_its_models(name, data, environment, capfd):
    Path("data").symlink_to(data / "full")
    write_study(name, None, force=False)  # its custom code, too
    kinds = {}
    for run in load_sweep(Path(f"{name}.yaml"), without_missing_packages(name)).runs:
        kinds.setdefault((run.variant.name, run.config.model.name, run.config.data.root), run)
    Path("data").unlink()
    Path("data").symlink_to(data / "small")
    for run in kinds.values():
        Path("short.yaml").write_text(dump_yaml(shortened(run)))
        if run.config.exchange.name == "sync":
            assert run_training(Path("short.yaml"), [], ranks=None, progress="none", as_json=True) == 0, run.label
        else:
            command = [sys.executable, "-m", "structlearn.jobs", "train", "short.yaml", "--json", "--ranks", "2"]
            subprocess.run([*command, "--progress", "none"], env=environment, timeout=300, check=True)
        result = json.loads(capfd.readouterr().out.splitlines()[-1])  # prodigyopt prints a line before it
        split = "valid" if name == "pretraining" else "test"  # FineWeb's shards have no test split
        assert result[f"{split}_loss"] is not None, run.label


def test_the_published_values_follow_another_file_name():
    write_study(MNIST.upper().replace("-", "_"), Path("my #1: étude/mlp.yaml"), force=False)
    published = Path(load_sweep_source(Path("my #1: étude/mlp.yaml")).file.sweep.published)
    assert published.read_bytes() == study_files()[MNIST].with_suffix(".csv").read_bytes()


@pytest.mark.parametrize("suffix", [".yaml", ".csv"])
def test_nothing_is_written_if_one_file_exists(suffix):
    mine = Path(MNIST + suffix)
    mine.write_text("mine")
    with pytest.raises(ConfigError, match="--force"):
        write_study(MNIST, None, force=False)
    assert [path.read_text() for path in Path().iterdir()] == ["mine"]
    write_study(MNIST, None, force=True)
    assert mine.read_text() != "mine"


def test_a_studys_code_goes_where_a_run_imports_it_and_replaces_no_file():
    module, shipped = Path("decentralized.py"), study_files()["decentralized"].with_suffix(".py")
    module.write_text("mine")
    with pytest.raises(ConfigError, match="--force"):
        write_study("decentralized", Path("studies/mine.yaml"), force=False)
    assert [path.read_text() for path in Path().iterdir()] == ["mine"]
    write_study("decentralized", Path("studies/mine.yaml"), force=True)
    assert module.read_bytes() == shipped.read_bytes()


@pytest.mark.parametrize("name", ["wolinsky-pruning-mnist", f"../files/{MNIST}"])
def test_an_unknown_name_gets_the_nearest_one(name):
    with pytest.raises(ConfigError, match=f"did you mean {MNIST}"):
        write_study(name, None, force=False)
