"""`submit` names the keys in which a variant's model differs from the one that it starts from."""

import pytest

from tests.support.study_lab import Lab

TANH = {"model.activation": "tanh"}
TUNED = {"tune": {"model.activation": ["tanh", "gelu", "silu"]}}
PRUNED = {"pruning": {"name": "budget", "flops": 0.5}}


@pytest.mark.parametrize(
    ("origin", "follower", "said"),
    [
        (TANH, {}, "model.activation: tanh (here relu)"),
        (TANH | {"tune": ["optimizer.lr"]}, {}, "model.activation: tanh (here relu)"),
        ({"grid": {"model.width": [1, 2]}}, {"extends": "A", "model.norm": "layer"}, "model.norm: none (here layer)"),
        (TUNED, {}, "model.activation"),
        ({}, TUNED, "model.activation"),
        (TANH, {"extends": "A", "model.freeze": "features.*"}, ""),
        (TUNED, {"extends": "A"}, ""),
        ({}, {"tune": {"model.dropout": [0.1, 0.2]}}, ""),
        (PRUNED, {"model.widths": [9, 9]}, ""),
    ],
)
def test_submit_warns_once_of_a_variant_with_another_model(origin, follower, said, tmp_path, monkeypatch, capsys):
    variants = {"A": origin, "B": {"model.weights": {"variant": "A"}, **follower}}
    Lab(tmp_path, monkeypatch).send(variants=variants, dry_run=True)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "sweep.variants.B" in line]
    assert [line.count(said) for line in warnings] == ([1] if said else [])
