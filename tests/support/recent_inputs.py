"""A loop whose recent inputs are those of its last batch."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from structlearn.training.user_loop import averaged_evaluation, averaged_statistics, loop


@contextmanager
def last_batch_only() -> Iterator[None]:
    """Let one step renew the inputs that a state lacks, so that a short resumed training has the same bits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(averaged_evaluation, "BATCH_NORM_SAMPLES", 1)
        patch.setattr(averaged_statistics, "REPLACING_SAMPLES", 1)
        patch.setattr(loop, "MERGING_SAMPLES", 1)
        yield
