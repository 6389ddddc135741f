"""What a resume takes from a checkpoint whose steps may have another size, on stand-ins for the run."""

from unittest.mock import MagicMock, Mock

import pytest

from structlearn.hpc.recovery import resume


@pytest.mark.parametrize(("every_steps", "converted"), [(None, 40), (10, 100)])
def test_the_epoch_steps_are_converted_only_if_the_run_had_an_interval(every_steps, converted):
    state, before = Mock(steps_per_epoch=25), Mock(length_key="steps", tokens=None)
    state.length.levels, before.evaluation.every_steps = 1, every_steps
    assert resume._follow_new_epochs(state, Mock(), before, 40, has_changes=True) == converted


@pytest.mark.parametrize(("batch_size", "loads"), [(8, [["hidden"]]), (4, [])])
def test_the_recurrent_state_is_restored_unless_the_batch_size_has_changed(monkeypatch, batch_size, loads):
    state, components = Mock(steps_per_epoch=10), Mock()
    components.exchange.num_workers, components.config.data.batch_size, components.config.accumulate = 1, 8, 1
    before = Mock(data=Mock(batch_size=batch_size), accumulate=1)
    monkeypatch.setattr(resume, "checkpoint_config", lambda *_: before)
    for name in ("load_training_state", "set_rng_states"):
        monkeypatch.setattr(resume, name, Mock())
    loaded = MagicMock(rank_state={"exchange": {}, "taken": 3, "random": {}, "carried": ["hidden"]})
    resume._load_rank_state(state, components, loaded, 10)
    assert [call.args[0] for call in state.recurrent_state.load_state_dict.call_args_list] == loads
