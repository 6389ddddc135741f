"""From text and command line to a configuration, and back."""

from pathlib import Path

import pytest

from structlearn import methods
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.identity import NON_IDENTITY_KEYS, compute_run_id, identity_differences, run_identity
from structlearn.hpc.config.identity_keys import ALWAYS_HASHED
from structlearn.hpc.config.loading import (
    config_from_stored,
    config_json_schema,
    config_to_dict,
    config_to_yaml,
    load_config,
    validate_config,
)
from structlearn.hpc.config.overrides import parse_overrides
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData, Digits, ImageFiles
from structlearn.hpc.config.sections.exchange import PerSyn
from structlearn.hpc.config.sections.lr_schedule import CosineSchedule
from structlearn.hpc.config.sections.model import CustomModel, Mlp
from structlearn.hpc.config.sections.optimizer import Adam, Auto, Sgd
from structlearn.hpc.runtime.errors import ConfigError
from tests.support.with_sgd import resolve_with_sgd


def written(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "config.yaml"
    path.write_text(text, encoding="utf-8")
    return path


# --- reading -------------------------------------------------------------------------------------------


def test_no_file_is_all_defaults(tmp_path: Path) -> None:
    assert load_config(written(tmp_path, "{}")) == load_config(None) == Config(optimizer=Auto())


@pytest.mark.parametrize("text", ["", "# nothing\n", "null"])
def test_an_empty_file_has_the_defaults_and_one_warning(
    text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        assert load_config(written(tmp_path, text), ["--epochs=3"]) == Config(epochs=3, optimizer=Auto())
    assert capsys.readouterr().err.count("config.yaml: there is no key in this file") == 1


def test_a_file_is_read(tmp_path: Path) -> None:
    config = load_config(written(tmp_path, "seed: 3\noptimizer: {name: adam, lr: 1e-3}\nschedule: {name: cosine}"))
    assert config.seed == 3
    assert config.optimizer == Adam(lr=1e-3)
    assert config.schedule == CosineSchedule()


def test_a_section_without_a_name_is_the_default_choice() -> None:
    assert validate_config({"optimizer": {"lr": 0.2}, "data": {"batch_size": 8}}) == Config(
        optimizer=Sgd(lr=0.2), data=Digits(batch_size=8)
    )


def test_a_model_of_ones_own_takes_any_option() -> None:
    model = validate_config({"model": {"name": "mine:build", "depth": 3, "options": {"wide": True}}}).model
    assert model == CustomModel(name="mine:build", options={"wide": True, "depth": 3})


def test_a_function_for_data_gets_the_keys_that_are_not_the_runs() -> None:
    data = validate_config(
        {"data": {"name": "mine:load", "batch_size": 8, "noise": 3, "options": {"batch_size": 5}}}
    ).data
    assert data == CustomData(name="mine:load", batch_size=8, options={"noise": 3, "batch_size": 5})
    ids = {
        compute_run_id(load_config(None, ["--data.name", "mine:load", "--data.noise", "3", *more]))
        for more in ([], ["--data.noise", "4"], ["--data.task", "regression"], ["--data.name", "mine:other"])
    }
    assert len(ids) == 4


def test_overrides_win_over_the_file(tmp_path: Path) -> None:
    path = written(tmp_path, "epochs: 3\ndata: {name: digits, batch_size: 8}")
    config = load_config(path, ["--epochs", "5", "--data.batch_size=16", "--model.widths", "[4, 4]"])
    assert (config.epochs, config.data.batch_size, config.model) == (5, 16, Mlp(widths=(4, 4)))


def test_another_name_starts_the_section_anew(tmp_path: Path) -> None:
    """The file's momentum means nothing to Adam."""
    path = written(tmp_path, "optimizer: {name: sgd, lr: 0.5, momentum: 0.8}")
    assert load_config(path, ["--optimizer.name", "adam"]).optimizer == Adam()
    assert load_config(path, ["--optimizer.name", "sgd"]).optimizer == Sgd(lr=0.5, momentum=0.8)
    assert load_config(path, ["--optimizer.name", "adam", "--optimizer.lr", "0.1"]).optimizer == Adam(lr=0.1)


def test_a_section_can_be_given_whole(tmp_path: Path) -> None:
    path = written(tmp_path, "early_stopping: {patience: 3}")
    assert load_config(path, ["--early_stopping", "null"]).early_stopping is None
    assert load_config(None, ["--exchange", "{name: persyn, tau: 4}"]).exchange == PerSyn(tau=4)


def test_a_list_of_sections_is_given_whole(tmp_path: Path) -> None:
    path = written(tmp_path, "penalties: [{name: l2, strength: 1}, {name: bn_lasso}]")
    assert [penalty.name for penalty in load_config(path).penalties] == ["l2", "bn_lasso"]
    assert load_config(path, ["--penalties", "[{name: l1}]"]).penalties == (methods.l1_penalty(),)
    given = load_config(None, ["--penalties=[{name: l1, factors: {head: 2}, strength: 0.1}]"]).penalties
    assert given == (methods.l1_penalty(factors={"head": 2.0}, strength=0.1),)
    assert load_config(path, ["--penalties", "[]"]).penalties == ()


@pytest.mark.parametrize(
    ("arguments", "pairs"),
    [
        ([], []),
        (["--seed", "3"], [("seed", 3)]),
        (["--seed=3"], [("seed", 3)]),
        (["--optimizer.lr", "1e-3"], [("optimizer.lr", 1e-3)]),
        (["--optimizer.lr", "-1"], [("optimizer.lr", -1)]),
        (["--data.root", "a=b"], [("data.root", "a=b")]),
        (["--data.root=a=b"], [("data.root", "a=b")]),
        (["--data.root", ""], [("data.root", None)]),
        (["--model.widths", "[1, 2]"], [("model.widths", [1, 2])]),
        (["--seed", "1", "--seed", "2"], [("seed", 1), ("seed", 2)]),
    ],
)
def test_overrides_are_pairs(arguments: list[str], pairs: list[tuple[str, object]]) -> None:
    assert parse_overrides(arguments) == pairs


@pytest.mark.parametrize(
    "arguments", [["seed", "3"], ["-s", "3"], ["--"], ["--seed"], ["--seed", "--epochs"], ["--.a=1"]]
)
def test_what_is_no_override_is_refused(arguments: list[str]) -> None:
    with pytest.raises(ConfigError, match=r"--KEY\.SUBKEY VALUE"):
        parse_overrides(arguments)


def test_an_override_does_not_go_below_a_value(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--data\.name\.x: data\.name is 'digits'"):
        load_config(written(tmp_path, "data: {name: digits}"), ["--data.name.x", "1"])


def test_all_problems_are_told_at_once() -> None:
    with pytest.raises(ConfigError) as caught:
        validate_config({"epochs": 0, "data": {"batch_size": "many"}, "sed": 1})
    assert [problem.partition(":")[0] for problem in caught.value.problems] == ["epochs", "data.batch_size", "sed"]


# --- and back ------------------------------------------------------------------------------------------


def test_the_text_says_every_key_and_the_choice_first() -> None:
    text = config_to_yaml(Config())
    assert text.splitlines()[:2] == ["seed: 0", "run_dir: runs/example"]
    assert "optimizer:\n  name: sgd\n" in text
    assert set(flatten_keys(config_to_dict(Config()))) >= {
        "compute.deadline_s",
        "model.widths",
        "early_stopping",
        "penalties",
    }


def test_flatten() -> None:
    nested = {"a": 1, "b": {"c": [1, 2], "d": {"e": None}}, "f": {}}
    assert flatten_keys(nested) == {"a": 1, "b.c": [1, 2], "b.d.e": None, "f": {}}


def test_the_schema_describes_every_key() -> None:
    found = config_json_schema()
    assert found["$schema"].endswith("2020-12/schema")
    assert set(found["properties"]) == set(config_to_dict(Config()))
    assert found["additionalProperties"] is False
    for value in found["properties"].values():  # a text that section and key share stands at the section only
        assert value.get("description") or found["$defs"][value["$ref"].rpartition("/")[2]]["description"]


# --- identity ------------------------------------------------------------------------------------------


FREE = {
    "run_dir": "elsewhere",
    "answer": "last",
    "data.root": "moved",
    "original_paths": [["new", "old"]],
    "data.placement": "host",
    "data.prefetch": 5,
    "checkpoint.every_epochs": 3,
    "checkpoint.every_steps": 7,
    "checkpoint.keep": 9,
    "defaults_version": 1,
    "checkpoint.min_interval_s": 60.0,
    "loggers": ["tensorboard"],
    "compute.share_devices": True,
    "compute.deadline_s": 5.0,
    "compute.backend": "gloo",
    "compute.device_pointers": "never",
}
"""Another value for each key that is free."""
FREE_OF_IMAGES = {"data.threads": 3, "data.workers": 2, "data.stage": "$TMPDIR"}


def test_where_and_how_a_run_is_kept_does_not_make_it_another() -> None:
    assert FREE.keys() | FREE_OF_IMAGES.keys() | {"data.encoding"} == NON_IDENTITY_KEYS | {"data.root"}
    given = ["--data.name", "mnist", "--optimizer.name", "sgd"]
    here = load_config(None, given)
    values = flatten_keys(config_to_dict(here))
    assert all(values[key] != value for key, value in FREE.items()), "each is another value of a key that exists"
    moved = load_config(None, [*given, *(f"--{key}={value}" for key, value in FREE.items())])
    assert compute_run_id(moved) == compute_run_id(here)
    assert identity_differences(here, moved) == []
    assert not NON_IDENTITY_KEYS & run_identity(here).keys()


def test_a_folder_of_images_and_its_packed_file_are_one_experiment() -> None:
    here = load_config(None, ["--data.name", "images", "--data.root", "/data/birds"])
    free = [f"--{key}={value}" for key, value in FREE_OF_IMAGES.items()]
    packed = load_config(None, ["--data.name", "images", "--data.root", "elsewhere/birds.h5", *free])
    assert compute_run_id(packed) == compute_run_id(here)
    assert compute_run_id(load_config(None, ["--data.name", "images", "--data.root", "/data/fish"])) != compute_run_id(
        here
    )
    imagenet = [
        load_config(None, ["--data.name", "imagenet", "--data.root", root]) for root in ("/data/ilsvrc", "/in.h5")
    ]
    assert compute_run_id(imagenet[0]) == compute_run_id(imagenet[1])


@pytest.mark.parametrize("name", ["text", "tabular"])
def test_a_file_of_the_users_own_may_move_but_not_become_another(name: str) -> None:
    def at(root: str) -> Config:
        return validate_config({"data": {"name": name, "root": root}})

    assert compute_run_id(at("elsewhere/one")) == compute_run_id(at("one"))
    assert identity_differences(at("one"), at("other")) == ["data.root: 'one' in the folder, 'other' given"]


@pytest.mark.parametrize("key", ["compute.threads", "record.every_steps", "data.batch_size", "epochs"])
def test_what_changes_a_number_does(key: str) -> None:
    assert identity_differences(Config(), load_config(None, [f"--{key}=3"])) != []


def test_what_decides_the_result_makes_it_another() -> None:
    other = validate_config({"seed": 1, "optimizer": {"name": "adam"}})
    assert compute_run_id(other) != compute_run_id(Config())
    told = identity_differences(Config(), other)
    assert "seed: 0 in the folder, 1 given" in told
    assert "optimizer.name: 'sgd' in the folder, 'adam' given" in told
    assert "optimizer.momentum: 0.9 in the folder, '(not set)' given" in told


def test_a_run_id_is_twelve_digits_and_stays_the_same() -> None:
    assert compute_run_id(Config()) == compute_run_id(validate_config(config_to_dict(Config())))
    assert len(compute_run_id(Config())) == 12
    assert int(compute_run_id(Config()), 16) >= 0


RELEASED = {
    "e1e61b3d5259": {},
    "c1c52d3a6a5b": {
        "seed": 5, "epochs": 4, "data": {"name": "digits", "batch_size": 32},
        "model": {"name": "mlp", "widths": [16, 12]}, "optimizer": {"name": "alrao"},
        "exchange": {"name": "gossip", "rho": 0.2},
    },
    "63110513effa": {
        "seed": 5, "epochs": 6, "data": {"name": "digits", "batch_size": 32},
        "model": {"name": "mlp", "widths": [16, 12]}, "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "schedule": {"name": "cosine"}, "exchange": {"name": "persyn", "tau": 5},
        "regularizers": [{"name": "shade", "strength": 1e-4}], "record": {"every_steps": 10},
    },
    "2a4370af8c3f": {"data": {"name": "cifar10"}, "model": {"name": "resnet18"}, "optimizer": {"name": "adam"}},
}  # fmt: skip
"""Configurations by the identities that earlier versions gave them."""


@pytest.mark.parametrize("identity", RELEASED)
def test_an_earlier_run_keeps_its_identity(identity: str) -> None:
    assert compute_run_id(config_from_stored(RELEASED[identity])) == identity


ALIKE = {
    "4a1ff6923d27": {"penalties": [{"name": "l2", "strength": 1e-4}]},
    "bec2770968ea": {
        "regularizers": [{"name": "dropconnect", "rate": 0.5, "layers": ["a"]}],
        "optimizer": {"lr": 0.02},
    },
    "7c25fb879340": {"regularizers": [{"name": "variational", "strength": 1e-4}]},
}
"""Files that mean what they did, though sections in their lists have newer keys with other defaults."""


@pytest.mark.parametrize("identity", ALIKE)
def test_a_file_that_means_the_same_keeps_its_identity(identity: str) -> None:
    assert compute_run_id(resolve_with_sgd(ALIKE[identity])) == identity


def test_a_newer_key_in_a_list_counts_where_it_is_used() -> None:
    released = RELEASED["63110513effa"]
    for logits, same in ((False, True), (True, False)):
        config = validate_config(released | {"regularizers": [{"name": "shade", "strength": 1e-4, "logits": logits}]})
        assert (compute_run_id(config) == "63110513effa") == same
        assert validate_config(config_to_dict(config)) == config


def test_swish_is_silu() -> None:
    one, other = (validate_config({"model": {"name": "cnn", "activation": name}}) for name in ("swish", "silu"))
    assert one == other
    assert compute_run_id(one) == compute_run_id(other)


def test_a_newer_key_counts_where_it_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("structlearn.hpc.config.identity.ALWAYS_HASHED", ALWAYS_HASHED - {("", "", "epochs")})
    assert "epochs" not in run_identity(Config())
    assert run_identity(validate_config({"epochs": 3}))["epochs"] == 3
    assert identity_differences(Config(), validate_config({"epochs": 3})) == [
        "epochs: '(not set)' in the folder, 3 given"
    ]


def test_a_frozen_configuration_cannot_be_changed() -> None:
    with pytest.raises(AttributeError):
        Config().seed = 1  # type: ignore[misc]


def test_image_sets_share_a_section() -> None:
    assert validate_config({"data": {"name": "svhn"}}).data == ImageFiles(name="svhn")
