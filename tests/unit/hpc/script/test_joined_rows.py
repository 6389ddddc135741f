"""A script that is interrupted gets the rows and the time of its undisturbed twin, or a warning."""

import sys
from itertools import pairwise
from types import SimpleNamespace

import pytest
from script_attempts import attempt, interrupt, make_run

import structlearn
from structlearn.hpc.script import protocol, row_writer
from structlearn.hpc.script.joined_rows import EPOCHS_GUESSED, ROWS_REPLACED, TIME_OVERSTATED, TOTAL_FELL
from structlearn.hpc.script.protocol import ScriptLog, append_entries, end_attempt

SCORES = [0.5, 0.9, 0.8, 0.9, 0.6, 0.55]
START_UP_S, EPOCH_S, QUEUE_S = 20, 10, 5000
WHOLE = [(n, START_UP_S + EPOCH_S * n, score) for n, score in enumerate(SCORES, 1)]
LOGGERS = {
    "from 1": lambda n, **values: structlearn.job().log(values, epoch=n + 1),
    "from 0": lambda n, **values: structlearn.job().log(values, epoch=n),
    "steps": lambda n, **values: structlearn.job().log(values, step=n + 1),
    "unnumbered": lambda _, **values: structlearn.job().log(values),
}


class Run:
    """Attempts of a script, on a clock that moves only when they work."""

    def __init__(self, folder):
        self.folder, self.now = make_run(folder), 0.0

    def work(self, seconds):
        self.now += seconds

    def attempt(self, script, rung=0, planned=0):
        began = self.now

        def start():
            self.work(START_UP_S)
            return script()

        end = attempt(self.folder, start, rung)
        end_attempt(self.folder, self.now - began, saved=end != "killed", planned_epochs=planned)
        self.work(QUEUE_S)
        return end

    def train(self, first, last, log="from 1", end=None, noise=0.0):
        """Train some epochs, and then exit, or be killed within the next."""
        for n in range(first, last):
            self.work(EPOCH_S)
            LOGGERS[log](n, score=SCORES[n] + noise)
        if end == "kill":
            self.work(EPOCH_S / 2)
            interrupt("kill")
        elif end == "exit":
            sys.exit(75)

    def curve(self, name="score"):
        epochs, steps = ScriptLog(self.folder).tables()
        return [(row.get("epoch") or row["step"], row["seconds"], row[name]) for row in epochs + steps if name in row]

    @property
    def warnings(self):
        return ScriptLog(self.folder).joined.warnings


@pytest.fixture
def run(tmp_path, monkeypatch):
    run = Run(tmp_path)
    for module in (protocol, row_writer):
        monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: run.now, monotonic=lambda: run.now))
    return run


def new_process():
    structlearn.job.cache_clear()


@pytest.mark.parametrize("log", LOGGERS)
@pytest.mark.parametrize("end", ["exit", "kill"])
@pytest.mark.parametrize(
    "stretches",
    [[(0, 6)], [(0, 3), (3, 6)], [(0, 1), (1, 6)], [(0, 4), (2, 6)], [(0, 4), (0, 6)], [(0, 2), (2, 5), (3, 6)]],
    ids=["whole", "continued", "stopped early", "repeated", "started over", "three attempts"],
)
def test_own_checkpoints_give_the_rows_and_times_of_the_whole_run(run, log, end, stretches):
    for first, last in stretches:
        run.attempt(lambda first=first, last=last: run.train(first, last, log, end if last < 6 else None))
    assert run.curve() == WHOLE
    is_guess = log == "unnumbered" and any(old[1] == new[0] for old, new in pairwise(stretches))
    assert run.warnings == [EPOCHS_GUESSED] * is_guess


@pytest.mark.parametrize("end", ["exit", "kill"])
def test_attempts_without_a_row_do_not_slow_a_run_that_shows_its_pace(run, end):
    run.attempt(lambda: run.train(0, 3, end=end))
    run.attempt(lambda: run.train(3, 3, end=end))
    run.attempt(lambda: run.train(3, 6))
    assert (run.curve(), run.warnings) == (WHOLE, [])


