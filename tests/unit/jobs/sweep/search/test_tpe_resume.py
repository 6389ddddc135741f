"""What a search with TPE and halving knows when it draws after a resume."""

from unittest.mock import Mock

from structlearn.jobs.sweep.search.tpe import search


def test_the_trials_are_refreshed_before_further_settings_are_drawn(monkeypatch):
    halving, states, refreshed = Mock(), [Mock()], []
    monkeypatch.setattr(search, "check_optuna_installed", lambda: None)
    monkeypatch.setattr(search, "runs_needing_workers", lambda *_: [])
    monkeypatch.setattr(search, "advance_search", lambda *_: refreshed.extend(halving.refresh_changed.call_args_list))
    search.TpeSearch(Mock(error=""), halving).resume(states, [], Mock(), only_these=False)
    assert [call.args for call in refreshed] == [(states,)]
