"""A plateau before `patience_from_epoch` does not end pruning."""

import pytest

import structlearn
from structlearn.analysis import load
from structlearn.hpc.runtime.errors import ConfigError


def phases(folder, **options) -> list[str]:
    """Train at the rate 0, so that only the first epoch that counts is an improvement."""
    structlearn.train(
        run_dir=str(folder),
        epochs=20,
        data={"name": "digits", "train_size": 64, "batch_size": 64},
        model={"name": "mlp", "widths": [4]},
        optimizer={"name": "sgd", "lr": 0},
        pruning={"name": "norm", "strength": 0.01, "patience": 1, **options},
        progress="none",
    )
    return load(folder).pruning["phase"].tolist()


@pytest.mark.parametrize(
    ("options", "epochs"),
    [({}, 2), ({"patience_from_epoch": 5}, 6), ({"patience_from_epoch": 9, "until_epoch": 3}, 3)],
)
def test_it_lengthens_pruning_and_leaves_fine_tuning_as_it_is(options, epochs, tmp_path) -> None:
    assert phases(tmp_path, **options) == ["pruning"] * epochs + ["fine_tuning"] * 4


@pytest.mark.parametrize("options", [{"fine_tuning": False}, {"target": {"parameters": 0.5}, "patience": 50}])
def test_it_is_refused_where_it_has_no_effect(options, tmp_path) -> None:
    with pytest.raises(ConfigError, match="patience_from_epoch"):
        phases(tmp_path, patience_from_epoch=5, **options)
