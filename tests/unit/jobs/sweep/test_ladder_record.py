"""A sweep records which keys set the sizes and the lengths of its runs."""

import json

import pytest
import yaml

from structlearn.jobs.sweep.file.expansion import load_sweep_source
from structlearn.jobs.sweep.planning.ladder import find_ladder, save_ladder
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

SCRIPT = "command: 'python train.py {tokens}'\n"


@pytest.fixture
def parse(tmp_path):
    def load(text):
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump({"run_dir": str(tmp_path / "runs")} | yaml.safe_load(text)))
        return load_sweep_source(tmp_path / "sweep.yaml")

    return load


@pytest.mark.parametrize(
    ("text", "lengths", "sizes"),
    [
        ("sweep: {grid: {tokens: [1, 2], optimizer.lr: [1, 2]}, zip: {model.width: [1, 2]}}",
         ["tokens"], ["model.width"]),
        ("sweep: {variants: {A: {grid: {steps: [1, 2]}}, B: {steps: 1, model.width: 2}}}", ["steps"], []),
        ("sweep: {variants: {A: {epochs: 1}, B: {epochs: 3, tune: {model.width: [1, 2]}}}}", [], []),
        ("sweep: {runs: 2, random: {model.width: {uniform: [1, 2]}}, grid: {epochs: [1, 2]}}", ["epochs"], []),
        (SCRIPT + "sweep: {grid: {depth: [1, 2], lr: [1, 2]}, zip: {tokens: [1, 2], decay_at: [1, 2]}}",
         ["tokens"], ["depth"]),
        (SCRIPT + "sweep: {grid: {tokens: [1, 2]}, variants: {A: {}, B: {grid: {order: [1, 2]}}}}", ["tokens"], []),
    ],
)  # fmt: skip
def test_listed_values_are_sizes_and_lengths_and_those_of_a_method_are_not(parse, text, lengths, sizes) -> None:
    assert find_ladder([parse(text)]) == (lengths, sizes)


def test_earlier_files_count_and_a_lost_one_leaves_no_record(parse) -> None:
    first, second = (parse(f"{{tokens: {size}, model: {{name: mlp, width: {size}}}}}") for size in (1, 2))
    folder = SweepFolder(first.folder)
    stored, path = StoredFile.of(first, first.file.resources).save(folder), folder.metadata / "ladder.json"
    save_ladder(folder, second, [stored])
    assert json.loads(path.read_text()) == {"length_keys": ["tokens"], "size_keys": ["model.width"]}
    save_ladder(folder, second, [stored, ""])
    assert not path.exists()
