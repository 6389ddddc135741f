"""Ensembles, against the members' own predictions averaged by hand."""

import gc
import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import structlearn
from structlearn.hpc.data.sample_history import SampleRole
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.output_mean import OutputMean
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.jobs.cli import app
from structlearn.jobs.commands.submit import submit_sweep
from tests.support.with_sgd import resolve_with_sgd

X = np.random.default_rng(0).normal(size=(360, 3)).astype(np.float32)
TABLE = pd.DataFrame(X, columns=list("abc")).assign(
    colour=np.random.default_rng(1).choice(["red", "green"], len(X)),
    kind=np.array(["high", "low", "mid"])[np.digitize(X @ [1, 2, 0], [-1, 1])],
    price=1e5 * (X @ [1, 2, 0]) + 3e6,
)
KINDS = {"name": "tabular", "root": "kinds.csv", "target": "kind"}
PAIRS = {"batch_size": 12, "validation": 0}
RUNS = {
    "kinds": {"data": KINDS},
    "prices": {"data": {"name": "tabular", "root": "prices.csv", "task": "regression"}},
    "tags": {"data": {"name": "tasks:tags", "task": "multilabel", **PAIRS}, "model": {"name": "tasks:linear"}},
    "masks": {"data": {"name": "tasks:masks", "task": "segmentation", **PAIRS}, "model": {"name": "tasks:pixels"}},
    "tokens": {
        "data": {"name": "tasks:texts", "collate": "tasks:pad", "batch_size": 4},
        "model": {"name": "tasks:Bigram"},
    },
    "text": {"data": {"name": "text", "root": "text", "length": 9}, "model": {"name": "lstm", "hidden": 8}},
}


@pytest.fixture(scope="module", autouse=True)
def _in_a_folder(tmp_path_factory):
    threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[3] / "support")
        patch.chdir(tmp_path_factory.mktemp("ensembles"))
        TABLE[:300].drop(columns="price").to_csv("kinds.csv", index=False)
        TABLE[:300].drop(columns="kind").to_csv("prices.csv", index=False)
        TABLE[300:].to_csv("new.csv", index=False)
        Path("text").mkdir()
        for part in ("train", "valid", "test"):
            Path("text", f"{part}.txt").write_text("the quick brown fox jumps over the lazy dog. " * 20)
        yield
    torch.set_num_threads(threads)


def trained(name, seed, variant="", **keys):
    if not (run_dir := Path(f"{name}{variant}-{seed}")).exists():
        usual = {"epochs": 2, "model": {"name": "mlp", "widths": [16]}, "seed": seed, "run_dir": str(run_dir)}
        assert run_rank(resolve_with_sgd(usual | RUNS[name] | keys), StopRequest(), progress="none") == 0
    return run_dir


def pair(name):
    return [trained(name, 0), trained(name, 1)]


@pytest.mark.device_ci
def test_probabilities_of_differently_pruned_members_are_averaged():
    pruned = trained(
        "kinds", 2, "-pruned", pruning={"name": "budget", "parameters": 0.5}, data=KINDS | {"batch_size": 7}
    )
    members = [*pair("kinds"), pruned]
    assert TrainedModel(pruned).finished.is_pruned
    each = np.stack([structlearn.predict(run, "new.csv", probabilities=True)["probabilities"] for run in members])
    found = structlearn.predict(members, "new.csv", probabilities=True)
    np.testing.assert_allclose(found["probabilities"], each.mean(0), atol=1e-6)
    assert found["class"].tolist() == found["outputs"][each.mean(0).argmax(1)].tolist()

    scores, is_target = (
        structlearn.evaluate(members, {"root": "new.csv"}),
        np.equal.outer(TABLE.kind[300:].tolist(), found["outputs"]),
    )
    assert scores["test_samples"] == 60
    assert scores["test_loss"] == pytest.approx(-np.log(each.mean(0)[is_target]).mean(), rel=1e-5)
    assert scores["test_accuracy"] == pytest.approx((found["class"] == TABLE.kind[300:]).mean())
    losses = -np.log(each[:, is_target]).mean(1)
    assert [member["test_loss"] for member in scores["members"]] == pytest.approx(losses, rel=1e-5)
    assert scores["members_mean"]["test_loss"] == pytest.approx(losses.mean(), rel=1e-5)


