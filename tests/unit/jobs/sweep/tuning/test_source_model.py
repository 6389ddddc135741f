"""A variant that starts from another's weights gets that variant's model."""

from structlearn.hpc.config import yaml_io
from tests.support.study_lab import Lab


def test_a_variant_has_the_model_that_it_starts_from(tmp_path, monkeypatch):
    lab = Lab(tmp_path, monkeypatch)
    variants = {"A": {"model.activation": "tanh"}, "B": {"model.weights": {"variant": "A"}}}
    for _ in range(2):
        lab.send(variants=variants)
        lab.finish()
    models = [yaml_io.load_yaml(path)["model"] for path in lab.folder.path.glob("*/config.yaml")]
    assert [model["activation"] for model in models if model["weights"]] == ["tanh", "tanh"]
