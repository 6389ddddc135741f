"""Each field gets its own statistics, and samples whose fields are in doubt are refused."""

import numpy as np
import pytest
import torch

from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.data import CustomData, Tabular
from structlearn.hpc.config.sections.data_common import MeanStd
from structlearn.hpc.data import PriorTraining, load_dataset
from structlearn.hpc.data.field_layout import FieldLayout
from structlearn.hpc.data.reading.lazy_rows import LazyRows
from structlearn.hpc.data.standardization import TargetScaler, configured_mean_std
from structlearn.hpc.runtime.errors import ConfigError

SCALES = np.array([1e-24, 1, 1e20])


def noise(*shape):
    return torch.from_numpy(np.random.default_rng(0).normal(2, 1, (20, *shape))).float()


def fields(*grid):
    return noise(*grid, 3) * torch.from_numpy(SCALES).float()


def layout(axis=None, *, resumed=False):
    config = CustomData(name="mine:load", channel_axis=axis)
    return FieldLayout.from_config(config, {}, PriorTraining(resumed=resumed))


@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize(("grid", "axis"), [((7,), 0), ((7,), -1), ((5, 6), 0), ((5, 6), 1), ((2, 5, 6), -1)])
def test_each_field_has_the_statistics_of_numpy(grid, axis, lazy):
    last = fields(*grid)
    samples = last.movedim(-1, axis + 1 if axis >= 0 else axis).contiguous()
    rows = LazyRows(lambda index: samples[index], len(samples)) if lazy else samples
    columns, scaler = last.double().numpy().reshape(-1, 3), layout(axis).fit_scaler(rows)
    for mean, std in (layout(axis).measure_inputs(rows), (scaler.mean, scaler.std)):
        np.testing.assert_allclose(mean.flatten(), columns.mean(0), rtol=1e-6)
        np.testing.assert_allclose(std.flatten(), columns.std(0), rtol=1e-6)
        assert float(((samples - mean) / std).std(correction=0)) == pytest.approx(1, rel=1e-4)


def test_given_numbers_are_for_the_declared_axis():
    mean, std = configured_mean_std(MeanStd(mean=(1.0, 2.0), std=(4.0,)), (3, 2), 1, -1)
    assert ((torch.ones(3, 2) - mean) / std).tolist() == [[0, -0.25]] * 3


def test_a_sample_may_be_one_field_and_so_are_targets_that_lack_the_axis():
    assert layout("none").fit_scaler(noise(9)).std.tolist() == pytest.approx([noise(9).numpy().std()])
    assert layout(-1).for_samples(fields(5, 6), noise(5, 6)).fit_scaler(noise(5, 6)).std.numel() == 1
    assert layout(-1).for_samples(fields(5, 6), fields(5)).fit_scaler(fields(5)).std.numel() == 3


def test_missing_targets_are_not_in_the_statistics():
    targets = fields(4).double().where(noise(4, 3) < 2.5, torch.nan)
    scaler = TargetScaler.fit(targets, -1)
    np.testing.assert_allclose(scaler.mean, np.nanmean(targets.numpy(), (0, 1)), rtol=1e-12)
    np.testing.assert_allclose(scaler.std, np.nanstd(targets.numpy(), (0, 1)), rtol=1e-12)


def test_a_constant_target_is_not_predicted_on_a_larger_scale_than_its_own():
    small = 1e-20 * noise().double()
    targets = torch.stack([small, *(torch.full_like(small, each) for each in (0, 3e-9, 1e20 / 3, torch.nan))], 1)
    scaler = TargetScaler.fit(targets)
    deviation = small.numpy().std()
    np.testing.assert_allclose(scaler.std, [deviation, deviation, 3e-9, 1, deviation], rtol=1e-9)
    assert not scaler.apply(targets)[:, 1:4].any()


def test_a_begun_run_keeps_the_deviation_of_a_constant_target():
    targets = torch.stack([noise().double(), torch.full((20,), 1e-3, dtype=torch.float64)], 1)
    prior = PriorTraining(resumed=True, recorded={"targets": {"std": [0.5, 1.0]}})
    scaler = FieldLayout.from_config(CustomData(name="mine:load"), {}, prior).fit_scaler(targets)
    np.testing.assert_allclose(scaler.std, [targets[:, 0].numpy().std(), 1])


@pytest.mark.parametrize(
    "samples",
    [
        fields(32),
        fields(32).mT,
        fields(8, 8),
        fields(2, 8, 8),
        noise(3, 32),
        noise(8, 8, 1),
        fields(32).repeat(1, 1, 4),
        fields(5, 16).movedim(-1, 2),
        fields(5, 8, 8).movedim(-1, 2),
    ],
    ids=lambda samples: str(tuple(samples.shape[1:])),
)
def test_fields_that_are_in_doubt_are_refused_unless_the_run_has_begun(samples):
    for measure in (layout().measure_inputs, layout().fit_scaler):
        with pytest.raises(ConfigError, match=r"data\.channel_axis"):
            measure(samples)
    pooled = samples.double().flatten() if samples.dim() == 3 else samples[:, 0].double()
    assert float(layout(resumed=True).fit_scaler(samples).mean.flatten()[0]) == pytest.approx(float(pooled.mean()))


@pytest.mark.parametrize(
    "samples",
    [
        *(fields(), noise(28, 28), noise(12, 16), noise(1, 32), noise(50, 8), noise(64, 4, 4)),
        *(fields(8, 6).movedim(-1, 1), noise(8, 8, 3).byte(), noise(8, 8, 3).sigmoid()),
    ],
    ids=lambda samples: str(tuple(samples.shape[1:])),
)
def test_rows_images_and_sequences_need_no_axis(samples):
    layout().measure_inputs(samples)


def test_the_fields_of_an_npz_file_take_the_key_too(tmp_path):
    np.savez(tmp_path / "a.npz", x=fields(8).numpy(), y=noise().numpy())
    keys = {"root": str(tmp_path / "a.npz"), "task": "regression", "batch_size": 4}
    with pytest.raises(ConfigError, match=r"data\.channel_axis"):
        load_dataset(Tabular(**keys), 0)
    np.testing.assert_allclose(load_dataset(Tabular(**keys, channel_axis=-1), 0).std, SCALES, rtol=0.3)


def test_an_axis_that_does_not_exist_is_refused():
    with pytest.raises(ConfigError, match="from -2 to 1"):
        layout(2).fit_scaler(fields(8))
    with pytest.raises(ConfigError, match=r"data\.channel_axis.*-1 for the last"):
        resolve_config({"data": {"name": "mine:load", "channel_axis": "last"}})