def test_the_pace_does_not_hide_a_long_epoch_that_was_saved_on_its_way(run):
    run.attempt(lambda: (run.train(0, 3), run.work(1000), sys.exit(75)))
    run.attempt(lambda: (run.work(1000), run.train(3, 6)))
    assert run.curve()[-1][1] == pytest.approx(WHOLE[-1][1] + 2000, abs=EPOCH_S)


@pytest.mark.parametrize(("first", "noise"), [(3, 0.0), (0, 0.01)])
def test_the_planned_epochs_tell_a_continuation_from_a_restart(run, first, noise):
    run.attempt(lambda: run.train(0, 3, "unnumbered", "kill", noise))
    run.attempt(lambda: run.train(first, 6, "unnumbered"), planned=6)
    assert run.curve() == WHOLE
    assert EPOCHS_GUESSED not in run.warnings


def test_numbered_steps_place_the_epochs_without_numbers(run):
    def script(first, last, noise):
        for n in range(first, last):
            run.work(EPOCH_S)
            structlearn.job().log(step=n, loss=noise)
            structlearn.job().log(score=SCORES[n] + noise * (n >= 2))

    run.attempt(lambda: script(0, 4, 0.01))
    run.attempt(lambda: script(2, 6, 0.0))
    assert (run.curve(), run.warnings) == (WHOLE, [])


def test_a_restart_that_cannot_be_told_keeps_all_rows_and_warns(run):
    run.attempt(lambda: run.train(0, 3, "unnumbered", "kill", noise=0.01))
    run.attempt(lambda: run.train(0, 6, "unnumbered"))
    assert (len(run.curve()), run.warnings) == (9, [EPOCHS_GUESSED])


def test_numbers_that_begin_again_with_other_scores_replace_all_rows_and_warn(run):
    run.attempt(lambda: (run.train(0, 6, noise=0.01), structlearn.job().log(epoch=6, late=1), interrupt("kill")))
    run.attempt(lambda: run.train(0, 2))
    assert (run.curve(), run.curve("late"), run.warnings) == (WHOLE[:2], [], [ROWS_REPLACED])


@pytest.mark.parametrize("log", LOGGERS)
def test_what_a_script_logs_at_each_start_is_no_restart(run, log):
    def script(*arguments):
        structlearn.job().log(size=7)
        run.train(*arguments)

    for first, last in ((0, 3), (3, 3), (3, 6)):
        run.attempt(lambda first=first, last=last: script(first, last, log, "kill" if last < 6 else None))
    assert run.curve() == WHOLE
    assert [(epoch, size) for epoch, _, size in run.curve("size")] == [(1, 7)]


def test_a_score_at_step_0_of_each_start_is_no_restart(run):
    for first, last in ((0, 3), (3, 6)):
        run.attempt(lambda a=first, b=last: (structlearn.job().log(step=0, score=a), run.train(a, b, "steps")))
    assert run.curve() == [(0, START_UP_S, 0), *WHOLE]


def test_a_history_that_is_logged_again_keeps_its_times(run):
    run.attempt(lambda: run.train(0, 3, end="exit"))
    run.attempt(lambda: ([LOGGERS["from 1"](n, score=SCORES[n]) for n in range(3)], run.train(3, 6)))
    assert (run.curve(), run.warnings) == (WHOLE, [])


def test_an_attempt_that_only_tests_adds_to_the_last_epoch(run):
    run.attempt(lambda: run.train(0, 6, end="kill"))
    run.attempt(lambda: structlearn.job().log(test_score=0.4))
    assert [score for *_, score in run.curve()] == SCORES
    assert [(epoch, score) for epoch, _, score in run.curve("test_score")] == [(6, 0.4)]


@pytest.mark.parametrize("stops", [False, True])
def test_training_before_the_first_call_counts(run, stops):
    if stops:
        run.attempt(lambda: (run.work(300), sys.exit(75)))
    run.attempt(lambda: (run.work(100), structlearn.job().log(score=1)))
    assert run.curve() == [(1, START_UP_S + 100 + stops * (START_UP_S + 300), 1)]
    assert run.warnings == [TIME_OVERSTATED] * stops


