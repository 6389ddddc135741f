"""The plan lets a run wait for the shorter ones with its beginning, and never for one that no job will end."""

import json
import shutil

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.shared_beginning import SHORTER_RUNS_VARIABLE, find_length_dependence
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.run_labels import make_labels
from structlearn.jobs.sweep.planning.shared_beginnings import name_shorter_runs
from structlearn.methods.method import Method
from tests.support.study_lab import Lab


class LengthLab(Lab):
    """It notes each training as (variant's rate, seed, steps, the steps of the shorter runs that are done by then)."""

    def __init__(self, path, monkeypatch):
        super().__init__(path, monkeypatch)
        self.trained = []

    def _train(self, run_dir, rung):
        before = self.starts[run_dir.name]
        super()._train(run_dir, rung)
        if self.starts[run_dir.name] > before:
            config = yaml_io.load_yaml(run_dir / "config.yaml")
            names = name_shorter_runs(run_dir).get(SHORTER_RUNS_VARIABLE, "").split()
            done = [self.steps_of(name) for name in names if (run_dir.with_name(name) / "record.h5").exists()]
            self.trained.append((config["optimizer"]["lr"], config["seed"], config["steps"], done))

    def steps_of(self, run):
        return yaml_io.load_yaml(self.folder.run_dir(run) / "config.yaml")["steps"]

    def run_of(self, steps):
        return next(run for run in self.folder.runs() if self.steps_of(run) == steps)

    def send_lengths(self, lengths, *, sweep=None, dry_run=False, only=(), **keys):
        values = {"run_dir": str(self.folder.path), "data": {"batch_size": 10}, "optimizer": {"name": "sgd", "lr": 0.1}}
        values["evaluation"] = {"every_steps": 5}
        values |= {"schedule": {"name": "wsd"}, "sweep": {"grid": {"steps": lengths}} | (sweep or {})} | keys
        self.file.write_text(json.dumps(values))
        assert submit_sweep(self.file, (), "slurm", dry_run=dry_run, as_json=False, only=only) == 0

    def finish_in_turns(self):
        """Let all jobs advance side by side."""
        while self.jobs:
            for name in reversed(list(self.jobs)):
                self.step(name)
        return self.finish()

    def order(self):
        return [(steps, done) for _, _, steps, done in self.trained]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return LengthLab(tmp_path, monkeypatch)


def test_each_seed_has_one_job_that_trains_its_lengths_from_the_shortest_on(lab):
    lab.send_lengths([40, 10, 20], sweep={"seeds": 2})
    assert len(lab.jobs) == 2
    assert {state.kind for state in query_run_states(lab.folder)} <= {"pending", "running"}
    assert lab.finish_in_turns() == {"done": 6}
    assert sorted(lab.order()) == [(10, [])] * 2 + [(20, [10])] * 2 + [(40, [20, 10])] * 2
    assert not lab.folder.waiting_file.exists()


@pytest.mark.parametrize(
    "keys",
    [
        {"schedule": {"name": "cosine"}},
        {"schedule": {"name": "wsd", "warmup_fraction": 0.1}},
        {"schedule": {"name": "constant", "warmup_epochs": 1}},
        {"optimizer": {"name": "alrao", "drop_heads_after": 2}},
        {"model": {"name": "mlp", "binarize": "features.2", "binarize_after": 2}, "answer": "last"},
        {"swa": {}},
        {"early_stopping": {}},
        {"pruning": {"name": "budget", "flops": 0.5}},
        {"penalties": [{"name": "l2", "strength": "auto"}]},
        {"exchange": {"name": "gossip"}},
    ],
    ids=str,
)
def test_runs_whose_first_steps_depend_on_the_length_train_side_by_side(lab, keys):
    lab.send_lengths([100, 200], **keys)
    assert len(lab.jobs) == 2
    assert all(name_shorter_runs(lab.folder.run_dir(run)) == {} for run in lab.folder.runs())


def test_a_length_that_is_added_waits_for_the_job_that_is_under_way(lab):
    lab.send_lengths([10])
    lab.step()
    lab.send_lengths([10, 20])
    assert len(lab.jobs) == 1
    assert lab.finish() == {"done": 2}
    lab.send_lengths([10, 20, 40])
    assert lab.finish() == {"done": 3}
    assert lab.order() == [(10, []), (20, [10]), (40, [20, 10])]