def test_a_regression_is_averaged_in_the_units_of_its_targets():
    mean = np.mean([structlearn.predict(run, "new.csv")["prediction"] for run in pair("prices")], 0)
    np.testing.assert_allclose(structlearn.predict(pair("prices"), "new.csv")["prediction"], mean, rtol=1e-7)
    found = structlearn.evaluate(pair("prices"), {"root": "new.csv"})
    assert found["test_loss"] == pytest.approx(((mean - TABLE.price[300:]) ** 2).mean(), rel=1e-5)


@pytest.mark.parametrize("name", ["tags", "masks", "tokens", "text"])
def test_other_tasks_on_a_published_test_part(name):
    key = "probability" if name == "tags" else "probabilities"
    mean = np.mean([structlearn.predict(run, probabilities=True)[key] for run in pair(name)], 0)
    np.testing.assert_allclose(structlearn.predict(pair(name), probabilities=True)[key], mean, atol=1e-6)
    found, alone = structlearn.evaluate(pair(name)), [structlearn.evaluate(run)["test_loss"] for run in pair(name)]
    assert [each["test_loss"] for each in found["members"]] == pytest.approx(alone, rel=1e-5)
    assert found["test_loss"] < np.mean(alone)  # Jensen's inequality


def test_a_member_that_carries_its_state_is_averaged_sample_by_sample_with_one_that_does_not():
    keys = {"data": RUNS["text"]["data"] | {"length": 4}, "optimizer": {"name": "adam", "lr": 0.05}}
    members = [trained("text", 0, "-carry", **keys)]
    members.append(trained("text", 0, "-alone", **keys | {"data": keys["data"] | {"carry": False}}))
    predicted = structlearn.predict(members, probabilities=True)
    is_target = predicted["target"][..., None] == predicted["outputs"]
    loss = -np.log(predicted["probabilities"][is_target]).mean()
    for order in (members, members[::-1]):
        assert structlearn.evaluate(order)["test_loss"] == pytest.approx(loss, rel=1e-4)


def test_only_samples_that_every_member_has_held_out_are_scored(capsys):
    roles = np.stack([TrainedModel(run).history.roles for run in pair("kinds")])
    rows = TABLE[:300][(roles == SampleRole.TEST).all(0)]
    capsys.readouterr()
    found, predicted = structlearn.evaluate(pair("kinds")), structlearn.predict(pair("kinds"))
    assert 0 < found["test_samples"] == len(rows) < (roles[0] == SampleRole.TEST).sum()
    assert f"takes {len(rows)} of" in capsys.readouterr().err
    by_hand = structlearn.predict(pair("kinds"), rows)
    np.testing.assert_allclose(predicted["probability"], by_hand["probability"], atol=1e-6)
    assert found["test_accuracy"] == pytest.approx((by_hand["class"] == rows.kind).mean())
    assert predicted["target"].tolist() == rows.kind.tolist()
    assert predicted["target"].tolist() == structlearn.predict(pair("kinds")[0])["target"][predicted["sample"]].tolist()

    TABLE.sample(frac=1, random_state=0).to_csv("old-and-new.csv", index=False)
    unseen = 60 + (roles != SampleRole.TRAIN).all(0).sum()
    assert structlearn.evaluate(pair("kinds"), {"root": "old-and-new.csv"})["test_samples"] == unseen
    TABLE[:300][(roles == SampleRole.TRAIN).any(0)].to_csv("seen.csv", index=False)
    with pytest.raises(ConfigError, match="no valid or test sample is held out by all 2 members"):
        structlearn.evaluate(pair("kinds"), {"root": "seen.csv"})


@pytest.mark.parametrize(
    ("table", "keys", "message"),
    [
        (TABLE.replace("mid", "middle"), {}, r"classes \(number 3 is 'middle' against 'mid'\)"),
        (TABLE.rename(columns={"b": "z"}), {}, r"columns \(number 2 is 'z' against 'b'\)"),
        (TABLE, {"loss": {"name": "torch.nn.functional:multi_margin_loss"}}, "differ in their loss"),
        (TABLE[60:], {}, "samples are not those of the members before it"),
    ],
)
def test_members_that_do_not_fit_are_refused(table, keys, message, tmp_path):
    table.drop(columns="price").to_csv(tmp_path / "other.csv", index=False)
    other = trained("kinds", 1, tmp_path.name, data=KINDS | {"root": str(tmp_path / "other.csv")}, epochs=1, **keys)
    with pytest.raises(ConfigError, match=message):
        structlearn.evaluate([trained("kinds", 0), other])