def test_rows_that_are_logged_together_show_no_pace(run):
    for epochs in (range(3), range(3, 6)):
        run.attempt(lambda part=epochs: (run.work(30), [LOGGERS["from 1"](n, score=SCORES[n]) for n in part]))
    assert (run.curve()[-1], run.warnings) == ((6, 2 * (START_UP_S + 30), SCORES[-1]), [TIME_OVERSTATED])


def test_a_script_that_never_logs_has_the_time_of_its_attempts(run):
    for _ in range(2):
        run.attempt(lambda: run.work(100))
    assert (ScriptLog(run.folder).joined.seconds, run.warnings) == (2 * (START_UP_S + 100), [TIME_OVERSTATED])


def test_the_stages_of_a_command_share_one_clock_and_one_count(run):
    def stages():
        run.train(0, 3, "unnumbered")
        new_process()
        run.train(3, 6, "unnumbered")
        new_process()
        structlearn.job().log(test_score=0.4)

    run.attempt(stages)
    assert (run.curve(), run.curve("test_score")) == (WHOLE, [(6, WHOLE[-1][1], 0.4)])


@pytest.mark.parametrize("repeats_first_stage", [False, True])
def test_a_second_stage_with_its_own_numbers_resumes_beside_the_first(run, repeats_first_stage):
    def stages(pretrains, first, last):
        for n in range(4 * pretrains):
            run.work(EPOCH_S)
            structlearn.job().log(epoch=n + 1, pretraining=n)
        new_process()
        run.train(first, last, end="kill" if last < 6 else None)

    run.attempt(lambda: stages(pretrains=True, first=0, last=2))
    run.attempt(lambda: stages(repeats_first_stage, 2, 2))
    run.attempt(lambda: stages(repeats_first_stage, 2, 6))
    assert run.curve() == [(n, seconds + 4 * EPOCH_S, score) for n, seconds, score in WHOLE]
    assert (len(run.curve("pretraining")), run.warnings) == (4, [])


def test_our_checkpoints_carry_the_time_over_kills_and_rungs(run):
    kills = [0, 0, 3]

    def script():
        structlearn.job().log(size=7)
        for n in structlearn.job().epochs(6):
            run.train(n, n + 1, "unnumbered", "kill" if kills[:1] == [n] and kills.pop(0) == n else None)
        new_process()
        structlearn.job().load()
        run.work(1)
        structlearn.job().log(test_score=0.4)

    assert [run.attempt(script, rung) for rung in (2, 2, 2, 0, 0)] == ["killed", "killed", "rung", "killed", None]
    assert run.curve() == [*WHOLE[:5], (6, WHOLE[5][1] + 1, SCORES[5])]
    assert (len(run.curve("size")), run.warnings) == (1, [])


@pytest.mark.parametrize("log", ["from 1", "steps"])
@pytest.mark.parametrize("saves", [False, True])
def test_an_own_checkpoint_that_is_newer_than_ours_keeps_its_rows(run, log, saves):
    def script(first, last):
        structlearn.job().load()
        run.train(first, first + 1, log)
        if saves and not first:
            structlearn.job().save()
        run.train(first + 1, last, log, "kill" if last < 6 else None)

    for first, last in ((0, 3), (3, 5), (5, 6)):
        run.attempt(lambda first=first, last=last: script(first, last))
    assert (run.curve(), run.warnings) == (WHOLE, [])


@pytest.mark.parametrize("log", ["from 1", "unnumbered"])
@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_a_script_that_only_logs_reaches_each_rung(run, log, has_checkpoints):
    ends = []
    for first, rung in ((0, 2), (2, 4), (4, 0)):
        ends.append(run.attempt(lambda first=first: run.train(first * has_checkpoints, 6, log), rung))
        assert run.curve() == WHOLE[: rung + 1 if rung else 6]
    assert ends == ["rung", "rung", None]


