"""A site's preset fills in what a sweep file leaves out."""

import json
import sys
from pathlib import Path

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands import doctor
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.doctor.slurm_test_job import resources_for_test_job
from structlearn.jobs.sweep.file.expansion import expand_sweep, load_resources, load_sweep, load_sweep_source
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.stored_file import StoredFile

EXAMPLES = Path(__file__).parents[4] / "examples"


@pytest.fixture(autouse=True)
def preset(tmp_path, monkeypatch) -> Path:
    for key in ("HOME", "PATH"):
        monkeypatch.setenv(key, str(tmp_path))
    monkeypatch.delenv("STRUCTLEARN_SITE", raising=False)
    monkeypatch.chdir(tmp_path)
    file = tmp_path / ".config" / "structlearn" / "site.yaml"
    file.parent.mkdir(parents=True)
    file.write_text(
        "partition: gpu\naccount: 042\nmpi: pmix\nTimeout-Min: 2:00:00\nsetup: [module load mpi]\n"
        "sbatch: {mail_type: END, exclusive: true}\n"
    )
    return file


def sweep(text: str = "") -> Path:
    Path("sweep.yaml").write_text(f"run_dir: runs\n{text}\n")
    return Path("sweep.yaml")


def test_the_sweep_wins_even_with_a_default_value(preset) -> None:
    file = sweep("resources: {Partition: null, timeout-min: 60, sbatch: {mail-type: FAIL}}")
    assert load_sweep(file, ["--resources.mpi", "pmi2"]).runs[0].resources == Resources(
        account="042", mpi="pmi2", setup=("module load mpi",), sbatch={"mail-type": "FAIL", "exclusive": True},
        site=str(preset),
    )  # fmt: skip


def test_runs_whose_resources_vary_get_it_and_keep_their_ids() -> None:
    file = sweep("sweep: {zip: {seed: [0, 1], resources.partition: [null, cpu]}}")
    runs, plain = load_sweep(file).runs, load_sweep(file, ["--resources.site", "null"]).runs
    assert [(run.resources.partition, run.resources.timeout_min) for run in runs] == [("gpu", 120), ("cpu", 120)]
    assert plain[0].resources == Resources()
    assert [run.id for run in runs] == [run.id for run in plain]


@pytest.mark.parametrize(
    ("site", "given", "expected"),
    [
        (None, "", (4, 32, 240)),
        (None, "cpus_per_rank: 1, mem_gb: null, timeout_min: 60", (1, None, 60)),
        (None, "sbatch: {mem-per-cpu: 1G}", (4, None, 240)),
        ("partition: gpu", "", (4, None, 240)),
        ("{cpus_per_rank: 32, mem_gb: 9, timeout_min: 30}", "", (32, 9, 30)),
        ("cpus_per_rank: 32", "cpus_per_rank: 2, mem_gb: 8", (2, 8, 240)),
    ],
)
def test_a_files_fallback_comes_last_also_in_jobs_and_the_test_job(preset, site, given, expected) -> None:
    if site is None:
        preset.unlink()
    else:
        preset.write_text(site)
    fallback = "Fallback-Resources: {cpus_per_rank: 4, mem_gb: 32, timeout_min: 4:00:00}"
    file = sweep(f"resources: {{{given}}}\nsweep: {{{fallback}, grid: {{resources.ranks: [null, 2]}}}}")
    source = load_sweep_source(file)
    in_job = StoredFile.decode(StoredFile.of(source, source.file.resources).encode()).parse(source.folder)
    found = [run.resources for each in (source, in_job) for run in expand_sweep(each).runs]
    for resources in (*found, load_resources(file)[0]):
        assert (resources.cpus_per_rank, resources.mem_gb, resources.timeout_min) == expected


