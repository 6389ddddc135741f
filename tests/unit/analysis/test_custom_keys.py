"""The keys of a custom class are found as a sweep's file spells them."""

import pytest

from structlearn.analysis.records.config_columns import column_of_key, config_columns
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.run_selection import resolve_column

RUNS = config_columns(
    [
        {
            "model": {"name": "nets:build", "options": {"width": size, "head": {"width": 2 * size}}},
            "regularizers": [{"name": "mine:Mine", "options": {"strength": size}}],
        }
        for size in (16, 32)
    ]
).assign(world_size=1)


@pytest.mark.parametrize(
    ("key", "column"),
    [
        ("model.width", "config.model.options.width"),
        ("model.options.width", "config.model.options.width"),
        ("model.head.width", "config.model.options.head.width"),
        ("regularizers.0.strength", "config.regularizers.0.options.strength"),
    ],
)
def test_a_custom_key_needs_no_options_in_its_name(key, column):
    assert resolve_column(RUNS, key, "--against") == column_of_key(RUNS, key) == column


def test_an_unknown_custom_key_is_refused():
    with pytest.raises(OptionError, match="no such key"):
        resolve_column(RUNS, "model.depth", "--against")