@pytest.mark.parametrize("restores", [False, True])
def test_a_total_that_is_not_restored_is_unknown(run, restores):
    for first in (0, 3):
        counts = [(n, 8 * (n - first * (not restores))) for n in range(first + 1, first + 4)]
        run.attempt(lambda rows=counts: [(run.work(9), structlearn.job().log(epoch=n, samples=k)) for n, k in rows])
    assert run.warnings == [TOTAL_FELL] * (not restores)
    assert [samples for _, _, samples in run.curve("samples")] == [8, 16, 24, 32, 40, 48] * restores


def note(run, event):
    """Write what `job.load` or `job.save` would, without torch."""
    append_entries(run.folder, [{"event": event}])


@pytest.mark.parametrize("name", ["", "pre_loss", "score"])
@pytest.mark.parametrize("lost_epochs", [0, 1])
def test_a_loop_without_a_checkpoint_starts_over_but_keeps_an_earlier_stage(run, name, lost_epochs):
    def script(is_first):
        for n in range(4 * bool(name) * is_first):
            run.work(100)
            structlearn.job().log({name: n}, epoch=n + 1)
        note(run, "no_checkpoint")
        run.train(0, lost_epochs if is_first else 6, end="kill" if is_first else None, noise=0.01 * is_first)
        note(run, "saved")

    for is_first in (True, False):
        run.attempt(lambda is_first=is_first: script(is_first))
    if name == "pre_loss":
        assert run.curve(name) == [(n + 1, run.curve()[n][1], n) for n in range(4)]
        assert [score for *_, score in run.curve()] == SCORES
        assert run.curve()[0][1] >= WHOLE[0][1] + 400
    assert run.warnings == {"": [], "pre_loss": [TIME_OVERSTATED], "score": [ROWS_REPLACED]}[name]
    assert name or run.curve() == WHOLE


def test_an_attempt_that_is_killed_before_the_first_row_counts_with_a_warning(run):
    run.attempt(lambda: (run.work(50), interrupt("kill")))
    run.attempt(lambda: run.train(0, 6))
    assert run.curve() == [(n, seconds + START_UP_S + 50, score) for n, seconds, score in WHOLE]
    assert run.warnings == [TIME_OVERSTATED]


def test_numbers_that_begin_again_after_the_untrained_score_get_a_warning(run):
    run.attempt(lambda: (structlearn.job().log(epoch=0, score=0.1), run.train(0, 3, end="exit")))
    run.attempt(lambda: run.train(0, 3, noise=0.01))
    assert run.warnings == [ROWS_REPLACED]


@pytest.mark.parametrize("checks_fresh_start", [False, True])
def test_an_unnumbered_check_at_a_start_changes_no_epoch(run, checks_fresh_start):
    def script(first, last):
        if first or checks_fresh_start:
            structlearn.job().log(score=0.1)
        run.train(first, last, end="kill" if last < 6 else None)

    for first, last in ((0, 3), (3, 3), (3, 6)):
        run.attempt(lambda first=first, last=last: script(first, last))
    assert (run.curve(), run.warnings) == (WHOLE, [])


@pytest.mark.parametrize("final", [{"test_score": 0.4}, {"score": 0.9, "test_score": 0.4}])
def test_final_scores_without_a_number_belong_to_the_last_epoch(run, final):
    run.attempt(lambda: run.train(0, 6, end="exit"))
    run.attempt(lambda: (run.work(7), structlearn.job().log(final)))
    end = WHOLE[-1][1] + 7
    assert run.curve() == [*WHOLE[:5], (6, end, final.get("score", SCORES[-1]))]
    assert (run.curve("test_score"), run.warnings) == ([(6, end, 0.4)], [])


@pytest.mark.parametrize("score", [SCORES[-1], 0.3])
def test_a_single_row_at_the_first_epoch_removes_no_later_one(run, score):
    run.attempt(lambda: (structlearn.job().log(epoch=0, score=0.1), run.train(0, 6, end="exit")))
    run.attempt(lambda: (structlearn.job().log(epoch=0, score=score), structlearn.job().log(test_score=0.4)))
    assert [value for *_, value in run.curve()] == [0.1, *SCORES]
    assert [epoch for epoch, *_ in run.curve("test_score")] == [7]
    assert run.warnings == [ROWS_REPLACED] * (score != SCORES[-1])


