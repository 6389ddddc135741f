"""The status of an earlier release is read in today's form."""

import json

import pytest

from structlearn.hpc.run_folder import read_status

ATTEMPT = {"resumes": False, "started": 10.0, "heartbeat": 70.0}


@pytest.mark.parametrize(
    ("stored", "key", "expected"),
    [
        ({"ended_by": "diverged"}, "failed", "diverged"),
        ({"ended_by": "epochs"}, "failed", None),
        ({"failed": "chance"}, "failed", "chance"),
        ({"failed": "chance", "monitor": "valid_auroc"}, "failed", ""),
        (ATTEMPT, "attempt_seconds", 60.0),
        (ATTEMPT | {"attempt_seconds": 5.0}, "attempt_seconds", 5.0),
        (ATTEMPT | {"error": "exit 1", "reason": "exit"}, "attempt_seconds", 60.0),
        (ATTEMPT | {"error": "lost"}, "attempt_seconds", None),
        ({"started": 10.0, "heartbeat": 70.0}, "attempt_seconds", None),
    ],
)
def test_a_status_has_todays_keys(tmp_path, stored, key, expected):
    (tmp_path / "status.json").write_text(json.dumps(stored))
    assert read_status(tmp_path).get(key) == expected
