"""The steps after which a model is cut."""

import numpy as np
import pytest

from structlearn.budget.cut_schedule import MAX_CUTS, MIN_INTERVAL, WARMUP_SHARE, CutSchedule


@pytest.mark.parametrize("steps", [1, 2, 7, 30, 100, 601, 10**9])
def test_cuts_are_evenly_spaced_and_the_last_one_is_at_until_step(steps):
    schedule = CutSchedule.of(steps, None)
    cuts, gaps = schedule.cuts, np.diff(schedule.cuts)
    assert 1 <= len(cuts) <= MAX_CUTS
    assert max(1, int(WARMUP_SHARE * schedule.until_step)) <= cuts[0] <= cuts[-1] == schedule.until_step <= steps
    assert all(MIN_INTERVAL <= each <= gaps.min() + 1 for each in gaps)


def test_each_size_has_the_same_cuts_in_its_own_part_of_the_steps():
    schedule = CutSchedule.of(302, 40, stages=3)
    assert schedule.cuts_after(2, 0) == [200 + each for each in schedule.cuts]
    assert schedule.cuts_after(1, 139) == [140]
    assert schedule.cuts_after(1, 140) == []


def test_until_step_must_leave_a_step_of_fine_tuning_if_the_length_is_known():
    assert CutSchedule.of(None, 5000).cuts[-1] == 5000
    with pytest.raises(ValueError, match="until_step: it is 50, but there are 50 steps for each size"):
        CutSchedule.of(100, 50, stages=2)