def old_rows(first, last, seconds):
    return [{"epoch": n + 1, "seconds": seconds + EPOCH_S * (n - first), "values": {"score": SCORES[n]}} for n in
            range(first, last)]  # fmt: skip


def test_a_log_of_0_4_0_with_our_checkpoints_means_what_it_meant(run):
    (run.folder / "logs").mkdir()
    size = append_entries(run.folder, [{"event": "start"}, *old_rows(0, 2, 10)])
    append_entries(run.folder, [{"event": "saved"}, *old_rows(2, 4, 33), {"event": "start"}])
    append_entries(run.folder, [{"event": "resume", "size": size}, *old_rows(2, 6, 31)])
    assert [seconds for _, seconds, _ in run.curve()] == [10, 20, 31, 41, 51, 61]


def test_one_more_unnumbered_epoch_after_a_log_of_0_4_0_is_no_final_score(run):
    (run.folder / "logs").mkdir()
    append_entries(run.folder, [{"event": "start"}, *old_rows(0, 5, 10)])
    end_attempt(run.folder, 50, saved=True)
    run.attempt(lambda: run.train(5, 6, "unnumbered"), planned=6)
    assert [score for *_, score in run.curve()] == SCORES


@pytest.mark.parametrize("log", ["from 1", "unnumbered"])
def test_a_log_of_0_4_0_with_own_checkpoints_is_corrected_and_continued(run, log):
    (run.folder / "logs").mkdir()
    append_entries(run.folder, [{"event": "start"}, *old_rows(0, 2, 10), {"event": "start"}, *old_rows(2, 4, 10)])
    run.attempt(lambda: run.train(4, 6, log))
    assert run.curve() == list(zip(range(1, 7), [10, 20, 30, 40, 60, 70], SCORES, strict=True))


def train_by_steps(run, steps, per_epoch, numbers, noise=0.0):
    """Log each of some steps, of 24, with its epoch. The attempt is killed unless it reaches the end."""
    for step in steps:
        run.work(EPOCH_S)
        number = {"of the run": step, "of the epoch": step % per_epoch, "none": None}[numbers]
        structlearn.job().log(epoch=step // per_epoch, step=number, score=1 / (step + 1) + noise)
    if steps.stop < 24:
        interrupt("kill")


@pytest.mark.parametrize("per_epoch", [6, 24])
@pytest.mark.parametrize(
    ("numbers", "killed_at", "resumed_at"),
    [("of the run", 17, 15), ("of the run", 17, 17), ("of the run", 8, 4), ("of the epoch", 17, 15)],
)
def test_a_resume_within_an_epoch_keeps_the_time_of_its_earlier_steps(run, per_epoch, numbers, killed_at, resumed_at):
    run.attempt(lambda: train_by_steps(run, range(killed_at), per_epoch, numbers, noise=0.01))
    run.attempt(lambda: train_by_steps(run, range(resumed_at, 24), per_epoch, numbers))
    ends = range(per_epoch, 25, per_epoch)
    assert [seconds for _, seconds, _ in run.curve()] == [START_UP_S + EPOCH_S * end for end in ends]
    assert run.warnings == []


@pytest.mark.parametrize("numbers", ["of the run", "of the epoch", "none"])
def test_an_epoch_with_several_rows_does_not_count_the_second_start_up(run, numbers):
    run.attempt(lambda: train_by_steps(run, range(12), 6, numbers))
    run.attempt(lambda: train_by_steps(run, range(12, 24), 6, numbers))
    assert (run.curve()[-1][1], run.warnings) == (START_UP_S + EPOCH_S * 24, [])


@pytest.mark.parametrize("noise", [0.0, 0.01])
def test_steps_that_begin_again_within_an_epoch_warn_if_their_scores_differ(run, noise):
    run.attempt(lambda: train_by_steps(run, range(17), 24, "of the run", noise))
    run.attempt(lambda: train_by_steps(run, range(24), 24, "of the run"))
    assert (run.curve()[-1][1], run.warnings) == (START_UP_S + EPOCH_S * 24, [ROWS_REPLACED] * bool(noise))
