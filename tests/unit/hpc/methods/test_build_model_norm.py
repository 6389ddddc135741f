"""The key ``model.norm``: identities, contradictions, exports, and trained weights of another norm."""

import pytest
import torch

from structlearn import models
from structlearn.folding.batch_norm_merging import merge_batch_norms
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, validate_config
from structlearn.hpc.methods.pretrained.load_weights import load_matching_layers
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import export_model


def of(**model):
    return validate_config({"model": model})


@pytest.mark.parametrize(
    ("norm", "earlier"),
    [("batch", {"name": "vgg11"}), ("none", {"name": "mlp"}), ("batch", {"name": "mlp", "batch_norm": True})],
)
def test_a_run_with_the_networks_own_norm_is_what_it_was(norm, earlier):
    now = of(name=earlier["name"], norm=norm)
    assert run_identity(now) == run_identity(of(**earlier))
    assert "model.norm" not in run_identity(now)
    assert run_identity(of(name=earlier["name"], norm="layer"))["model.norm"] == "layer"
    assert config_from_stored(config_to_dict(now)) == now


@pytest.mark.parametrize(
    ("sections", "told"),
    [
        ({"model": {"norm": "layer", "batch_norm": True}}, "contradicts model.batch_norm: true"),
        ({"model": {"norm": "batch", "batch_norm": False}}, "contradicts model.batch_norm: false"),
        ({"model": {"name": "lstm", "norm": "layer"}}, "lstm has no place for one"),
        ({"model": {"norm": "layer"}, "pruning": {"name": "norm", "units": ["channels"]}}, "so that none can go"),
        ({"model": {"norm": "layer"}, "pruning": {"name": "scalp"}}, "so that none can go"),
        ({"model": {"norm": "layer"}, "regularizers": [{"name": "norm_noise"}]}, "give model.norm: batch"),
        ({"model": {"name": "resnet18", "norm": "none"}, "penalties": [{"name": "bn_lasso"}]}, "resnet18 has none"),
    ],
)
def test_what_does_not_go_together_is_refused(sections, told):
    with pytest.raises(ConfigError, match=told):
        check_config(validate_config(sections), 1, 1)


@pytest.mark.parametrize("norm", ["layer", "none"])
def test_the_export_of_a_run_describes_its_network(norm, tmp_path):
    model = {"name": "resnet18", "width": 0.0625, "norm": norm}
    config = validate_config(
        {"run_dir": str(tmp_path / "run"), "epochs": 1, "model": model, "data": {"train_size": 64}}
    )
    threads = torch.get_num_threads()
    assert run_rank(config, StopRequest(), progress="none") == 0
    torch.set_num_threads(threads)
    answer = export_model.load_exportable(tmp_path / "run")
    options = dict(answer.metadata["model"])
    again = models.build(options.pop("name"), (1, 8, 8), 10, **options)
    again.load_state_dict(answer.model.state_dict())
    x = torch.randn(2, 1, 8, 8)
    torch.testing.assert_close(again(x), answer.model(x))


def filled(name, then, now):
    """Return a network with used statistics, and one of another norm that starts from it."""
    torch.manual_seed(0)
    first, second, merged = (models.build(name, (1, 32, 32), 5, width=1 / 16, norm=norm) for norm in (then, now, then))
    x = torch.randn(4, 1, 32, 32)
    first(x)
    merged.load_state_dict(first.state_dict())
    load_matching_layers(
        second, "then", (first.state_dict(), merge_batch_norms(merged.eval(), x).state_dict()), name, 5
    )
    return first.eval()(x), second.eval()(x)


@pytest.mark.parametrize("name", ["vgg11", "resnet18"])
def test_a_network_without_norms_takes_batch_norms_merged_into_its_weights(name):
    torch.testing.assert_close(*filled(name, "batch", "none"), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("name", "then"), [("vgg11", "layer"), ("lenet", "layer"), ("wideresnet28_10", "batch")])
def test_norms_that_cannot_be_merged_are_not_dropped_in_silence(name, then):
    with pytest.raises(ConfigError, match=r"give the same model\.norm as then"):
        filled(name, then, "none")
