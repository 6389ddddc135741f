"""With a site's preset, each study and its rehearsal ask for what the preset has. No data are read."""

import re
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from structlearn.hpc.config.run_length import tokens_per_step
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands import rehearse, submit
from structlearn.jobs.studies.catalog import study_files
from structlearn.jobs.sweep.file import training_runs
from structlearn.jobs.sweep.file.expansion import SweepSource, expand_sweep, load_resources, load_sweep_source

PRESETS = sorted((Path(__file__).parents[4] / "examples" / "sites").glob("*.yaml"))
SHORTEST_LIMIT_MIN = 20 * 60  # Jean Zay's
MOST_GPUS_OF_A_NODE = 4


class SubmittedError(Exception):
    """Ends a rehearsal before it submits its kinds."""


def stop_before_the_jobs(_folder, kinds, *_):
    raise SubmittedError(kinds)


@pytest.fixture(autouse=True)
def _login_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("STRUCTLEARN_SITE", "")


def read_request(script):
    """Return the lines of batch scripts that ask for cores or memory."""
    return set(re.findall(r"^#SBATCH --((?:cpus|mem).*)", script, re.MULTILINE))


@cache
def request_of(preset):
    """Return those that a preset has by itself."""
    site, _ = load_resources(None, ["--resources.site", str(preset)])
    memory = {f"{name}={value}" for name, value in site.sbatch_options.items() if name.startswith("mem")}
    return site, {f"cpus-per-task={site.cpus_per_rank}", *memory}


def thin_out(source):
    """Return a first run for each set of resources, and for each variant whose climb may ask custom code."""
    firsts = {}
    for combination in source.combinations():
        name = combination.variant.name
        is_climbed = name in source.searches and bool(source.searches[name].climbed)
        own = {key: value for key, value in combination.values_with_proxy().items() if key.startswith("resources.")}
        firsts.setdefault((repr(own), is_climbed and name), combination)
    return list(firsts.values())


@pytest.mark.parametrize("name", study_files())
def test_a_study_and_its_rehearsal_ask_only_for_what_each_preset_allows(name, monkeypatch, capsys):
    monkeypatch.setattr(training_runs, "check_config", lambda *_: None)
    monkeypatch.setattr(submit, "check_custom_code", lambda *_, **__: None)
    monkeypatch.setattr(rehearse, "_train", stop_before_the_jobs)
    path = study_files()[name]
    fewer = ["--sweep.seeds", "1", "--sweep.published", "null"]
    fewer += ["--sweep.runs", "2"] if "random:" in path.read_text() else []
    combinations = thin_out(load_sweep_source(path, fewer))
    monkeypatch.setattr(SweepSource, "combinations", lambda _: combinations)
    assert len(PRESETS) >= 6
    for preset in PRESETS:
        site, request = request_of(preset)
        overrides = [*fewer, "--resources.site", str(preset)]
        assert submit.submit_sweep(path, overrides, "slurm", dry_run=True, as_json=False) == 0
        script = capsys.readouterr().out
        assert read_request(script) == request, preset.name
        assert max(map(int, re.findall(r"--time=(\d+)", script))) <= SHORTEST_LIMIT_MIN
        assert max(map(int, re.findall(r"--ntasks-per-node=(\d+)", script))) <= MOST_GPUS_OF_A_NODE
        with pytest.raises(SubmittedError) as submitted:
            rehearse.rehearse_sweep(path, overrides, "slurm", dry_run=False, as_json=False)
        for kind in submitted.value.args[0]:
            asked = kind.short_run.resources
            assert replace(asked, ranks=1, nodes=1, gpus_per_rank=0, timeout_min=site.timeout_min) == site
            assert asked.timeout_min <= kind.runs[0].resources.timeout_min


def pretraining_runs(*overrides):
    return expand_sweep(load_sweep_source(study_files()["pretraining"], overrides, defer_inputs=True)).runs


def test_the_way_to_eight_gpus_keeps_the_batch_and_each_ranks_memory():
    (options,) = re.findall(r"^# +(--resources.ranks .*)", study_files()["pretraining"].read_text(), re.MULTILINE)
    for ranks, runs in ((1, pretraining_runs()), (8, pretraining_runs(*options.split()))):
        assert {(run.resources.ranks, run.resources.mem_gb) for run in runs} == {(ranks, 32 * ranks)}
        assert {tokens_per_step(run.config, ranks) for run in runs} == {524_288}


@pytest.mark.parametrize(
    ("overrides", "advice"),
    [
        ("--resources.ranks 8", "set accumulate: 2;"),
        ("--resources.ranks 64", "set accumulate: 1 and data.batch_size: 8;"),
        ("--resources.ranks 24", "lower accumulate or data.batch_size;"),
        ("--resources.ranks 2 --schedule.warmup_steps 9000", "); make it shorter"),  # one rank would not do either
    ],
)
def test_the_refusal_for_too_few_steps_names_the_way_to_the_same_batch(overrides, advice):
    with pytest.raises(ConfigError, match=re.escape(advice)):
        pretraining_runs(*overrides.split(), "--sweep.zip", "{}")