def test_a_waiting_run_counts_as_queued_when_its_file_is_submitted_again(lab, capsys):
    lab.send_lengths([10, 20, 80])
    capsys.readouterr()
    submit_sweep(lab.file, (), "slurm", dry_run=False, as_json=True)
    summary = json.loads(capsys.readouterr().out)
    assert (summary["submitted"], summary["before"]) == (0, {"pending": 3})
    lab.send_lengths([10, 20, 40, 80])
    assert lab.finish_in_turns() == {"done": 4}
    assert lab.order()[-1] == (80, [40, 20, 10])


@pytest.mark.parametrize("named", [(), (10,), (20,)], ids=["all", "the first", "a waiting one"])
def test_submitting_again_undoes_a_cancellation(lab, named):
    lab.send_lengths([10, 20, 40])
    cancel_sweep(lab.folder.path, list(map(lab.run_of, named)))
    lab.send_lengths([10, 20, 40])
    assert lab.finish_in_turns() == {"done": 3}
    assert set(lab.starts.values()) == {1}


def test_a_requeued_job_keeps_its_chain(lab):
    lab.send_lengths([10, 20, 40])
    for _ in range(3):
        lab.step()
    lab.busy.clear()
    newest_first = [lab.folder.run_dir(lab.run_of(steps)) for steps in (20, 10)]
    lab.jobs["job0"] = lab._job("job0", newest_first, lab.folder.runs()[lab.run_of(10)].resources)
    assert lab.finish() == {"done": 3}
    assert lab.started == {"job0"}


def test_a_longer_run_with_other_resources_gets_its_job_once_the_shorter_has_ended(lab):
    lab.send_lengths([10], sweep={"grid": {}, "zip": {"steps": [10, 20], "resources.timeout_min": [60, 120]}})
    assert len(lab.jobs) == 1
    assert lab.finish() == {"done": 2}
    assert lab.order() == [(10, []), (20, [10])]


def test_no_run_waits_for_one_that_has_failed(lab):
    lab.send_lengths([10, 20, 40])
    lab.outcome = lambda _: "epochs" if lab.trained else "failed"
    assert lab.finish() == {"failed": 1, "done": 2}
    assert lab.order()[1:] == [(20, []), (40, [20])]


@pytest.mark.parametrize("cancelled", [10, 20])
def test_no_run_waits_for_one_that_is_cancelled(lab, cancelled):
    lab.send_lengths([10, 20, 40])
    cancel_sweep(lab.folder.path, [lab.run_of(cancelled)])
    assert lab.finish_in_turns()["done"] == 2
    assert lab.order()[-1] == (40, [30 - cancelled])


def test_no_run_waits_for_one_without_a_job(lab):
    lab.send_lengths([10, 20])
    lab.jobs.clear()
    lab.send_lengths([10, 20], only=["steps=20"])
    assert lab.finish() == {"done": 1, "new": 1}


@pytest.mark.parametrize("loss", ["job", "backlog", "folder"])
def test_the_order_is_restored_after_a_loss(lab, loss):
    lab.send_lengths([10, 20, 40])
    if loss == "job":
        lab.jobs.clear()
        lab.retry()
    elif loss == "backlog":
        lab.folder.waiting_file.unlink()
        lab.finish()
        lab.retry()
    else:
        shutil.rmtree(lab.folder.run_dir(lab.run_of(20)))
        lab.send_lengths([10, 20, 40])
    assert lab.finish_in_turns() == {"done": 3}
    assert lab.order() == [(10, []), (20, [10]), (40, [20, 10])]


def test_the_runs_of_a_winner_share_their_beginning_and_those_of_a_new_winner_their_own(lab):
    def send(rates):
        tuned = {"variants": {"SGD": {"tune": {"optimizer.lr": rates}}}, "tuning": {"proxy": {"steps": 5}}}
        lab.send_lengths([10, 20, 40], sweep=tuned | {"seeds": 1})

    send([0.001, 0.01])
    while not any(steps == 10 for _, _, steps, _ in lab.trained):
        lab.step()
    send([0.001, 0.01, 0.1])
    lab.finish_in_turns()
    assert not lab.folder.waiting_file.exists()
    assert [(steps, done) for rate, seed, steps, done in lab.trained if (rate, seed) == (0.1, 0)] == [
        (10, []),
        (20, [10]),
        (40, [20, 10]),
    ]


