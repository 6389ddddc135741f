"""A tiny run of each script in benchmarks/methods that needs no ranks."""

from functools import partial

import pytest

from tests.support.tiny_benchmarks import column, run_tiny

pytestmark = pytest.mark.slow


@pytest.fixture
def run_benchmark(tmp_path, environment):
    return partial(run_tiny, tmp_path, environment)


def test_alrao_times_steps_optimizers_and_heads(run_benchmark):
    constants = {
        "NETWORKS": "{name: (kind, options | {'width': 0.02}, (3, 32, 32) if kind == 'vgg19' else (3, 8, 8))"
        " for name, (kind, options, _) in NETWORKS.items()}",
        "HEADS": 2,
        "PROFILED_CALLS": 1,
    }
    rows = run_benchmark("methods.alrao --rounds 1", constants)
    questions = {title.partition(",")[0] for title in column(rows)}
    assert questions == {"whole step", "its floor", "optimiser's step", "optimiser and heads"}


def test_alrao_times_a_step_after_dropping_heads(run_benchmark):
    rows = run_benchmark("methods.alrao --rounds 1 --drop", {"HEADS": 2, "PROFILED_CALLS": 1})
    assert column(rows, 1) == ["all heads"]


def test_budget_times_importance_a_run_and_latency(run_benchmark):
    ((title, *cells),) = run_benchmark("methods.budget --rounds 2", {"CASES": "[CASES[0]._replace(steps=20)]"})
    assert title.startswith("MLP")
    assert len(cells) == 3
    assert all(cells)


def test_int8_exports_a_pruned_model(run_benchmark):
    pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    constants = {
        "MODELS": "{'CNN': MODELS['CNN'] | {'width': 0.25}}",
        "PRUNING": "{'pruned': PRUNING['25 % of the FLOPs']}",
        "TRAIN_SIZE": 128,
    }
    rows = run_benchmark("methods.int8 data/fashion-mnist", constants)
    assert column(rows) == ["CNN, pruned"]


def test_landscape_times_a_point_and_the_start(run_benchmark):
    rows = run_benchmark("methods.landscape --rounds 2 --points 2 --samples 10 --width 0.05 --size 8")
    assert {"a point over its forward passes", "the start, s"} <= set(column(rows))


def test_prepare_times_steps_with_and_without_methods(run_benchmark):
    rows = run_benchmark("methods.prepare --rounds 1", {"STEPS": 1, "TINY_NETWORK_ROUNDS": 1})
    assert column(rows, 2) == ["none", "norm, shade, l1"] * 3


@pytest.mark.parametrize(("mode", "networks"), [("", 4), ("--shade", 1)], ids=["default", "shade"])
def test_regularizers_times_each_network(run_benchmark, mode, networks):
    constants = {
        "CASES": "{name: (kind, options | {'width': 0.02}, 2) for name, (kind, options, _) in CASES.items()}",
        "ON_GPU": {},
        "STEPS": 1,
    }
    rows = run_benchmark(f"methods.regularizers --rounds 1 {mode}", constants)
    assert len(rows) == networks
    assert "wide ResNet-28, width 0.4, batch 16" in column(rows)


def test_scala_times_each_network(run_benchmark):
    cases = (
        "{name: (kind, options | {'width': 0.05}, shape, 2, 1) for name, (kind, options, shape, *_) in CASES.items()}"
    )
    rows = run_benchmark("methods.scala --rounds 1", {"CASES": cases})
    assert {title.partition(",")[0] for title in column(rows)} == {"sFC", "LeNet", "VGG19", "ResNet-18", "MobileNet"}


def test_sparse_times_masks_removal_and_scores(run_benchmark):
    constants = {
        "CASES": "{name: (kind, options | {'width': 0.25}, shape, 2, min(steps, 2))"
        " for name, (kind, options, shape, _, steps) in CASES.items()}",
        "SCORED": ("resnet18", {"width": 0.1}, (3, 8, 8), 2),
    }
    rows = run_benchmark("methods.sparse --rounds 1", constants)
    assert [len(cells) for cells in rows] == [3] * 5 + [5] * 4 + [4]
    assert column(rows[5:9], 1) == ["3 %", "1 %", "1 %", "0.1 %"]


def test_speedup_rule_compares_each_shape_of_curves(run_benchmark):
    rows = run_benchmark("methods.speedup_rule --rounds 3")
    assert set(column(rows)) == {"rising", "plateau", "early plateau", "overfits"}


@pytest.mark.parametrize(("mode", "cuts"), [("", 8), ("--cut ResNet-50", 4)], ids=["default", "cut"])
def test_structure_cuts_beside_torch_pruning(run_benchmark, mode, cuts):
    pytest.importorskip("torch_pruning")
    networks = (
        "{name: (kind, options | {'width': 0.125}, (shape[0], 32, 32), 2)"
        " for name, (kind, options, shape, _) in NETWORKS.items()}"
    )
    rows = run_benchmark(f"methods.structure --rounds 1 {mode}", {"NETWORKS": networks})
    assert sum(title.startswith(("ResNet-50: ", "DenseNet-121: ")) for title in column(rows)) == cuts
    for _, ours, theirs, *_ in rows[-cuts:]:
        assert theirs in {ours, "–"}, "both leave equally many parameters"
