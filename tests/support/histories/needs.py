"""What a study is sure to need, from its file and from the trainings that have ended. Nothing here reads the plan."""

import functools

from tests.support.histories.courses import Course, follow_course, mean_score, trial_runs
from tests.support.histories.study import Setting


class Needs:
    """The runs that a file wants whatever the remaining trainings give. A run is a pair of its setting and its start.

    Attributes:
        trials: the runs of trials.
        finals: the final runs.
    """

    def __init__(self, project, file):
        self._project, self._file, self._ended = project, file, {}
        self._course = functools.cache(self._follow_course)
        self.trials, self.finals = set(), set()
        for training in project.last.values():
            if training.version == project.version and training.order.fits(file.rule):
                self._ended.setdefault((training.setting, training.start), []).append(training)
        for variant, point, seed in self._list_places():
            if final := self._final(variant, point, seed):
                self.finals.add(final)

    def _list_places(self):
        file = self._file
        return [(each, point, seed) for each in file.variants for point in file.points for seed in range(file.seeds)]

    def _result(self, run):
        """Return the training that counts for a run; None if it has none, or several that differ."""
        trainings = self._ended.get(run, [])
        return trainings[0] if len({training.take for training in trainings}) == 1 else None

    def _may_repeat(self, run):
        return any(training.run in self._project.awaiting_repeat for training in self._ended.get(run, ()))

    def _final(self, variant, point, seed):
        winner, starts = self._course(variant, point).winner, self._starts(variant, point)
        if winner is None or not starts:
            return None
        return Setting(variant.method, winner, self._file.fixed, point, seed), starts[seed]

    def _starts(self, variant, point):
        """Return the weights from which each seed starts; nothing until all are known."""
        source, seeds = self._file.source_of(variant), range(self._file.seeds)
        if not source:
            return [0 for _ in seeds]
        results = [self._result(self._final(source, point, seed)) for seed in seeds]
        return [result.weights for result in results] if all(results) else []

    def _follow_course(self, variant, point):
        file, parents, starts = self._file, self._file.lineage(variant.extends), self._starts(variant, point)
        inherited = self._course(parents[0], point).winner if parents else None
        if not starts or (parents and inherited is None):
            return Course(frozenset(), None)

        def outcome(x):
            settings = trial_runs(file, variant, point, x)
            runs = [(setting, starts[index % len(starts)]) for index, setting in enumerate(settings)]
            self.trials.update(runs)
            results = list(map(self._result, runs))
            if not all(results) or any(map(self._may_repeat, runs)):
                return "open"
            return mean_score(settings, [result.edition for result in results], file.rule)

        return follow_course(variant, inherited, file.rule, outcome)

    def _list_followers(self, model):
        """Return the variants that start from the method and the point of a final run."""
        file, setting = self._file, model.setting
        if setting.is_trial or setting.point not in file.points or setting.seed >= file.seeds:
            return []
        return [each for each in file.variants if (source := file.source_of(each)) and source.method == setting.method]

    def may_await(self, model):
        """Return False only if all that may start from a training's model have ended, and need not train again."""
        point, seed = model.setting.point, model.setting.seed
        finals = [self._final(variant, point, seed) for variant in self._list_followers(model)]
        return any(not self._result(final) or self._may_repeat(final) for final in finals)

    def awaits(self, model):
        """Return True only if a variant is sure to start from a training's model, and has not done so to the end."""
        project, point, seed = self._project, model.setting.point, model.setting.seed
        served = {each.setting.method for each in project.last.values() if each.start == model.weights}
        served.update(setting.method for setting in project.ever_cancelled)
        for variant in self._list_followers(model):
            source = self._final(self._file.source_of(variant), point, seed)
            if self._ended.get(source) != [model]:
                continue
            final = self._final(variant, point, seed)
            if variant.method not in served or (final and final not in self._ended):
                return True
        return False
