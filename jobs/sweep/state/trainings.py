"""Find the folder of a wanted run by what changes its weights. ``submit`` and the jobs use this one lookup.

The candidates are the folders with the run's key, which leaves out metrics, the monitor and the variant. The run takes
one unless the folder cannot give its result, or another run needs it under another rule or other metrics. That folder
keeps its id, its metrics and its checkpoints, and only gets the run's rule. Without one, the run is new.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from structlearn.arguments.selected_epoch import Rule
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.sections.metrics import DEFAULT_REGRESSION_METRICS, STANDARD_SCORES, recorded_name
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_LOST, has_results, process_state, read_status
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.file.defaults import keep_begun_defaults
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.file.run_kind import Run, Training, variant_name
from structlearn.jobs.sweep.file.training_runs import SweepRun, write_metric
from structlearn.jobs.sweep.state import selection_rule
from structlearn.jobs.sweep.state.attempts import needs_manual_retry, read_attempts
from structlearn.jobs.sweep.state.frozen_trainings import read_unlisted_trainings
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


class Trainings:
    """The trainings in a sweep's folder. Only :meth:`request_rules` and :meth:`save` write.

    Args:
        folder: the sweep's folder.
        list_wanted: returns runs with each rule and each list of metrics that the file has for each of its variants.

    Attributes:
        listed: the sweep's list, in which an entry without a training has that of its folder.
        rules: the rule of each found folder that has had another.
        reselected: the ids of those whose rule changes now.
    """

    def __init__(self, folder: SweepFolder, list_wanted: Callable[[], Iterable[Run]]) -> None:
        self._folder, self._list_wanted = folder, list_wanted
        listed = folder.runs()
        unkeyed = read_unlisted_trainings(folder, listed)
        self.listed = listed | {key: replace(listed[key], training=unkeyed[key]) for key in unkeyed if key in listed}
        self.rules: dict[str, Rule] = {}
        self._stored = unkeyed | {run.id: run.training for run in listed.values() if run.training}
        self._by_key: dict[str, list[str]] = defaultdict(list)
        for identifier, training in self._stored.items():
            self._by_key[training.key].append(identifier)
        self._taken: dict[str, Training] = {}
        self._found: dict[tuple[str, str, Rule], str] = {}
        self._views: dict[str, list[object]] = defaultdict(list)
        """The rules and metrics that the file wants, by the keys of runs and by the names of variants."""
        self.reselected: set[str] = set()
        self._unwritten: set[str] = set()
        self._unfit: set[str] = set()
        self._obstacles: dict[str, str] = {}
        """Why each new run could not take a folder with its key."""

    def find(self, run: Run, source: SweepSource) -> Run:
        """Return a run of a file in its folder, and reserve that for it."""
        request = run.id, variant_name(run), run.training.rule
        if request not in self._found:
            self._found[request] = self._choose_folder(run, source)
        training = self._taken[self._found[request]]
        if not source.file.sweep.share_beginnings:
            training = training._replace(beginning="", length=0)
        return run.in_folder(self._found[request], training)

    def _choose_folder(self, run: Run, source: SweepSource) -> str:
        candidates, obstacle = self._by_key[run.training.key], ""
        if run.id not in candidates and (run.id in self._stored or run.id in self.listed):
            # Its configuration is gone or was edited, but its name says what it is.
            self._stored[run.id] = self._stored.get(run.id, run.training)._replace(key=run.training.key)
            candidates.append(run.id)
        if len(candidates) > 1:
            candidates = sorted(candidates, key=lambda each: self._preference(each, run), reverse=True)
        for identifier in candidates:
            training = self._training_in(identifier, run)
            if self._is_needed_otherwise(identifier, training, source):
                continue
            problem = self._find_obstacle(identifier, run, training, source)
            if not problem:
                self._take(identifier, training)
                return identifier
            obstacle = obstacle or problem
            self._unfit.add(identifier)
        identifier = run.id
        while identifier in self._stored:
            identifier = hash_identity({"after": identifier})
        self._stored[identifier] = self._taken[identifier] = run.training
        self._by_key[run.training.key].append(identifier)
        if obstacle:
            self._obstacles[identifier] = obstacle
        return identifier

    def _preference(self, identifier: str, run: Run) -> tuple[int, ...]:
        """Rank a folder for a run. What is wanted in this form stays, so that a repeated submission changes nothing."""
        entry, has_view = self.listed.get(identifier), self._stored[identifier].view == run.training.view
        rows = entry.rows if entry and not entry.obsolete else ()
        # If each of two variants has a run of its own, these stay apart, also under new names.
        place = bool(rows), any(row.variant == run.variant for row in rows), identifier not in self._taken
        if has_view and rows:
            return 1, *place
        status = read_status(self._folder.run_dir(identifier))
        has_rule = self._stored[identifier].rule == run.training.rule
        return (
            0,
            status.get("state") == "done",
            status.get("epoch", 0),
            has_view,
            has_rule,
            *place,
            identifier == run.id,
        )

    def _training_in(self, identifier: str, run: Run) -> Training:
        """Return a run's training as it would be in a folder, which keeps its metrics and its own defaults."""
        stored, training, run_dir = self._stored[identifier], run.training, self._folder.run_dir(identifier)
        if stored.recorded != training.recorded and path_exists(run_dir / CONFIG_FILE):
            training = training._replace(recorded=stored.recorded)
        if isinstance(run, SweepRun) and stored.rule.answer != training.rule.answer:
            with suppress(ConfigError):  # freezing the run reports its damaged folder
                answer = keep_begun_defaults(run.config, run.values, run_dir).answer
                training = training._replace(rule=replace(training.rule, answer=answer))
        return training

    def _is_needed_otherwise(self, identifier: str, training: Training, source: SweepSource) -> bool:
        if identifier in self._taken:
            return self._taken[identifier].view != training.view
        entry, view = self.listed.get(identifier), self._stored[identifier].view
        if entry is None or entry.obsolete or view == training.view:
            return False
        if not self._views:
            for run in self._list_wanted():
                for owner in (run.training.key, variant_name(run)):
                    if run.training.view not in self._views[owner]:
                        self._views[owner].append(run.training.view)
        # The file does not list all runs of a variant with cells, so that keeps whatever it has in a wanted form.
        with_cells = [name for name in entry.names if name in source.searches and source.searches[name].has_cells]
        return any(view in self._views[owner] for owner in (training.key, *with_cells))

    def _find_obstacle(self, identifier: str, run: Run, training: Training, source: SweepSource) -> str:
        """Return why a folder cannot give a run's result; nothing if it can."""
        if not isinstance(run, SweepRun):
            return ""
        stored, run_dir = self._stored[identifier], self._folder.run_dir(identifier)
        for part, score in training.steering.items():
            if stored.steering.get(part) != score:
                return f"{part} follows the monitor"
        if training.recorded != training.metrics:
            if score := next(_find_unrecorded(run, training, source), ""):
                return f"their records have no {score}"
            has_dropped_metric = any(metric not in training.metrics for metric in training.recorded)
            if has_dropped_metric and needs_manual_retry(read_attempts(run_dir)):
                return "they have failed with other metrics"
        return self._find_obstacle_to_rule(identifier, run, training, source)

    def _find_obstacle_to_rule(self, identifier: str, run: SweepRun, training: Training, source: SweepSource) -> str:
        stored, run_dir = self._stored[identifier], self._folder.run_dir(identifier)
        if training.rule.answer == "best" and self._lacks_own_evaluations(identifier, run):
            return "answer: best would select among evaluations that they have taken over from shorter runs"
        if not _have_same_monitor(stored, training) or selection_rule.read_request(run_dir):
            origins = {search.starts_from for search in source.searches.values() if search.starts_from}
            needs_model = bool(run.variant and run.variant.stage != "tuning" and run.variant.name in origins)
            with suppress(*selection_rule.FILE_ERRORS):  # applying the rule reports a damaged folder
                return _check_result(run_dir, run, training.rule, needs_model=needs_model)
        return ""

    def _lacks_own_evaluations(self, identifier: str, run: SweepRun) -> bool:
        """Return whether a folder that has had `answer: last` may have a shorter run's evaluations at other steps."""
        stored, run_dir = self._stored[identifier], self._folder.run_dir(identifier)
        changes_now = stored.rule.answer == "last"
        if not (changes_now or _has_unchecked_request(run_dir)):
            return False
        from structlearn.jobs.sweep.state import reselection  # loads numpy

        with suppress(*selection_rule.FILE_ERRORS):
            return reselection.has_other_evaluations(run_dir)
        # It has lost its record, or has yet to write it.
        if not (changes_now and stored.beginning) or run.config.length_key == "epochs":
            return False
        lengths = (other.length for other in self._stored.values() if other.beginning == stored.beginning)
        return bool(has_results(run_dir) or process_state(run_dir)) and min(lengths) < stored.length

    def _take(self, identifier: str, training: Training) -> None:
        self._taken[identifier] = training
        run_dir, current = self._folder.run_dir(identifier), self._stored[identifier].rule
        if requested := selection_rule.read_request(run_dir):
            keeps_monitor = not requested.monitor and not is_script_run(run_dir)
            current = replace(current, answer=requested.answer) if keeps_monitor else requested
        if current != training.rule:
            self.rules[identifier] = training.rule
            self.reselected.add(identifier)
        elif requested:  # a kill may have kept it from being applied
            self.rules[identifier] = requested

    def find_superseded(self, run: Run) -> Iterator[str]:
        """Yield the unwanted folders that would repeat a found run in its variant, under another monitor."""
        for identifier in self._by_key[run.training.key]:
            has_other_monitor = not _have_same_monitor(self._stored[identifier], run.training)
            if identifier not in self._taken and (has_other_monitor or identifier in self._unfit):
                yield identifier

    def find_twins(self) -> set[str]:
        """Return the folders that no run has taken, and that have the same training as one that is taken."""
        return {twin for training in self._taken.values() for twin in self._by_key[training.key]} - self._taken.keys()

    def request_rules(self, runs: Collection[str]) -> None:
        """Let found runs follow their rules. Call it under the sweep's lock, before they are frozen or saved."""
        for identifier, rule in self.rules.items():
            if identifier in runs and not selection_rule.request_rule(rule, self._folder.run_dir(identifier)):
                self._unwritten.add(identifier)

    def save(self, listed: Mapping[str, PlannedRun], touched: Iterable[str]) -> None:
        """Write the sweep's list. It has the earlier rule and file of a run that could not get its new rule."""
        unchanged = {
            run: replace(listed[run], training=self._stored[run], file=self.listed.get(run, listed[run]).file)
            for run in self._unwritten & listed.keys()
        }
        self._folder.save_runs({**listed, **unchanged}, touched)

    def describe(self, runs: Iterable[Run]) -> list[str]:
        """Return a sentence for each new rule of finished runs, and for each reason to keep the old one or to train."""
        following, refusing, repeating = Counter[Rule](), defaultdict(list), defaultdict(list)
        for run in runs:
            if run.id in self._obstacles:
                repeating[self._obstacles[run.id]].append(run.label or run.id)
            elif rule := self.rules.get(run.id):
                status = read_status(self._folder.run_dir(run.id))
                if not selection_rule.is_due(rule, status):
                    continue
                if problem := selection_rule.find_unlogged(rule, self._folder.run_dir(run.id), status):
                    refusing[problem].append(run.label or run.id)
                elif run.id in self.reselected:
                    following[rule] += 1
        sentences = []
        for rule, count in following.items():
            name = selection_rule.describe_rule(rule)
            sentences.append(f"{name} now selects the result of {format_count(count, 'finished run')}")
        for problem, labels in refusing.items():
            finished = format_count(len(labels), "finished run")
            sentences.append(f"the earlier rule stays for {finished}, such as {labels[0]}: {problem}")
        for problem, labels in repeating.items():
            sentences.append(f"{format_count(len(labels), 'run')} must train again, such as {labels[0]}: {problem}")
        return sentences


