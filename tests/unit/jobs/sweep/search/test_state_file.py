"""All searches treat a missing or damaged state file alike."""

import json

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.search.state_file import read_state_file


def parse(content):
    return dict(json.loads(content).items())["trials"]


def test_a_missing_file_is_no_state(tmp_path):
    (tmp_path / "file").touch()
    assert read_state_file(tmp_path / "state.json", parse, "") is None
    assert read_state_file(tmp_path / "file" / "state.json", parse, "") is None


@pytest.mark.parametrize("content", ["{", "{}", "[]"])
def test_a_damaged_file_is_refused_with_what_to_do(content, tmp_path):
    path = tmp_path / "state.json"
    path.write_text(content)
    with pytest.raises(ConfigError, match=r"state\.json: cannot be read .* moved away: it begins again$"):
        read_state_file(path, parse, "it begins again")
