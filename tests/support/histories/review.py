"""The rules about files that must hold after each event: what may be deleted, and what may leave the tables."""

from structlearn.hpc.run_folder import RECORD_FILE
from tests.support.histories.checkpoints import checkpoint_path, is_whole
from tests.support.histories.courses import is_wanted_trial
from tests.support.histories.needs import Needs
from tests.support.histories.product import count_obsolete_marks, is_set_aside, list_wanted_runs
from tests.support.histories.repeats import note_excuses

DELETED = "needed file is deleted"
DROPPED = "final run is dropped"
STALE = "run descends from another model"
"""The kinds of these faults."""


def review(world, may_clean=lambda _: False):
    """Check the project. `may_clean` says whether `clean --all` has just been given for a setting."""
    project = world.project
    wanted = list_wanted_runs(project.folder)
    for run in wanted.keys() - project.orders.keys():
        project.read_order(run)
    note_excuses(project)
    needs = Needs(project, project.file) if len(project.files_in_force) == 1 and project.file.variants else None
    _check_deletions(world, needs, may_clean)
    finals = {}
    if needs and not project.has_lost_plan:
        _check_descent(world, wanted)
        finals = _check_finals(world, needs, wanted)
    project.sure_finals, project.reviewed_file = finals, project.file


def _check_deletions(world, needs, may_clean):
    project = world.project
    for run in sorted(project.recorded):
        if not (project.folder / run / RECORD_FILE).exists():
            project.recorded.remove(run)
            if not is_set_aside(project.folder, f"{run}/{RECORD_FILE}"):
                world.fail(DELETED, f"the record of {run}")
    for run, training in list(project.saved.items()):
        path = checkpoint_path(project.folder / run, training.epoch)
        if is_whole(path):
            continue
        del project.saved[run]
        if is_set_aside(project.folder, path.relative_to(project.folder)):
            continue
        world.happened.add("a model is cleaned" if may_clean(training.setting) else "a trial drops its model")
        if training == project.last.get(run):
            project.without_model.add(run)
        if reason := _why_checkpoint_must_stay(project, needs, training, may_clean):
            world.fail(DELETED, f"the last checkpoint of {run}, {training.setting}: {reason}")


def _why_checkpoint_must_stay(project, needs, training, may_clean):
    setting, has_ended = training.setting, training == project.last.get(training.run)
    if not setting.is_trial:
        if not (has_ended and training.is_complete and training.run in project.recorded):
            return "the run may continue from it"
        if needs and needs.awaits(training):
            return "another variant has yet to start from it"
        return "" if may_clean(setting) else "no command has asked for that"
    is_wanted = needs and (setting, training.start) in needs.trials and training.order.fits(project.file.rule)
    if is_wanted and not has_ended and training.run not in project.last and setting not in project.ever_cancelled:
        return "the trial has yet to finish"
    files = project.files_in_force if is_wanted_trial(project, setting) else project.files
    return "" if may_clean(setting) or not all(file.keep_models for file in files) else "its file keeps the models"


def _check_descent(world, wanted):
    """Check that the results of the file's variants have started from the weights that their sources have now."""
    project = world.project
    names = {variant.name for variant in project.file.variants}
    for run in sorted(project.recorded):
        training = project.last[run]
        source = project.last.get(training.order.source)
        if not source or source.weights == training.start or names.isdisjoint(wanted.get(run, ())):
            continue
        if project.unreported.isdisjoint({run, source.run}):
            world.fail(STALE, f"{run} stays, although {source.run} has other weights now")


def _gives_result(project, run):
    """Return whether a run fits the file's rule. One that has ended with its own evaluations fits any `answer`."""
    order, rule, training = project.orders[run], project.file.rule, project.last.get(run)
    if training and not training.has_other_evaluations:
        rule = rule._replace(answer="last")
    return order.fits(rule)


def _check_finals(world, needs, wanted):
    """Check that the final runs that were sure to be needed, and still are, have neither left nor been cancelled.

    Returns:
        The present ones, by id, each with its entry of `needs.finals` and the number of times that it was cancelled.
    """
    project, finals = world.project, {}
    for run in wanted.keys() & project.orders.keys():
        order = project.orders[run]
        source = project.last.get(order.source)
        need = order.setting, source.weights if source else -bool(order.source)
        if need in needs.finals and _gives_result(project, run):
            finals[run] = need, count_obsolete_marks(project.folder / run)
    listed = {need for need, _ in finals.values()}
    # An edited cell gets its runs only once its sources are done, also if they train again for a needed file.
    lacks_source = any(not project.last[run].setting.is_trial for run in project.awaiting_repeat)
    may_wait = lacks_source and project.file != project.reviewed_file
    for run, (need, marks) in project.sure_finals.items():
        if may_wait and project.orders[run].source:
            continue
        if need not in needs.finals or not project.orders[run].fits(project.file.rule):
            continue
        if need not in listed:
            world.fail(DROPPED, f"{run}, {need[0]}, has left the tables, although its setting is still the winner")
        elif run in finals and finals[run][1] > marks:
            world.fail(DROPPED, f"{run}, {need[0]}, was cancelled, although its setting is still the winner")
    return finals
