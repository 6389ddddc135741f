"""Configurations as people type them."""

from pathlib import Path
from typing import Any

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, load_config, resolve_config
from structlearn.hpc.runtime.errors import ConfigError
from tests.support.with_sgd import resolve_with_sgd


def typed(text: str) -> dict[str, Any]:
    """The resolved configuration of a file, flat."""
    return flatten_keys(config_to_dict(resolve_config(yaml_io.parse_yaml(text, "file"))))


def refused(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        typed(text)
    return str(caught.value)


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        ("epochs: 0042", "epochs", 42),
        ("seed: 08", "seed", 8),
        ("compute: {deterministic: yes}", "compute.deterministic", True),
        ("compute: {deadline_s: 1:00:00}", "compute.deadline_s", 3600.0),
        ("compute: {deadline_s: 10:30}", "compute.deadline_s", 630.0),
        ("data: {name: tabular, root: x.csv, target: yes}", "data.target", "yes"),
        ("data: {name: tabular, root: x.csv, target: No}", "data.target", "No"),
        ("data: {name: tabular, root: x.csv, target: [on, 08]}", "data.target", ["on", "08"]),
        ("data: {name: tabular, root: x.csv, target: 'None'}", "data.target", "None"),
        ("data: {name: tabular, root: x.csv, target: 2026-11-03}", "data.target", "2026-11-03"),
        ("model: {name: 'm:f', depth: 0042, wide: yes, mode: none}", "model.options.depth", 42),
        ("model: {name: 'm:f', depth: 0042, wide: yes, mode: none}", "model.options.wide", True),
        ("model: {name: 'm:f', depth: 0042, wide: yes, mode: none}", "model.options.mode", "none"),
        ("optimizer: {name: SGD}", "optimizer.name", "sgd"),
        ("optimizer: {name: Alrao_Adam}", "optimizer.name", "alrao-adam"),
        ("data: {name: CIFAR-10}", "data.name", "cifar10"),
        ("data: {name: Fashion MNIST}", "data.name", "fashion-mnist"),
        ("model: {name: ResNet-18, activation: ReLU}", "model.name", "resnet18"),
        ("model: {name: cnn, activation: ReLU}", "model.activation", "relu"),
        ("exchange: {name: None}", "exchange.name", "none"),
        ("Data: {Name: svhn, Batch-Size: 8}", "data.batch_size", 8),
        ("model: {name: 'Mine:Build', N: 1, n: 2}", "model.options.N", 1),
        ("model: {name: 'Mine:Build', N: 1, n: 2}", "model.name", "Mine:Build"),
    ],
)
def test_a_word_is_what_its_key_wants(text: str, key: str, value: object) -> None:
    found = typed(text)[key]
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("epochs: 1:00:00", "epochs: got 1:00:00, which is a time; give a number"),
        ("optimizer:\n  lr: 0,02", "optimizer.lr: got 0,02; a number has a point and no comma: write 0.02"),
        (
            "data: {train_size: '50,000'}",
            "data.train_size: got 50,000; a number has a point and no comma: write 50000, or",
        ),
        ("compute: {deadline_s: 1h}", "compute.deadline_s: got '1h'; give a number without quotes, or a time: mm:ss, "),
        ("early_stopping: None", "early_stopping: got None; write null"),
        ("data: {train_size: none}", "data.train_size: got none; write null"),
        ("data: {name: mnist, root: None}", "data.root: got None; write null, or 'None' in quotes for the text"),
        ("model: {name: 'm:f', x: None}", "model.options.x: got None; write null, or 'None' in quotes for the text"),
        ("model: {name: 'm:f', x: 1:30}", "model.options.x: got 1:30; write a number, or quotes for a text"),
        ("model:\n  name: m:f\n  x: [0,5]\n  y: 0,5", "model.options.y: got 0,5; write 0.5, or quotes for a text"),
        ("data: {name: cifar-11}", "data.name: got 'cifar-11'; did you mean cifar10?"),
    ],
)
def test_what_no_key_wants_is_told_with_what_to_write(text: str, message: str) -> None:
    assert refused(text).startswith(message)


