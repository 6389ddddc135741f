"""What ``submit`` does for halving: enroll the file's runs, and choose those that need a job."""

from collections.abc import Collection, Sequence
from typing import Any, Final

from structlearn.hpc.runtime.console import print_notice
from structlearn.jobs.sweep.file.halving_rule import LOSSES_DIFFER
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.search.proposed import Draft, SearchProposal
from structlearn.jobs.sweep.search.results import check_objective

_UNLIMITED_EPOCHS: Final = 2**31


class HalvingProposal(SearchProposal):
    """A file without halving trains its runs to the end, even if they are paused."""

    _state: HalvingState | None = None

    def check(self) -> None:
        """Refuse a test score, and warn of losses that cannot be compared."""
        whole = self.file.whole
        if whole.halving is None:
            return
        earlier = HalvingState.read(self.file.folder)
        begun_with = str(earlier.rule.metric) if earlier else ""
        for warning in check_objective(str(whole.halving.metric), "sweep.halving", begun_with=begun_with):
            print_notice(warning)
        if whole.kind.loss_columns(whole.runs):
            print_notice(LOSSES_DIFFER)

    def revise(self, draft: Draft) -> None:
        """Show the runs at a rung as paused or promoted."""
        draft.is_contest = draft.is_contest or self.file.whole.halving is not None
        if earlier := HalvingState.read(self.file.folder):
            draft.competitors += [run for run, trial in earlier.trials.items() if not trial.aside]
            states = earlier.adjust_states(list(draft.states.values()), live=draft.has_jobs)
            for state in states:
                # The score of a lost record under another rule is unknown.
                if not (state.purged and state.kind == "done" and state.id in draft.trainings.reselected):
                    draft.states[state.id] = state

    def claim(self, draft: Draft, idle: Sequence[str], restarted: Collection[str]) -> list[str]:
        """Return the runs that are due at a rung. Those that start over lose their scores."""
        file, rule, runs = self.file, draft.expanded.halving, draft.runs
        states = [state for state in draft.states.values() if state.id not in restarted]
        state = self._state = HalvingState.read(file.folder) or (HalvingState(file.folder, rule) if rule else None)
        if state is None:
            return list(idle)
        state.growing, state.new_rules = draft.is_growing and rule is not None, draft.trainings.rules
        state.trials = {run: trial for run, trial in state.trials.items() if run not in restarted}
        if rule:
            competing = [run for run, trial in state.trials.items() if file.is_partial and not trial.aside]
            state.enroll(rule, runs, states, file.whole.kind.loss_columns([*runs, *draft.other_runs]))
            for run in competing:
                state.trials[run].aside = False
        for run in state.trials.keys() & state.new_rules:
            if not state.trials[run].until:
                state.refresh_trial(state.trials[run])
        if rule:
            return state.claim_runs(states, idle)
        named = {run.id for run in runs}
        if state.trials.keys() <= named:
            self._state = None
            return list(idle)
        state.claim_runs(states, idle, promote=False)
        for trial in state.trials.values():
            if trial.id in named and trial.can_continue:
                trial.until = trial.epochs or _UNLIMITED_EPOCHS
        return list(idle)

    def summarize(self, draft: Draft) -> dict[str, Any]:
        """Return the `rungs` and the `epochs`."""
        rule = draft.expanded.halving
        if rule is None:
            return {}
        epochs = max(run.epochs for run in draft.runs)
        return {"rungs": rule.rungs(epochs or rule.from_epochs * rule.factor**3), "epochs": epochs or None}

    def save(self) -> None:
        """Write ``halving.json``. A file without halving does not restart the promotions of a cancelled sweep."""
        if self._state:
            self._state.save()
        else:
            self.file.folder.halving_file.unlink(missing_ok=True)
        if self.file.whole.halving or not self._state:
            self.file.folder.halted_file.unlink(missing_ok=True)
