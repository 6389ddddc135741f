"""An oversized search, key or text is refused before any setting is drawn or any run is built."""

import pytest

from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file import expansion, random_search
from structlearn.jobs.sweep.search.tpe import planning

DEEP, LONG = ".".join(["model"] * 5000), "x" * 10_000
RATES = "random: {optimizer.lr: {log_uniform: [0.001, 1]}}"
TOO_LARGE = {
    "dotted key": (f"sweep: {{variants: {{a: {{? {DEEP} : 1}}}}}}", "100 are allowed"),
    "key of a script": (f"command: python train.py\n? {DEEP}\n: 1", "100 are allowed"),
    "nested dotted keys": (f"{'a.' * 60}a: {{{'a.' * 60}a: 1}}", "100 are allowed"),
    "aliased key": (f"a: &key {DEEP}\nsweep: {{grid: {{*key : [1]}}}}", "100 are allowed"),
    "long key": (f"? {LONG}\n: 1", "1,024 are allowed"),
    "aliased text": (f"sweep: {{grid: {{model.name: [&s {LONG}{', *s' * 600}]}}}}", "5,000,000 characters"),
    "text in an aliased list": (f"a: &a [{LONG}]\nb: [{'*a, ' * 600}]", "5,000,000 characters"),
    "text in every run": (f"sweep: {{grid: {{model.name: [{LONG}]}}, seeds: 50000}}", "200,000,000"),
    "drawn text": (f"sweep: {{random: {{model.name: {{choice: [{LONG}]}}}}, runs: 50000}}", "200,000,000"),
    "search": (f"sweep: {{{RATES}, runs: 100000, seeds: 100}}", "100,000 are allowed"),
    "seeds of many digits": (f"sweep: {{{RATES}, runs: 100000, seeds: {'9' * 4299}}}", "100,000 are allowed"),
    "tpe": (f"sweep: {{{RATES}, runs: 100000, sampler: tpe}}", "allows 1,000"),
    "halving": (f"sweep: {{{RATES}, runs: 25000, halving: {{}}}}", "20,000 are allowed"),
    "small space": ("sweep: {random: {epochs: {integer: [1, 9]}}, runs: 100000}", "only 9 "),
    "rounded space": (f"sweep: {{{RATES}, runs: 100000}}", "got 100,000"),
}


@pytest.fixture
def submit(tmp_path, monkeypatch):
    monkeypatch.setattr(expansion, "_expand_runs", lambda *_: pytest.fail("runs were built"))

    def dry_run(text, *overrides):
        (file := tmp_path / "sweep.yaml").write_text(f"run_dir: {tmp_path / 'runs'}\n{text}\n")
        submit_sweep(file, overrides, "local", dry_run=True, as_json=False)

    return dry_run


@pytest.mark.parametrize("case", TOO_LARGE)
def test_an_oversized_file_is_refused_with_its_limit(submit, monkeypatch, case):
    monkeypatch.setattr(random_search, "iter_draws", lambda *_: pytest.fail("settings were drawn"))
    text, limit = TOO_LARGE[case]
    with pytest.raises(ConfigError, match=limit) as error:
        submit(text)
    assert len(str(error.value)) < 500


def test_tpe_refuses_too_many_seeds_before_it_builds_a_run(submit, monkeypatch):
    monkeypatch.setattr(planning, "check_optuna_installed", lambda: None)
    with pytest.raises(ConfigError, match="10,000 runs"):
        submit(f"sweep: {{{RATES}, runs: 20, seeds: 1000, sampler: tpe}}")


def test_an_oversized_override_is_refused(submit):
    with pytest.raises(ConfigError, match="100 are allowed"):
        submit("command: python train.py", f"--{DEEP}", "1")
    with pytest.raises(ConfigError, match="100 are allowed"):
        set_dotted_key({}, DEEP, 1)


@pytest.mark.parametrize(
    ("value", "size"),
    [({"choice": [1, [{"integer": [1, 3]}, {"choice": ["a", "b"]}]]}, 7), ({"log_integer": [1, 4]}, 4)],
)
def test_a_space_may_be_used_up(value, size):
    assert len(random_search.sample_settings({"key": value}, size, 0)) == size
