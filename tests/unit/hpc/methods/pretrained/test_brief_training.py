"""Weights count as pretrained for `auto` only after enough steps."""

import pytest

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.used_values.of_optimizer import auto_choices
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run


def configure(run_dir, steps, **model):
    values = {"run_dir": str(run_dir), "steps": steps, "evaluation": {"every_steps": steps}, "answer": "last"}
    return resolve_config(values | {"data": {"batch_size": 8}, "model": {"widths": [16], **model}})


def train(config):
    assert run_rank(config, StopRequest(), progress="none") == 0


@pytest.mark.parametrize(("steps", "is_pretrained"), [(40, False), (100, True)])
def test_the_length_of_the_source_decides(steps, is_pretrained, tmp_path):
    train(configure(tmp_path / "source", steps))
    export_run(tmp_path / "source", "safetensors", tmp_path / "source.safetensors")
    for name in ("source", "source.safetensors"):
        config = configure(tmp_path / f"after-{name}", 2, weights=str(tmp_path / name))
        (tmp_path / f"after-{name}").mkdir()
        built = build_components(config, SingleProcess(), StopRequest(), lambda _: None)
        assert (auto_choices(config, built.training)["optimizer.pretrained"] != {"value": False}) == is_pretrained


def test_a_resumed_run_keeps_the_verdict(tmp_path):
    train(configure(tmp_path / "source", 40))
    for name, lengths in {"whole": [8], "resumed": [4, 8]}.items():
        for steps in lengths:
            values = {"run_dir": str(tmp_path / name), "steps": steps, "evaluation": {"every_steps": 4}}
            train(resolve_config(values | {"answer": "last", "model": {"weights": str(tmp_path / "source")}}))
    whole, resumed = (load_finished_run(tmp_path / name).model.state_dict() for name in ("whole", "resumed"))
    assert all(whole[key].equal(resumed[key]) for key in whole)