def _have_same_monitor(first: Training, second: Training) -> bool:
    return (first.rule.monitor, first.rule.mode) == (second.rule.monitor, second.rule.mode)


def _has_unchecked_request(run_dir: Path) -> bool:
    """Return whether a run has had another rule, unless `answer: best` was applied since: that checks its record."""
    requested = selection_rule.read_request(run_dir)
    if requested is None:
        return False
    status = read_status(run_dir)
    is_applied = selection_rule.has_result(status) and not selection_rule.is_due(requested, status)
    return not (is_applied and requested.answer == "best")


def _find_unrecorded(run: SweepRun, training: Training, source: SweepSource) -> Iterator[str]:
    """Yield the scores that the monitor or halving needs at each epoch, and that the recorded metrics do not give."""
    halving, metrics = source.file.sweep.halving, run.config.metrics
    for name in filter(None, (run.config.monitor and run.config.monitor.name, halving and halving.metric)):
        score = str(name).removeprefix("valid_")
        if score in STANDARD_SCORES:
            continue
        givers = [metric for metric in metrics if recorded_name(metric) == score]
        if not givers:  # a custom metric may return several scores
            givers = [metric for metric in metrics if ":" in metric.name]
        needed = [metric for metric in map(write_metric, givers) if metric not in DEFAULT_REGRESSION_METRICS]
        if any(metric not in training.recorded for metric in needed):
            yield str(name)


def _check_result(run_dir: Path, run: SweepRun, rule: Rule, *, needs_model: bool) -> str:
    """Return why a folder that has had another rule lacks the scores or the model of this one; nothing if it has."""
    from structlearn.jobs.sweep.state import reselection  # loads numpy

    status = read_status(run_dir)
    if "copied_from" in status and status.get("error") == RECORD_LOST:  # a copy cannot restore its record
        return "they were copied from other runs, and have lost their records"
    if selection_rule.is_due(rule, status):
        try:
            status = reselection.select_again(run_dir, status, rule)[-1]
        except reselection.MissingScoreError as error:
            return str(error)
    if not needs_model or not (has_results(run_dir) or process_state(run_dir)):
        return ""
    begun = load_frozen_config(run_dir)
    if begun and begun.monitor == run.config.monitor and "copied_from" not in status:
        return ""
    epoch = status.get("answer_epoch", status.get("epoch"))
    if status.get("state") == "done" and reselection.read_stored_epoch(run_dir) == epoch:
        return ""
    return "another variant starts from their models, and those of the newly selected epochs were not kept"
