"""In a user's loop, all exchanges treat loaded states alike, and allow a step inside autocast."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.parallel
BODIES = Path(__file__).parent / "programs" / "loaded_state_bodies.py"
CUSTOM_EXCHANGES = Path(__file__).parents[2] / "examples" / "methods"


@pytest.mark.parametrize(
    "name",
    [
        "body_what_rank_0_loads_reaches_all_ranks",
        "body_loads_keep_what_other_ranks_have_learned_in_the_rest",
        "body_a_best_model_that_rank_0_reloads_is_the_result",
        "body_ranks_that_are_behind_do_not_train_the_reloaded_model",
        "body_of_two_loads_before_a_call_the_later_one_counts",
        "body_a_reloaded_model_outlasts_the_changes_of_a_rank_that_is_behind",
        "body_a_model_that_is_reloaded_right_after_a_resume_is_the_result",
        "body_closing_right_after_a_resume_gives_the_final_model",
        "body_a_load_that_replaces_many_steps_warns",
        "body_rates_and_averages_follow_what_rank_0_loads",
        "body_ranks_that_resume_keep_their_own_states",
        "body_an_optimizer_that_only_rank_0_brings_loaded_is_refused",
    ],
)
def test_loads_on_two_ranks(ranks, name):
    done = ranks(2, str(BODIES), name, path=CUSTOM_EXCHANGES)
    assert (done.returncode, done.stdout) == (0, "passed\n" * 2), done.stderr


@pytest.mark.parametrize("entry", ["prepare", "line"])
@pytest.mark.parametrize("kind", ["plain", "own"])
def test_an_optimizer_state_that_only_rank_0_loads_is_refused(ranks, entry, kind):
    done = ranks(2, str(BODIES), "refused_optimizer_state", entry, kind, path=CUSTOM_EXCHANGES)
    assert done.returncode != 0
    assert "rank 0 has loaded a state_dict of the optimizer, but rank 1 has not" in done.stderr


@pytest.mark.gpu
def test_a_step_inside_float16_autocast_works_on_four_devices(ranks):
    done = ranks(4, str(BODIES), "body_steps_inside_autocast", path=CUSTOM_EXCHANGES)
    assert (done.returncode, done.stdout) == (0, "passed\n" * 4), done.stderr
