"""What is known of `data.partition` before a job starts."""

import pytest

from structlearn.hpc.code_check import check_use
from structlearn.hpc.config.checks.all_checks import allowed_candidates, check_config
from structlearn.hpc.config.checks.exchange_warnings import single_rank_warnings
from structlearn.hpc.config.checks.partition_checks import skewed_data_warnings
from structlearn.hpc.config.code_use import code_uses
from structlearn.hpc.config.identity import compute_run_id, run_identity
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, resolve_config
from structlearn.hpc.config.python_values import convert_argument
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.submit import submit_sweep

SKEWED = {"name": "dirichlet", "alpha": 0.1}
CODE = """
def plain(): ...
def released(partition): ...
def by_author(indices, labels, ranks, Alpha=1): ...
def of_labels(labels): ...
"""


@pytest.fixture(autouse=True)
def _own_code(tmp_path, monkeypatch):
    (tmp_path / "partition_code.py").write_text(CODE)
    (tmp_path / "forwarding_code.py").write_text("def forwards(**options): ...")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


def partitioned(partition, data=None, **values):
    return resolve_config({"data": {**(data or {}), "partition": partition}, **values})


@pytest.mark.parametrize(
    ("partition", "values", "norm"),
    [
        (SKEWED, {"model": {"name": "resnet18"}}, "layer"),
        ({"name": "random"}, {"model": {"name": "resnet18"}}, "layer"),
        (None, {"model": {"name": "resnet18"}}, None),
        (SKEWED, {"model": {"name": "cnn"}}, None),
        (SKEWED, {"model": {"name": "resnet18", "norm": "batch"}}, "batch"),
        (SKEWED, {"model": {"name": "mlp", "batch_norm": True}}, None),
        (SKEWED, {"model": {"name": "resnet18"}, "pruning": {"name": "budget", "flops": 0.5}}, None),
        (SKEWED, {"model": {"name": "resnet18"}, "defaults_version": 15}, None),
    ],
)
def test_a_partition_replaces_only_a_batch_norm_that_nobody_has_asked_for(partition, values, norm):
    assert partitioned(partition, {"name": "cifar10"}, **values).model.norm == norm


def test_only_a_given_partition_enters_the_identity():
    assert not any("partition" in key for key in run_identity(resolve_config({})))
    partitions = [None, {"name": "random"}, SKEWED, SKEWED | {"alpha": 1}, {"name": "partition_code:by_author"}]
    configs = list(map(partitioned, partitions))
    assert len(set(map(compute_run_id, configs))) == len(configs)
    assert [config_from_stored(config_to_dict(config)) for config in configs] == configs


def test_a_name_has_any_case_and_a_functions_options_keep_theirs():
    assert partitioned({"name": "Random"}) == partitioned({"name": "random"})
    assert partitioned({"name": "partition_code:by_author", "Alpha": 2}).data.partition.options == {"Alpha": 2}


@pytest.mark.parametrize(
    ("function", "value", "is_option"),
    [
        ("partition_code:released", {"name": "random"}, True),
        ("partition_code:released", 3, True),
        ("forwarding_code:forwards", SKEWED, False),
        ("partition_code:plain", {"name": "random"}, False),
    ],
)
def test_a_data_function_keeps_its_own_parameter_partition(function, value, is_option):
    config = partitioned(value, {"name": function})
    assert config.data.options == ({"partition": value} if is_option else {})
    assert (config.data.partition is None) == is_option
    assert config_from_stored(config_to_dict(config)) == config


@pytest.mark.parametrize("value", [3, {"train": 0.8}])
def test_kwargs_get_no_value_that_the_run_refuses(value):
    with pytest.raises(ConfigError, match=r"data\.partition"):
        partitioned(value, {"name": "forwarding_code:forwards"})


def test_a_data_function_can_have_both():
    data = partitioned(SKEWED, {"name": "partition_code:released", "options": {"partition": 3}}).data
    assert (data.options, data.partition.alpha) == ({"partition": 3}, 0.1)


def test_a_column_of_given_samples_may_be_called_partition():
    columns = {"partition": [1, 2], "labels": [0, 1]}
    assert convert_argument("data", columns)["name"].value == columns
    assert convert_argument("data", {"x": [1, 2], "labels": [0, 1], "partition": SKEWED})["partition"] == SKEWED