def test_status_has_one_line_for_the_lengths_that_share_their_search(lab, capsys):
    tuned = {"variants": {"SGD": {"tune": {"optimizer.lr": [0.01, 0.1]}}}, "tuning": {"proxy": {"steps": 5}}}
    lab.send_lengths([], sweep=tuned | {"grid": {"data.batch_size": [10, 20], "steps": [10, 20]}})
    said = lab.status(capsys)
    assert [said.count(f"SGD batch_size={size} steps=10,20:") for size in (10, 20)] == [1, 1]
    assert said.count("of 2 trials") == 2


def test_labels_write_tokens_alike_and_exactly():
    counts = [4096, 800_000, 8e5, 16e5, 1234567.0, 2e9, {"per_parameter": 20}]
    texts = ["4096", "8e5", "8e5", "1.6e6", "1234567", "2e9", "(per_parameter=20)"]
    assert make_labels([{"tokens": count} for count in counts]) == [f"tokens={text}" for text in texts]


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        ({"name": "wsd"}, f"{(8 + 0.2 * 7) / 15:.2f}"),
        ({"name": "wsd", "decay_steps": 50}, f"{(800 + 3 * 50) / 1500:.2f}"),
        ({"name": "constant"}, f"{8 / 15:.2f}"),
        ({"name": "cosine"}, "schedule.name: cosine"),
    ],
)
def test_a_dry_run_says_what_is_saved_or_what_prevents_it(lab, capsys, schedule, expected):
    lab.send_lengths([100, 200, 400, 800], schedule=schedule, dry_run=True)
    assert expected in capsys.readouterr().out


def test_a_dry_run_says_how_much_longer_the_study_takes(lab, capsys):
    lab.send_lengths([40, 60, 80, 100], dry_run=True)
    assert f"{(100 + 8 + 12 + 16) / 100:.2f} times as long" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("lengths", "answer", "jobs"), [([100, 200], "best", 2), ([100, 200], "last", 1), ([100, 20000, 40000], "best", 2)]
)
def test_the_best_epoch_is_never_selected_among_evaluations_at_another_interval(lab, capsys, lengths, answer, jobs):
    lab.send_lengths(lengths, evaluation={}, answer=answer, dry_run=True)
    assert "evaluation.every_steps" in capsys.readouterr().out
    lab.send_lengths(lengths, evaluation={}, answer=answer)
    assert len(lab.jobs) == jobs


def test_a_method_that_declares_nothing_does_not_share():
    class New(Method):
        pass

    config = validate_config({"regularizers": [{"name": "shade"}]})
    assert not any(find_length_dependence(config))
    object.__setattr__(config, "regularizers", (New(),))
    assert list(find_length_dependence(config)) == ["regularizers.0.name: New"]


def test_status_names_the_run_that_a_pending_one_waits_for(lab, capsys):
    lab.send_lengths([10, 20, 40])
    reasons = {run["id"]: run["waits"] for run in lab.status(capsys, as_json=True)["runs"]}
    for shorter, longer in ((10, 20), (20, 40)):
        assert lab.run_of(shorter) in reasons[lab.run_of(longer)]
        assert reasons[lab.run_of(longer)] in lab.status(capsys)


@pytest.mark.parametrize("is_tuned", [False, True])
def test_switching_sharing_off_gives_the_waiting_runs_jobs_and_keeps_their_ids(lab, is_tuned):
    sweep = {"seeds": 1}
    if is_tuned:
        sweep |= {"variants": {"SGD": {"tune": {"optimizer.lr": [0.01, 0.1]}}}, "tuning": {"proxy": {"steps": 5}}}
    lab.send_lengths([10, 20, 40], sweep=sweep)
    while not lab.folder.waiting_file.exists():
        lab.step()
    runs, jobs = set(lab.folder.runs()), len(lab.jobs)
    lab.send_lengths([10, 20, 40], sweep=sweep | {"share_beginnings": False})
    assert (set(lab.folder.runs()), len(lab.jobs)) == (runs, jobs + 2)
    assert lab.finish() == {"done": len(runs)}
    assert not any(done for _, done in lab.order())
