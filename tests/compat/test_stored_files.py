"""The files that each release wrote open, resume and mean the same."""

import json
import runpy
import shutil
import sys
from pathlib import Path

import h5py
import pandas as pd
import pytest
import yaml
from safetensors.torch import load_file

from structlearn import analysis
from tests.compat.archive import NEXT, PORTABLE_ARITHMETIC, RELEASES

pytestmark = [pytest.mark.cpu("the stored results are those of a CPU"), pytest.mark.usefixtures("stored")]


def releases_with(*patterns):
    """Run a test for each release and each of these files that it has. ``name`` is the file's stem."""
    cases = []
    for release in sorted(RELEASES.glob("[0-9]*")):
        for pattern in patterns:
            names = sorted(file.stem for file in release.glob(pattern))
            cases += [pytest.param(release, name, id=f"{release.name}-{name}") for name in names]
    if not cases:
        assert all(any(NEXT.glob(pattern)) for pattern in patterns), patterns
        return pytest.mark.skip("only the next release will store this")
    return pytest.mark.parametrize(("release", "name"), cases)


def read_json(path):
    return json.loads(Path(path).read_text())


def assert_stored_epochs(name, **tolerance):
    """Check that a run or sweep has the epochs that it had without a stop."""
    expected = pd.read_csv(f"{name}-epochs.csv", dtype={"run": str})
    epochs = analysis.load(name).epochs[expected.columns]
    pd.testing.assert_frame_equal(epochs, expected, check_dtype=False, **tolerance)


@pytest.fixture
def resume(structlearn):
    """Start a stored run again, check that its recorded epochs stay, and return its summary."""

    def run(name, options="", ranks=None, **variables):
        ranks = ranks or read_json(f"{name}/status.json")["world_size"]
        before = analysis.load(name).epochs.seconds.tolist()  # a new start would repeat all else
        output = structlearn(f"train {name}.yaml --ranks {ranks} --json {options}", **variables)
        assert analysis.load(name).epochs.seconds.tolist()[: len(before)] == before
        summary = json.loads(output.splitlines()[-1])
        assert summary["state"] == "done"
        return summary

    return run


@releases_with("programs/methods.py", "programs/load_*.py")
def test_a_program_loads_what_it_stored(python, release, name):
    """Where a correction changes the further steps, it is undone. The tests of the migrations have those steps."""
    is_corrected = name in {"load_states", "load_pruners"} and release.name < "0.7"
    python(f"{Path(__file__).with_name('without_corrections.py') if is_corrected else ''} programs/{name}.py")


@releases_with("programs/read.py")
def test_a_program_reads_the_records(name, monkeypatch, capsys):
    for path, runs in {"sweep.h5": "4", "sweep": "4", "pruned": "1", "alrao": "1"}.items():
        monkeypatch.setattr(sys, "argv", [name, path, runs])
        runpy.run_path(f"programs/{name}.py")  # noqa: TID251
        assert capsys.readouterr().out.startswith(f"read: {runs} runs")


@pytest.mark.parallel
@releases_with(
    *("stopped.yaml", "pairs.yaml", "frozen.yaml", "custom.yaml", "balanced.yaml", "attributes.yaml", "signs.yaml"),
    *("local.yaml", "scaled.yaml", "skewed.yaml", "stateful.yaml"),
)
def test_a_stopped_run_reaches_the_end_that_it_had_without_a_stop(resume, release, name):
    has_auto = yaml.safe_load(Path(name, "config.yaml").read_text())["optimizer"]["name"] == "auto"
    stopped_at = read_json(f"{name}/status.json")["step"]
    variables = PORTABLE_ARITHMETIC if has_auto else {}
    summary, expected = resume(name, **variables), read_json(f"{name}.json")
    if has_auto and release.name < "0.7":  # it continues under today's rule, and may cut other units
        assert summary.keys() >= expected.keys() - {"answer_epoch"}  # the last epoch has no such key
        assert (summary["steps"], summary["parameters"]) == (expected["steps"], expected["parameters"])
        assert summary["test_loss"] < 1.05 * expected["test_loss"]
        assert "structlearn" in analysis.load(name).changes.key.tolist()
        return
    assert summary.keys() >= expected.keys()
    assert (summary["steps"], summary["parameters"]) == (expected["steps"], expected["parameters"])
    for score in [f"test_loss_on_{each}" for each in expected.get("named_sets", [])] or ["test_loss"]:
        assert summary[score] == pytest.approx(expected[score], abs=5e-4 if has_auto else 1e-4)
    if release.name >= "0.8":
        stored_losses = pd.read_csv(f"{name}-losses.csv", index_col="step").valid_loss
        further = stored_losses[stored_losses.index > stopped_at].iloc[: 1 if has_auto else None]
        losses = analysis.load(name).epochs.set_index("step").valid_loss[further.index]
        assert losses.tolist() == pytest.approx(further.tolist(), abs=1e-4)
    if Path(f"{name}-epochs.csv").exists():  # the counted costs, from 0.5.0 on
        assert_stored_epochs(name, check_exact=True)