def test_the_key_comes_before_the_variable_and_that_before_the_home(tmp_path, monkeypatch) -> None:
    Path("a.yaml").write_text("resources: {qos: a}")
    Path("b.yaml").write_text("qos: b")
    monkeypatch.setenv("STRUCTLEARN_SITE", "b.yaml")
    for text, name in (("resources: {site: ~/a.yaml}", "a"), ("", "b")):
        assert load_sweep(sweep(text)).runs[0].resources == Resources(qos=name, site=f"{tmp_path}/{name}.yaml")
    monkeypatch.setenv("STRUCTLEARN_SITE", "")
    assert load_sweep(sweep()).runs[0].resources == Resources()


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("partiton: a", "partiton.*did you mean partition"),
        ("mem_gb: -1", "mem_gb"),
        ("ranks: 2", "ranks: not allowed in a preset"),
        ("sbatch: {time: 3}", "set resources.timeout_min"),
        ("- a", "a preset has keys of resources"),
        ("a: [", "line"),
    ],
)
def test_a_mistake_is_told_with_the_presets_path(preset, text, said) -> None:
    preset.write_text(text)
    with pytest.raises(ConfigError, match=rf"site\.yaml.*{said}"):
        load_sweep(sweep())


def test_only_a_preset_that_is_named_has_to_be_there(preset) -> None:
    preset.unlink()
    assert load_sweep(sweep()).runs[0].resources == Resources()
    with pytest.raises(ConfigError, match=r"resources\.site: .*gone\.yaml cannot be read"):
        load_sweep(sweep("resources: {site: gone.yaml}"))


def test_submit_says_which_preset_it_has_read(preset, capsys) -> None:
    submit_sweep(sweep(), [], "slurm", dry_run=True, as_json=False)
    lines = capsys.readouterr().out.splitlines()
    assert {f"site preset: {preset}", "#SBATCH --partition=gpu", "module load mpi"} <= set(lines)
    submit_sweep(sweep(), [], "slurm", dry_run=True, as_json=True)
    assert json.loads(capsys.readouterr().out)["presets"] == [str(preset)]


@pytest.mark.parametrize(
    ("site", "options", "python"),
    [
        ("jean-zay", "gres=gpu:4 cpus-per-task=24 constraint=h100 hint=nomultithread", "structlearn-h100/bin/python"),
        ("perlmutter", "gpus-per-node=4 cpus-per-task=32 constraint=gpu qos=regular", " shifter "),
        ("lumi", "gpus-per-node=4 cpus-per-task=7 mem-per-gpu=60G partition=small-g", " singularity run "),
        ("alliance", "gpus-per-node=a100:4 cpus-per-task=12 mem-per-cpu=10G", " python -m "),
        ("alps", "gpus-per-node=4 cpus-per-task=72 partition=normal", "--environment="),
        pytest.param(
            "generic", "gpus-per-node=4 cpus-per-task=8 mem-per-cpu=2G partition=gpu", sys.executable, id="generic"
        ),
    ],
)
def test_the_imagenet_example_leaves_the_sites_choices_to_its_preset(site, options, python, capsys, monkeypatch):
    monkeypatch.setattr("structlearn.jobs.sweep.file.training_runs.check_config", lambda *_: None)  # it has no data
    overrides = ["--resources.site", str(EXAMPLES / "sites" / f"{site}.yaml")]
    submit_sweep(EXAMPLES / "imagenet" / "sweep.yaml", overrides, "slurm", dry_run=True, as_json=False)
    text = capsys.readouterr().out
    assert {f"#SBATCH --{option}" for option in options.split()} <= set(text.splitlines())
    assert ("--partition" in text) == ("partition" in options)
    assert f"{(75 + 8 * 30) * 4 * 8} GPU hours" in text  # the final runs, and eight climbs at their limit
    assert python in text.partition("\nsrun --ntasks=8 --nodes=2 ")[2]


def test_the_test_job_takes_it_without_a_sweep(preset, capsys, monkeypatch) -> None:
    job = resources_for_test_job(None, [])
    assert (job.partition, job.mpi) == ("gpu", "pmix")
    monkeypatch.setattr(doctor, "CHECKS", {})
    doctor.run_doctor(as_json=True, job=job)
    assert json.loads(capsys.readouterr().out)["checks"][0]["finding"] == str(preset)
