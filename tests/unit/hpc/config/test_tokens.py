"""A length in tokens, and the monitor of language models: in configurations, and in whole runs in this process."""

import json

import h5py
import numpy as np
import pytest
import torch
import yaml

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import resolve_run_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_to_dict, load_config, resolve_config, resolve_for_resume
from structlearn.hpc.config.run_length import known_steps
from structlearn.hpc.run import train_run
from structlearn.hpc.run_warnings import read_warnings_and_notes
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from tests.support.identical import differences
from tests.unit.hpc.config.test_run_length import StopAfter, status, weights

DATA = {"name": "tokens", "root": "train.bin", "length": 8, "batch_size": 4}  # 32 tokens a step, 16 steps a pass
RUN = {
    "data": DATA,
    "model": {"name": "gpt", "embedding": 4, "heads": 1, "layers": 1},
    "optimizer": {"name": "sgd", "lr": 0.1},
}


@pytest.fixture
def corpus(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, size in (("train", 513), ("val", 65)):
        np.random.default_rng(size).integers(0, 5, size).astype("<u2").tofile(f"{name}.bin")
    return tmp_path


def train(run_dir, stop=None, progress="none", **values):
    """Return the columns of /epochs, and the record's attributes."""
    config = resolve_run_config({**RUN, "run_dir": str(run_dir), **values})
    assert train_run(config, SingleProcess(), stop or StopRequest(), progress=progress) == (75 if stop else 0)
    with h5py.File(run_dir / "record.h5") as file:
        return {name: column[()].tolist() for name, column in file["epochs"].items()}, dict(file.attrs)


def test_all_spellings_of_a_number_are_one_run():
    configs = [load_config(None, ["--tokens", word]) for word in ("2e9", "2.0e9", "2_000_000_000", "'2e9'")]
    assert {(type(config.tokens), config.tokens, config.steps) for config in configs} == {(int, 2 * 10**9, None)}
    assert len(set(map(compute_run_id, configs))) == 1
    ratios = [resolve_config({"tokens": {"per_parameter": number}}) for number in (20, 20.0, 5)]
    assert compute_run_id(ratios[0]) == compute_run_id(ratios[1]) != compute_run_id(ratios[2])
    for config in (configs[0], ratios[0]):
        assert resolve_config(config_to_dict(config)) == config


@pytest.mark.parametrize(
    "tokens", [2.5, 0, True, "2B", float("inf"), 1e30, [1], {}, {"per_parameter": 0}, {"per_parameter": 2e9}]
)
def test_a_bad_number_of_tokens_gets_one_error(tokens):
    with pytest.raises(ConfigError) as caught:
        resolve_config({"tokens": tokens})
    (problem,) = caught.value.problems
    assert problem.startswith("tokens")


@pytest.mark.parametrize("other", [{"steps": 5}, {"epochs": 10}, {"epochs": 10, "evaluation": {"every_steps": 2}}])
def test_a_file_has_one_length(other):
    with pytest.raises(ConfigError, match="one length"):
        resolve_config({"tokens": 1000, **other})


def test_an_override_replaces_any_other_length(tmp_path):
    path = tmp_path / "run.yaml"
    path.write_text("tokens: 1e6")
    assert load_config(path, ["--steps", "7"]).length_key == "steps"
    assert load_config(path, ["--epochs", "7"]).length_key == "epochs"
    assert load_config(path, ["--steps", "7", "--tokens.per_parameter", "5"]).tokens.per_parameter == 5
    assert load_config(path, ["--tokens.per_parameter", "5"]).tokens.per_parameter == 5


def test_the_steps_count_the_tokens_of_all_training_ranks():
    config = resolve_config({**RUN, "tokens": 641, "accumulate": 2})
    assert [known_steps(config, ranks) for ranks in (1, 2)] == [11, 6]
    served = resolve_config({**RUN, "tokens": 640, "exchange": {"name": "downpour", "tau": 2, "master": "own"}})
    assert known_steps(served, 3) == 10
    by_size = resolve_config({**RUN, "tokens": {"per_parameter": 0.5}})
    assert (known_steps(by_size, 1), known_steps(by_size, 1, parameters=640)) == (None, 10)


@pytest.mark.parametrize(
    ("more", "key"),
    [
        ({"data": {"name": "digits"}, "model": {"name": "mlp"}}, "tokens"),
        ({"sparsity": {"name": "ticket", "rounds": 1}}, "tokens"),
        ({"pruning": {"name": "norm"}}, "pruning.until_epoch"),
        ({"schedule": {"name": "wsd", "warmup_steps": 11}}, "schedule.warmup_steps"),
    ],
)
def test_what_does_not_fit_the_tokens_is_refused(more, key, corpus):
    with pytest.raises(ConfigError) as caught:
        check_config(resolve_config({**RUN, "tokens": 320, **more}), None, 1)
    assert [problem.partition(":")[0] for problem in caught.value.problems] == [key]


def test_a_run_by_tokens_equals_one_with_their_steps_and_resumes_exactly(corpus, capsys):
    schedule = {"name": "wsd", "warmup_steps": 2}
    train(corpus / "steps", steps=12, schedule=schedule)
    rows, attributes = train(corpus / "whole", progress="plain", tokens=370, schedule=schedule)
    torch.testing.assert_close(weights(corpus / "whole"), weights(corpus / "steps"), rtol=0, atol=0)
    assert rows["tokens"][-1] == status(corpus / "whole")["tokens"] == 384
    assert status(corpus / "whole")["tokens_per_second"] == pytest.approx(384 / rows["train_seconds"][-1], abs=0.1)
    assert capsys.readouterr().out.count("tokens/s") > 1
    assert not any(text.startswith("tokens") for text in read_warnings_and_notes(corpus / "whole")[0])

    stored, used = yaml.safe_load(attributes["config"]), json.loads(attributes["used_values"])
    assert (stored["tokens"], stored["steps"], stored["evaluation"]["every_steps"]) == (370, None, None)
    assert (used["steps"], used["evaluation.every_steps"]) == ({"value": 12}, {"value": 2})

    train(corpus / "broken", StopAfter(5), tokens=370, schedule=schedule)
    train(corpus / "broken", tokens=370, schedule=schedule)
    assert not differences(corpus / "whole", corpus / "broken")


def test_tokens_per_parameter_are_resolved_and_checked_by_the_rank(corpus):
    values = {"tokens": {"per_parameter": 1}, "model": RUN["model"] | {"tied": True}}
    rows, _ = train(corpus / "run", **values)
    assert 0 <= rows["tokens"][-1] - rows["parameters"][-1] < 32
    values["schedule"] = {"name": "wsd", "warmup_steps": 500}
    check_config(resolve_config({**RUN, **values, "run_dir": "short"}), None, 1)
    with pytest.raises(ConfigError, match=r"schedule\.warmup_steps: got 500"):
        train(corpus / "short", **values)


@pytest.mark.parametrize(("batch_size", "steps"), [(8, 8), (2, 32)])
def test_another_batch_size_resumes_at_the_same_token(batch_size, steps, corpus):
    train(corpus / "run", StopAfter(6), tokens=512)
    repeated = 32 * status(corpus / "run")["step"] % (8 * batch_size)  # by rounding down to a whole step
    rows, _ = train(corpus / "run", tokens=512, data=DATA | {"batch_size": batch_size})
    assert (rows["step"][-1], rows["tokens"][-1]) == (steps, 512 + repeated)
    assert status(corpus / "run")["epoch"] == status(corpus / "run")["epochs"] == len(rows["step"])


def test_more_tokens_extend_a_finished_run(corpus):
    run = corpus / "run"
    train(run, tokens=160)
    rows, _ = train(run, tokens=480)
    assert rows["step"] == [1, 2, 3, 4, 5, 6, 8, 10, 12, 14, 15]
    train(corpus / "whole", tokens=480)
    torch.testing.assert_close(weights(run), weights(corpus / "whole"), rtol=0, atol=0)
    with pytest.raises(ConfigError, match="raise tokens above 480"):
        train(run, tokens=320)
    with pytest.raises(ConfigError, match="began with tokens: 480"):
        train(run, steps=30)
    with pytest.raises(ConfigError, match="but 15 are done"):
        train(run, tokens={"per_parameter": 0.1})


@pytest.mark.parametrize("length", [{"steps": 24}, {"tokens": 768}])
def test_a_run_says_how_often_it_passes_over_its_data(length, corpus, capsys):
    train(corpus / "run", progress="plain", evaluation={"every_steps": 24}, **length)
    (warning,) = [text for text in read_warnings_and_notes(corpus / "run")[0] if "passes" in text]
    shown = capsys.readouterr().out
    assert "1.5 passes" in warning
    assert warning in shown
    assert status(corpus / "run")["failed"] == "chance"
    assert "one epoch" not in shown


@pytest.mark.parametrize(
    ("values", "monitor"),
    [
        (RUN, "valid_loss"),
        ({"data": {"name": "text", "root": "a.txt"}, "model": {"name": "net:Mine"}}, "valid_loss"),
        ({"data": {"name": "my:data"}, "model": {"name": "llama"}}, "valid_loss"),
        ({"model": {"name": "transformers:AutoModelForCausalLM.from_pretrained"}}, "valid_loss"),
        ({"model": {"name": "transformers:AutoModelForTokenClassification.from_pretrained"}}, None),
        ({"data": {"name": "my:data"}, "model": {"name": "lstm"}}, None),
        (RUN | {"monitor": {"name": "valid_accuracy"}}, "valid_accuracy"),
        (RUN | {"monitor": "valid_accuracy"}, "valid_accuracy"),
        (RUN | {"monitor": None}, None),
        (RUN | {"data": DATA | {"validation": 0}}, None),
        (RUN | {"defaults_version": 12}, None),
    ],
)
def test_a_language_model_is_judged_by_its_loss(values, monitor):
    assert getattr(resolve_config(values).monitor, "name", None) == monitor


def test_a_begun_language_model_keeps_its_monitor():
    assert resolve_for_resume(RUN, resolve_config(RUN, 12)).monitor is None
