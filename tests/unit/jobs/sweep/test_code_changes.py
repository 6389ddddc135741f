"""A sweep notices edits to the custom modules that its runs were trained with."""

import pytest

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.source_checksums import custom_source_checksums
from structlearn.jobs.sweep.provenance import find_edited_modules
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.sweep_folder import SweepFolder
from structlearn.jobs.sweep.training_runs import SweepRun, TrainingKind


@pytest.fixture
def look(tmp_path, monkeypatch):
    """Write net.py, and ask a sweep of two functions in it what has changed."""
    monkeypatch.chdir(tmp_path)
    folder = SweepFolder(tmp_path / "sweep")
    folder.metadata.mkdir(parents=True)
    runs = [
        SweepRun(name, "", validate_config({"model": {"name": f"net:{name}"}}), Resources())
        for name in ("small", "large")
    ]

    def write(text, *, begun):
        (tmp_path / "net.py").write_text(text)
        return find_edited_modules(folder, TrainingKind().source_checksums(runs), begun=begun)

    return write


def test_edits_are_told_until_they_are_taken_back(look):
    assert look("width = 1\n", begun=False) == []
    assert look("width = 1  # wide\n", begun=True) == []
    assert look("width = 2\n", begun=True) == ["net"]
    assert look("width = 2\n", begun=True) == ["net"]
    assert look("width = 1\n", begun=True) == []


def test_what_nothing_was_trained_with_may_change(look):
    assert look("width = 1\n", begun=False) == []
    assert look("width = 2\n", begun=False) == []
    assert look("width = 2\n", begun=True) == []
    assert look("width = 1\n", begun=True) == ["net"]


def test_a_sweep_of_an_earlier_version_says_nothing(look):
    assert look("width = 1\n", begun=True) == []
    assert look("width = 2\n", begun=True) == ["net"]


def test_a_module_is_found_in_folders_that_are_no_packages(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "outer" / "inner").mkdir(parents=True)
    (tmp_path / "outer" / "inner" / "net.py").write_text("width = 1\n")
    assert list(custom_source_checksums([validate_config({"model": {"name": "outer.inner.net:build"}})])) == [
        "outer.inner.net"
    ]
