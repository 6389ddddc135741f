"""With local SGD, each of two ranks has the same weights in a run and in a loop with `prepare`."""

from pathlib import Path

import both_entries
import pytest

pytestmark = [pytest.mark.parallel, pytest.mark.cpu("both entries are compared bit for bit on the host")]
PROGRAM = Path(__file__).parent / "programs" / "both_entries_ranks.py"


@pytest.mark.parametrize("cases", ["ema auto sizes alrao", "teacher averaged_teacher", "by_epoch masks ticket"])
def test_a_run_and_a_loop_train_the_same_models(cases, ranks, tmp_path):
    done = ranks(2, str(PROGRAM), str(tmp_path), *cases.split(), path=Path(both_entries.__file__).parent)
    assert done.returncode == 0, done.stderr