def test_lists_that_are_no_ensemble_are_refused():
    first, task = trained("kinds", 0), trained("tokens", 0, "-task", task={"name": "tasks:NextToken"})
    for members, message in [
        ([first, trained("prices", 0)], r"task \(regression against classification\)"),
        ([first], "two or more runs, got 1"),
        ([first, first.absolute()], "listed twice"),
        ([task, first], "custom task"),
        (first, "not part of a sweep"),
        ("text", "no run and no sweep"),
    ]:
        with pytest.raises(ConfigError, match=message):
            structlearn.predict(members, "new.csv", ensemble=True)


def test_members_are_not_in_memory_together(monkeypatch):
    members, alive, replay = [*pair("kinds"), trained("kinds", 2)], [], OutputMean.replay

    def counting(self, last):
        gc.collect()
        alive.append(sum(type(each) is TrainedModel and each.run_dir in members for each in gc.get_objects()))
        return replay(self, last)

    monkeypatch.setattr(OutputMean, "replay", counting)
    structlearn.evaluate(members, {"root": "new.csv"})
    structlearn.predict(members, "new.csv")
    assert alive == [1, 1]


def test_the_ensembles_of_a_study_pass_over_trials_without_models_and_follow_only(capsys):
    def count_members(*options):
        capsys.readouterr()
        words = ["evaluate", "tuned", "--ensemble", "--data", "new.csv", "--json", *options]
        assert not app(words, standalone_mode=False)
        return [len(ensemble["members"]) for ensemble in json.loads(capsys.readouterr().out)["ensembles"]]

    variants = {"A": {"tune": {"optimizer.lr": [0.01, 0.1]}}, "B": {"optimizer.lr": 0.03}}
    sweep = {"seeds": 2, "tuning": {"keep_models": False}, "variants": variants}
    values = {"run_dir": "tuned", "epochs": 1, "data": KINDS, "optimizer": {"name": "sgd"}, "sweep": sweep}
    Path("tuned.yaml").write_text(json.dumps(values))
    assert submit_sweep(Path("tuned.yaml"), [], "debug", dry_run=False, as_json=False) == 0
    assert count_members() == [2, 2]
    assert count_members("--only", "variant=A") == [2]
    with pytest.raises(RunError, match="keep_models"):
        count_members("--only", "stage=tuning")


def test_the_commands_average_the_seeds_of_each_setting(capsys):
    def command(*words):
        capsys.readouterr()
        code = app([str(each) for each in words], standalone_mode=False)
        return code, *capsys.readouterr()

    sweep = {"grid": {"data.batch_size": [32, 64]}, "seeds": 2}
    Path("s.yaml").write_text(json.dumps({"run_dir": "s", "epochs": 1, "data": KINDS, "sweep": sweep}))
    assert submit_sweep(Path("s.yaml"), [], "debug", dry_run=False, as_json=False) == 0
    code, out, _ = command("evaluate", "s", "--ensemble", "--data", "new.csv", "--json")
    small, large = json.loads(out)["ensembles"]
    assert (code, small["setting"], large["setting"]) == (0, "data.batch_size=32", "data.batch_size=64")
    first, second = (each["run_dir"] for each in small["members"])
    out = command("evaluate", first, "--with", second, "--data", "new.csv")[1]
    assert f"{small['test_loss']:.4g}" in out.partition("test, ensemble")[2].splitlines()[0]
    assert f"{small['members_mean']['test_loss']:.4g}" in out.partition("test, members' mean")[2]

    assert "the mean of 2 runs" in command("predict", second, "new.csv", "--ensemble", "--out", "mean.csv")[1]
    expected = structlearn.predict([first, second], "new.csv")["probability"]
    np.testing.assert_allclose(pd.read_csv("mean.csv").probability, expected, rtol=1e-6)
    with pytest.raises(ConfigError, match="the sweep has 2 settings"):
        command("predict", "s", "--ensemble", "--out", "mean.csv")
    with pytest.raises(ConfigError, match="only one of the two"):
        command("evaluate", first, "--ensemble", "--with", second)

    Path(second, "status.json").write_text('{"state": "stopped"}')
    code, out, err = command("evaluate", "s", "--ensemble")
    assert (code, "finished 1 of 2 seeds" in err, "ensemble of 2 runs: data.batch_size=64" in out) == (1, True, True)