@pytest.mark.parametrize(
    ("partition", "values", "message"),
    [
        (SKEWED, {"exchange": {"name": "sync", "balance": True}}, "does not work with data.partition"),
        (SKEWED, {"exchange": {"name": "gossip"}, "compute": {"fault_tolerance": "shrink"}}, "a lost rank's samples"),
        (SKEWED, {"data": {"name": "partition_code:plain", "task": "regression"}}, "but data.task is regression"),
        (SKEWED, {"data": {"name": "tokens", "root": "."}, "model": {"name": "gpt"}}, "windows of one corpus"),
        (SKEWED, {"exchange": {"name": "sync"}, "record": {"noise_every": 5}}, "differ by more than noise"),
        ({"name": "partition_code:by_author", "ranks": 2}, {}, "data.partition.ranks: the run gives"),
    ],
)
def test_what_cannot_hold_is_refused_with_one_problem(partition, values, message):
    with pytest.raises(ConfigError, match=message) as raised:
        check_config(partitioned(partition, **values), None, 2, inputs=False)
    assert len(raised.value.problems) == 1


@pytest.mark.parametrize(
    ("exchange", "ranks", "warns"),
    [
        ({"name": "sync"}, 1, True),
        ({"name": "sync"}, 2, False),
        ({"name": "downpour", "tau": 2, "master": "own"}, 2, True),
    ],
)
def test_a_partition_for_one_training_rank_gets_a_warning(exchange, ranks, warns):
    warnings = single_rank_warnings(partitioned(SKEWED, exchange=exchange), ranks)
    assert [text.partition(":")[0] for text in warnings] == ["data.partition"] * warns


@pytest.mark.parametrize(
    ("partition", "exchange", "optimizer", "ranks", "warns"),
    [
        (SKEWED, "gosgd", "auto", 4, True),
        (SKEWED, "gosgd", "auto", 1, False),
        (SKEWED, "gossip", "auto", 4, False),
        (SKEWED, "local_sgd", "auto", 2, False),
        (SKEWED, "sync", "auto", 4, False),
        (SKEWED, "gosgd", "sgd", 4, False),
        ({"name": "random"}, "gosgd", "auto", 4, False),
        (None, "gosgd", "auto", 4, False),
    ],
)
def test_auto_warns_of_its_own_steps_on_skewed_shares(partition, exchange, optimizer, ranks, warns):
    config = partitioned(partition, exchange={"name": exchange}, optimizer={"name": optimizer})
    assert len(list(skewed_data_warnings(config, ranks))) == warns


def test_submit_warns_once_of_a_proxy_with_one_rank(tmp_path, capsys):
    (tmp_path / "sweep.yaml").write_text(
        "{run_dir: runs, optimizer: {name: sgd}, exchange: {name: sync}, data: {partition: {name: random}},"
        " resources: {ranks: 2}, sweep: {tuning: {proxy: {resources.ranks: 1}},"
        " variants: {SGD: {tune: {optimizer.lr: [0.1, 0.2]}}}}}"
    )
    assert submit_sweep(tmp_path / "sweep.yaml", [], "debug", dry_run=True, as_json=False) == 0
    (warning,) = [line for line in capsys.readouterr().err.splitlines() if "data.partition" in line]
    assert "they tune without the winners' data.partition" in warning


@pytest.mark.parametrize("partition", [None, SKEWED])
def test_submit_refuses_a_partition_of_a_streams_class(partition, tmp_path):
    (tmp_path / "stream_code.py").write_text("import torch\nclass Lines(torch.utils.data.IterableDataset): ...")
    (use,) = code_uses(partitioned(partition, {"name": "stream_code:Lines"}))
    assert ("returns a stream" in check_use(use).problem) == (partition is not None)


def test_auto_chooses_no_exchange_that_gives_a_slow_rank_less_work():
    values = {"exchange": {"name": "auto"}, "accumulate": 2}
    without = allowed_candidates(resolve_config(values), 4)
    kept = [each for each in without if each.name in {"sync", "persyn"} and not each.balance]
    assert allowed_candidates(partitioned(SKEWED, **values), 4) == kept != without


@pytest.mark.parametrize(
    ("section", "problem"),
    [
        ({"name": "partition_code:by_author", "Alpha": 2}, ""),
        ({"name": "partition_code:by_author", "alpha": 2}, "did you mean Alpha?"),
        ({"name": "partition_code:of_labels"}, "name a function of indices, labels and ranks"),
    ],
)
def test_submit_checks_the_functions_signature(section, problem):
    (use,) = code_uses(partitioned(section))
    finding = check_use(use)
    assert problem in finding.problem
    assert (bool(finding.problem), finding.obstacle) == (bool(problem), "")