def test_the_released_spelling_decides_on_the_identity() -> None:
    one, other = (
        "{optimizer: {name: SGD}, penalties: [{name: L2, strength: 1}]}",
        "{penalties: [{name: l2, strength: 1}]}",
    )
    assert compute_run_id(resolve_with_sgd(yaml_io.parse_yaml(one, ""))) == compute_run_id(
        resolve_with_sgd(yaml_io.parse_yaml(other, ""))
    )


@pytest.mark.parametrize("place", ["~/here", "$HOME/here", "${HOME}/here"])
def test_home_is_replaced_in_every_path(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/homes/me")
    given = load_config(
        None, ["--run_dir", place, "--data.name=mnist", f"--data.root={place}", f"--model.weights={place}"]
    )
    gossip = load_config(None, ["--exchange", f"{{name: gossip, rho: 1, matrix: '{place}'}}"])
    assert {given.run_dir, given.data.root, given.model.weights, gossip.exchange.matrix} == {"/homes/me/here"}  # type: ignore[union-attr]


def test_a_variable_that_is_not_set_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SCRATCH", raising=False)
    told = refused("run_dir: $SCRATCH/here")
    assert told == "run_dir: got '$SCRATCH/here'; the variable SCRATCH is not set here; set it, or write the path out"
    assert typed("{data: {name: images, root: x, stage: $SCRATCH}}")["data.stage"] == "$SCRATCH", (
        "it is each node's own"
    )


def test_the_configuration_in_a_folder_means_just_what_it_says() -> None:
    values = yaml_io.parse_yaml(
        "{run_dir: ~/here, data: {name: tabular, root: $x, target: 08}, model: {name: 'm:f', x: None}}", ""
    )
    config = config_from_stored(values)
    assert (config.run_dir, config.data.root, config.data.target) == ("~/here", "$x", "08")  # type: ignore[union-attr]
    assert config.model.options == {"x": "None"}  # type: ignore[union-attr]


def test_the_command_line_finds_the_files_keys_however_they_are_spelled(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("optimizer: {name: SGD, weight-decay: 0.1, lr: 0.5}")
    config = load_config(path, ["--optimizer.weight_decay=0.2", "--optimizer.name=sgd", "--data.batch-size", "8"])
    assert (config.optimizer.weight_decay, config.optimizer.lr, config.data.batch_size) == (0.2, 0.5, 8)  # type: ignore[union-attr]
    assert load_config(path, ["--optimizer.name", "Adam"]).optimizer.weight_decay == 0, (
        "another name starts the section anew"
    )


def test_an_override_changes_its_own_section_alone_however_it_is_spelled(tmp_path):
    path = tmp_path / "a.yaml"
    path.write_text("checkpoint: &a {every_epochs: 2}\nevaluation: *a\noptimizer: {Name: sgd, momentum: 0.5}")
    config = load_config(path, ["--checkpoint.every_epochs", "05_", "--optimizer.name", "Adam"])
    assert (config.checkpoint.every_epochs, config.evaluation.every_epochs, config.optimizer.name) == (5, 2, "adam")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("optimizer: {lr: 1,5e-3}", "write 1.5e-3"),
        ("run_dir: ~runs/a", "write ~/runs/a"),
        ("epochs:\xa03\nseed: 1", "line 1: .* no-break space"),
        ("```yaml\nseed: 1\n```", "line 1: .* fence of Markdown"),
        ("epochs:3", "with a colon and a space"),
        ("seed: !!bool x", "leave the tag out"),
        (f"a: &a {'[' * 60}{']' * 60}\nb: {'[' * 60}*a{']' * 60}", "line 2: more than 100 levels"),
    ],
)
def test_a_slip_is_told_with_what_to_write(tmp_path, text, message):
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(ConfigError, match=message):
        load_config(tmp_path / "a.yaml")