@pytest.mark.parallel
@releases_with("capped.yaml")
def test_a_stopped_run_of_alrao_continues_with_todays_cap_and_records_that(resume, release, name):
    summary, expected = resume(name), read_json(f"{name}.json")
    assert summary["steps"] == expected["steps"]
    assert summary["test_loss"] < expected["test_loss"] + 1e-4
    assert analysis.load(name).changes.key.tolist() == ["structlearn"] * (release.name < "0.7")


@pytest.mark.parallel
@releases_with("sharded.yaml", "gossip.yaml", "async.yaml", "compressed.yaml")
def test_a_stopped_run_whose_end_varies_continues_to_learn(resume, name):
    """The compressed run also goes from two ranks to one."""
    ranks, accuracy = {"sharded": (2, 0.92), "gossip": (2, 0.86), "async": (2, 0.86), "compressed": (1, 0.94)}[name]
    assert resume(name, ranks=ranks)["test_accuracy"] >= accuracy
    if name == "async":
        assert (analysis.load(name).exchange.steps_per_round >= 1).all()


@releases_with("custom.yaml")
def test_records_have_a_custom_series_and_the_length_of_asynchronous_rounds(name):
    epochs = analysis.load(name).epochs
    assert len(epochs) > 0
    assert epochs.means.tolist() == (epochs.step // 3).tolist()
    assert (analysis.load("async").exchange.steps_per_round >= 1).tolist() == [True, True]


@pytest.mark.parallel
@releases_with("balanced.yaml")
def test_a_balanced_run_resumes_with_the_shares_that_it_had_measured(resume, name):
    before, stopped_at = analysis.load(name).shares, read_json(f"{name}/status.json")["step"]
    assert before.batches.tolist() == [2, 2, 3, 1]
    resume(name)
    after = analysis.load(name).shares  # a start with other shares would add rows
    pd.testing.assert_frame_equal(after[after.step <= stopped_at + 1], before)


@pytest.mark.parallel
@releases_with("alrao.yaml", "pruned.yaml", "ticket.yaml", "photos.yaml", "table.yaml")
def test_a_finished_run_gives_the_summary_that_it_gave(resume, name):
    summary, expected = resume(name), read_json(f"{name}.json")
    for key in ("epochs", "steps", "parameters", "test_accuracy", "test_loss"):
        assert summary[key] == expected[key], key


@pytest.mark.parallel
@releases_with("alrao.yaml", "photos.yaml", "bert.yaml")
def test_a_finished_run_takes_another_epoch(resume, name):
    before = read_json(f"{name}.json")
    summary = resume(name, f"--epochs {before['epochs'] + 1}")
    assert (summary["epochs"], summary["parameters"]) == (before["epochs"] + 1, before["parameters"])


@releases_with("pruned.yaml")
def test_a_pruned_run_scores_as_it_did_at_each_size_and_exports(structlearn, name):
    summary = read_json(f"{name}.json")
    for expected in summary.get("sizes", [summary]):
        option = f"--size {expected['size']}" if "size" in expected else ""
        scores = json.loads(structlearn(f"evaluate {name} {option} --json"))
        assert scores["test_loss"] == pytest.approx(expected["test_loss"], abs=1e-5)
    structlearn(f"export {name} --format safetensors --out model.safetensors")
    weights = [tensor for key, tensor in load_file("model.safetensors").items() if key.endswith(("weight", "bias"))]
    merged = 96 if "scalp" in Path(f"{name}.yaml").read_text() else 0  # the parameters of its two BatchNorms
    assert sum(tensor.numel() for tensor in weights) == summary["parameters"] - merged


@releases_with("photos.yaml")
def test_a_packed_file_of_images_is_whole(structlearn, name):
    structlearn(f"data verify {name}.h5")


@releases_with("table.yaml")
def test_a_table_is_predicted_as_it_was(structlearn, name):
    structlearn(f"predict {name} houses.csv --out now.csv")
    pd.testing.assert_frame_equal(pd.read_csv("now.csv"), pd.read_csv("table-predictions.csv"), rtol=1e-4)


@releases_with("sweep.yaml")
def test_a_sweep_file_names_the_same_finished_runs(structlearn, name):
    assert structlearn(f"status {name}").count(" done ") == 4
    statuses = {path: path.read_bytes() for path in Path(name).glob("*/status.json")}
    structlearn(f"submit {name}.yaml --cluster debug")
    assert {path: path.read_bytes() for path in Path(name).glob("*/status.json")} == statuses


@releases_with("sweep.yaml")
def test_a_collected_file_gives_a_report(structlearn, name):
    structlearn(f"report {name}.h5 --out report")
    assert "optimizer.lr" in Path("report/index.html").read_text(encoding="utf-8")


@releases_with("study.yaml")
def test_a_wider_range_trains_only_the_new_trial_and_its_seeds(structlearn, name):
    """With --outdated, the old runs would also train if their code now had another checksum."""
    statuses = {path: path.read_bytes() for path in Path(name).glob("*/status.json")}
    wider = "--sweep.variants.mine.tune.optimizer.lr '[0.0001, 0.003, 0.1]'"
    structlearn(f"submit {name}.yaml --cluster debug --outdated {wider}")
    assert {path: path.read_bytes() for path in statuses} == statuses
    assert len(list(Path(name).glob("*/status.json"))) == len(statuses) + 3
    runs = analysis.load(name).runs
    rates = runs.groupby("stage")["config.optimizer.lr"].apply(sorted)
    assert (rates["tuning"], rates["final"]) == ([0.0001, 0.003, 0.1], [0.1, 0.1])
    assert set(runs.state) == {"done"}
    assert len(set(runs.code_checksum)) == 1


@releases_with("study.yaml")
def test_a_run_of_a_study_is_evaluated_with_the_copy_of_its_code(structlearn, name):
    run = analysis.load(name).runs.query("stage == 'final'").iloc[0]
    Path("mine.py").write_text("raise RuntimeError('edited')\n")
    scores = json.loads(structlearn(f"evaluate {name}/{run.run} --json"))
    assert scores["test_loss"] == pytest.approx(run.test_loss, abs=1e-5)


@releases_with("study.yaml")
def test_a_collected_study_gives_the_table_that_it_gave_with_its_published_values(structlearn, name):
    shutil.rmtree(name)
    Path("published.csv").unlink()
    structlearn(f"paper {name}.h5 --out paper")
    expected = pd.read_csv(f"{name}-table.csv")
    pd.testing.assert_frame_equal(pd.read_csv("paper/table.csv")[expected.columns], expected)
    assert "91.7" in Path("paper/table.tex").read_text(encoding="utf-8")


@releases_with("climbed.yaml")
def test_a_finished_climb_trains_nothing_but_a_further_seed_of_each_variant(structlearn, name):
    statuses = {path: path.read_bytes() for path in Path(name).glob("*/status.json")}
    winner = {1: 0.64, 2: 0.905, 3: 0.64}[read_json(f"{name}/sweep/tuning.json").get("climb_version", 1)]
    structlearn(f"submit {name}.yaml --cluster debug --outdated --sweep.seeds 3")
    assert {path: path.read_bytes() for path in statuses} == statuses
    runs = analysis.load(name).runs
    assert len(runs) == len(statuses) + 3
    final = runs.query("stage == 'final'")
    assert final.variant.value_counts().tolist() == [3, 3, 3]
    assert set(final.query("variant != 'pruned'")["config.optimizer.lr"]) == {winner}


@releases_with("climbed.yaml")
def test_a_variant_that_joins_a_stored_study_climbs_as_today_and_leaves_the_others(structlearn, name):
    before = read_json(f"{name}/sweep/tuning.json")
    with Path(f"{name}.yaml").open("a") as file:
        file.write("    added: {optimizer: {name: sgd, lr: 0.3}, tune: {optimizer.lr: {min: 0.1, max: 1}}}\n")
    structlearn(f"submit {name}.yaml --cluster debug")
    after = read_json(f"{name}/sweep/tuning.json")
    old, new = (
        {cell["variant"]: [(trial["round"], trial["values"]) for trial in cell["trials"]] for cell in study["cells"]}
        for study in (before, after)
    )
    first_round = [values["optimizer.lr"] for number, values in new.pop("added") if number == 1]
    assert new == old
    assert first_round == [0.3, 0.15, 0.6, 0.1, 1]


@releases_with("climbed.yaml")
@pytest.mark.parametrize("source", ["folder", "artifact"])
def test_a_climb_gives_the_table_that_it_gave_with_its_added_scores(structlearn, name, source):
    shutil.unpack_archive(f"{name}.zip", "artifact")
    runs = name if source == "folder" else next(Path("artifact").rglob("*.h5"))
    structlearn(f"paper {runs} --out paper --score test_accuracy,test_margin")
    expected = pd.read_csv(f"{name}-table.csv")
    pd.testing.assert_frame_equal(pd.read_csv("paper/table.csv")[expected.columns], expected)


@pytest.mark.parametrize(("release", "name"), [pytest.param(RELEASES / "0.4.0", "attributes", id="0.4.0-attributes")])
def test_a_run_that_began_without_counted_costs_gets_none_and_keeps_its_device(resume, name):
    hardware = json.loads(analysis.load(name).sources.versions[0])["hardware"]
    resume(name)
    with h5py.File(f"{name}/record.h5") as record:
        assert not {"samples", "network_bytes", "train_seconds"} & set(record["epochs"])
        assert json.loads(record.attrs["devices"])[0] == hardware


@releases_with("lengths.yaml")
def test_a_stopped_study_of_lengths_ends_as_without_a_stop_and_shares_its_beginnings(python, structlearn, name):
    python("corpus.py")
    structlearn(f"submit {name}.yaml --cluster debug")
    assert_stored_epochs(name, rtol=0, atol=1e-4)
    shared_steps = []
    for file in Path(name).glob("*/record.h5"):
        with h5py.File(file) as record:
            shared_steps.append(json.loads(record.attrs.get("shared_beginning", "{}")).get("step", 0))
    assert sorted(shared_steps) == [0, 8, 16]


@releases_with("lengths.yaml")
def test_paper_removes_its_outdated_files_and_copies_only_the_edited_one(structlearn, name):
    folder = Path(f"{name}-paper")
    assert (folder / "against.tex").exists()
    (folder / "table.tex").write_text("edited")
    structlearn(f"paper sweep.h5 --out {folder}")
    assert not (folder / "against.tex").exists()
    assert {file.name: file.read_text() for file in folder.glob("replaced/*")} == {"table.tex": "edited"}


@releases_with("search.yaml")
def test_the_paused_runs_of_a_search_reach_their_end(structlearn, name):
    structlearn(f"submit {name}.yaml --cluster debug --sweep.halving null")
    assert analysis.load(name).runs.state.tolist() == ["done"] * 4


@releases_with("scripted.yaml")
def test_the_paused_runs_of_a_script_resume_and_repeat_no_epoch(structlearn, name):
    structlearn(f"submit {name}.yaml --cluster debug --sweep.halving null")
    epochs = Path("epochs.txt").read_text().splitlines()
    assert len(epochs) == len(set(epochs)) == 18


@releases_with("requeued.yaml")
def test_a_requeued_script_keeps_the_rows_and_the_time_before_its_own_checkpoint(structlearn, name):
    before = analysis.load(name).epochs.seconds.tolist()
    assert len(before) == 5  # its checkpoint is that of the fourth epoch
    structlearn(f"retry {name} --failed")
    epochs = analysis.load(name).epochs
    assert epochs.valid_loss.tolist() == [6, 5, 4, 3, 2, 1]
    assert epochs.samples.tolist() == [10, 20, 30, 40, 50, 60]
    assert epochs.seconds.tolist()[:4] == before[:4]
    assert epochs.seconds.is_monotonic_increasing
