"""Workers must fit the memory, and need not fit the cores."""

import pytest

from structlearn.hpc.config.checks.worker_checks import check_workers_fit
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.runtime.errors import ConfigError


def test_the_ranks_of_a_node_share_its_memory():
    data = resolve_config({"data": {"name": "mine:load", "workers": 100}}).data
    check_workers_fit(data, 1, 30 * 10**9)
    with pytest.raises(ConfigError, match=r"data\.workers: .* at most 50,"):
        check_workers_fit(data, 2, 30 * 10**9)
