"""The usual spellings name the same run as the released ones, wherever a user can type them."""

import jsonschema
import pytest

from structlearn import methods
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import config_json_schema, load_config, resolve_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import load_sweep

PAIRS = [
    ("exchange: {name: gosgd}", "exchange: {name: gossip, compress: none}"),
    ("exchange: {name: gosgd, rho: 0.1}", "exchange: {name: gossip, rho: 0.1, compress: none, peers: uniform}"),
    ("exchange: {name: local_sgd, sync_every: 4}", "exchange: {name: persyn, tau: 4}"),
    ("exchange: {name: easgd, sync_every: 4}", "exchange: {name: easgd, tau: 4}"),
    ("model: {name: mlp, init: xavier}", "model: {name: mlp, initialisation: glorot}"),
    ("model: {name: cnn, initialization: kaiming}", "model: {name: cnn}"),
    ("optimizer: {name: adamw, weight_decay: 0.1}", "optimizer: {name: adam, decoupled: true, weight_decay: 0.1}"),
]


def resolve(text: str):
    return resolve_config(yaml_io.parse_yaml(text, "file"))


@pytest.fixture(scope="module")
def validator():
    return jsonschema.Draft202012Validator(config_json_schema())


@pytest.mark.parametrize(("usual", "released"), PAIRS)
def test_both_spellings_give_one_configuration_and_pass_the_schema(usual, released, validator):
    assert resolve(usual) == resolve(usual.upper()) == resolve(released)
    for text in (usual, released):
        validator.validate(yaml_io.parse_yaml(text, "file"))


def test_the_schema_still_requires_one_of_the_spellings(validator):
    assert not validator.is_valid({"exchange": {"name": "easgd"}})


@pytest.mark.parametrize(
    ("file", "overrides", "expected"),
    [
        ("exchange: {name: persyn, tau: 2}", "--exchange.name local_sgd", "exchange: {name: persyn, tau: 2}"),
        ("exchange: {name: persyn, tau: 2}", "--exchange.sync-every 3", "exchange: {name: persyn, tau: 3}"),
        ("exchange: {name: local_sgd, sync_every: 2}", "--exchange.tau 3", "exchange: {name: persyn, tau: 3}"),
        ("exchange: {name: gossip, compress: sign}", "--exchange.name GoSGD", "exchange: {name: gosgd}"),
        ("exchange: {name: gosgd}", "--exchange.name gossip", "exchange: {name: gossip, compress: sign}"),
        ("model: {init: edge}", "--model.initialization xavier", "model: {initialisation: glorot}"),
        ("optimizer: {name: adamw, lr: 1}", "--optimizer.name adam", "optimizer: {name: adam, lr: 1}"),
        ("optimizer: {name: adam, lr: 1, decoupled: no}", "--optimizer.name AdamW", "optimizer: {name: adamw, lr: 1}"),
        ("optimizer: {name: sgd, lr: 1}", "--optimizer.name adamw", "optimizer: {name: adam, decoupled: true}"),
    ],
)
def test_an_override_replaces_the_other_spelling(file, overrides, expected, tmp_path):
    (tmp_path / "run.yaml").write_text(file)
    assert load_config(tmp_path / "run.yaml", overrides.split()) == resolve(expected)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("exchange: {name: persyn, sync_every: 3, tau: 2}", "sync_every: got 3; it is another spelling of tau"),
        ("model: {init: he, initialization: he}", "initialization: got he; it is another spelling of initialisation"),
        ("optimizer: {name: adamw, decoupled: false}", "decoupled: got false; adamw is adam with decoupled: true"),
        ("exchange: {name: gosgd, compress: sign}", "compress: got sign; gosgd is gossip with compress: none"),
        ("exchange: {name: sync, sync_every: 3}", "exchange.sync_every: unknown key"),
    ],
)
def test_contradictions_are_refused(text, message):
    with pytest.raises(ConfigError, match=message):
        resolve(text)


def test_a_custom_function_gets_its_options_as_written():
    options = {"init": "xavier", "initialisation": "kaiming"}
    assert resolve_config({"model": {"name": "a:b", **options}}).model.options == options


def run_ids(folder, text):
    (folder / "sweep.yaml").write_text(text)
    return [run.id for run in load_sweep(folder / "sweep.yaml", ["--run_dir", str(folder)]).runs]


@pytest.mark.parametrize(
    ("usual", "released"),
    [
        (
            (
                "exchange: {name: persyn, tau: 1}\n"
                "sweep: {grid: {exchange.sync_every: [2, 3], model.init: [kaiming, xavier]},"
                " exclude: [{exchange.tau: 2, model.initialization: he}]}"
            ),
            (
                "exchange: {name: persyn}\n"
                "sweep: {zip: {exchange.tau: [2, 3, 3], model.initialisation: [glorot, he, glorot]}}"
            ),
        ),
        (
            "optimizer: {name: adamw, lr: 1}\nsweep: {grid: {optimizer.name: [adam, adamw]}}",
            "optimizer: {name: adam, lr: 1}\nsweep: {grid: {optimizer.decoupled: [false, true]}}",
        ),
        (
            "sweep: {runs: 3, random: {exchange: {name: local_sgd, sync_every: {integer: [1, 99]}}}}",
            "sweep: {runs: 3, random: {exchange: {name: persyn, tau: {integer: [1, 99]}}}}",
        ),
        (
            "sweep: {runs: 3, random: {exchange: {choice: [{name: local_sgd, sync_every: {integer: [1, 99]}}]}}}",
            "sweep: {runs: 3, random: {exchange: {choice: [{name: persyn, tau: {integer: [1, 99]}}]}}}",
        ),
        (
            "sweep: {grid: {exchange.name: [gossip, gosgd]}}",
            "sweep: {grid: {exchange: [{name: gossip}, {name: gossip, compress: none}]}}",
        ),
    ],
    ids=["grid", "adamw", "random", "random choice", "gosgd"],
)
def test_both_spellings_give_the_same_folders_in_a_sweep(usual, released, tmp_path):
    assert run_ids(tmp_path, usual) == run_ids(tmp_path, released)


def test_a_sweep_cannot_vary_both_spellings(tmp_path):
    with pytest.raises(ConfigError, match=r"exchange\.tau is given for the second time, as exchange\.sync_every"):
        run_ids(tmp_path, "sweep: {grid: {exchange.tau: [1], exchange.sync_every: [2]}}")


@pytest.mark.parametrize(("usual", "released"), [("kaiming", "he"), ("xavier", "glorot")])
def test_the_python_api_takes_them_too(usual, released):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from structlearn.initialisation import initialise

    def draw(scheme):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.ReLU(), torch.nn.Linear(4, 2))
        return initialise(model, scheme)[0].weight

    assert torch.equal(draw(usual), draw(released))


def test_gosgd_is_the_same_method_in_python():
    assert methods.gosgd() == resolve("exchange: {name: gosgd}").exchange
    with pytest.raises(ValueError, match="GoSGD is uncompressed"):
        methods.gosgd(compress="sign")
