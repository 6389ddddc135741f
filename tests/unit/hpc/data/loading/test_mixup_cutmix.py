"""Changes to batches, against each image changed by itself in the plainest way."""

import numpy as np
import pytest
import torch
from devices import DEVICE
from scipy.stats import kstest

from structlearn.hpc.config.sections.data_images import ImageAugment
from structlearn.hpc.data.loading.mixup_cutmix import MIXING_DRAWS, BatchMixer

pytestmark = [pytest.mark.device_ci, pytest.mark.placed]

CHANCE = np.random.default_rng(2)
IMAGES = torch.from_numpy(CHANCE.integers(0, 256, (40, 3, 16, 16), dtype=np.uint8)).to(DEVICE)
CLASSES = torch.arange(40, device=DEVICE) % 5
UNIFORM = CHANCE.random((40, MIXING_DRAWS))


def mixing(**keys):
    return BatchMixer(ImageAugment(**keys), 5)


def test_without_changes_nothing_is_drawn_or_changed():
    plain = mixing()
    assert plain.draw(UNIFORM, 16) is None
    assert not plain.soft
    assert plain.mix(IMAGES, CLASSES, None) == (IMAGES, CLASSES)


def test_rectangles_are_erased_with_their_probability_and_area():
    uniform = CHANCE.random((4000, MIXING_DRAWS))
    erase = mixing(erase=0.25)
    ones = torch.ones(4000, 1, 64, 64)
    images, targets = erase.mix(ones, CLASSES, erase.draw(uniform, 64).to(DEVICE))
    assert targets is CLASSES
    gone = 1 - images.mean((1, 2, 3))
    assert abs((gone > 0).float().mean() - 0.25) < 0.02
    assert gone[gone > 0].min() > 0.015
    assert gone.max() < 0.34
    for image in images[gone > 0][:50, 0]:  # one rectangle each
        rows, columns = (image == 0).any(1), (image == 0).any(0)
        assert (image == 0).sum() == rows.sum() * columns.sum()


def soft(classes):
    return torch.nn.functional.one_hot(classes, 5).float()


def test_mixup_mixes_images_and_labels_by_the_same_shares():
    mixup = mixing(mixup=0.2)
    assert mixup.soft
    images, targets = mixup.mix(IMAGES.float(), CLASSES, mixup.draw(UNIFORM, 16).to(DEVICE))
    shares = []
    for i in range(40):
        own, other = IMAGES[i].float(), IMAGES[i - 1].float()
        share = targets[i, CLASSES[i]].item()
        torch.testing.assert_close(images[i], share * own + (1 - share) * other, atol=0.01, rtol=1e-4)
        torch.testing.assert_close(targets[i], share * soft(CLASSES[i]) + (1 - share) * soft(CLASSES[i - 1]))
        shares.append(share)
    assert kstest(shares, "beta", args=(0.2, 0.2)).pvalue > 0.01


def test_cutmix_gives_labels_the_shares_of_their_pixels():
    cutmix = mixing(cutmix=1.0)
    places = torch.arange(40.0).view(-1, 1, 1, 1).expand(-1, 3, 16, 16)
    images, targets = cutmix.mix(places, CLASSES, cutmix.draw(UNIFORM, 16).to(DEVICE))
    for i in range(40):
        own = (images[i, 0] == i).float().mean()
        assert ((images[i, 0] == i) | (images[i, 0] == (i - 1) % 40)).all()
        torch.testing.assert_close(targets[i], own * soft(CLASSES[i]) + (1 - own) * soft(CLASSES[i - 1]))


def pasted_shares(mixer, count=4000, size=64):
    """Return the share of each image that is pasted, and the boxes."""
    boxes = mixer.draw(np.random.default_rng(0).random((count, MIXING_DRAWS)), size)[:, 4:8].cpu().numpy()
    return (boxes[:, 1] - boxes[:, 0]) * (boxes[:, 3] - boxes[:, 2]) / size**2, boxes


def test_cutmix_centers_its_box_anywhere_and_clips_it():
    # A side s around a uniform center keeps s - s^2 / 4 on average, and s^2 is uniform: 1/2 - 1/5 + 1/48.
    shares, boxes = pasted_shares(mixing(cutmix=1.0), size=1024)
    assert shares.mean() == pytest.approx(1 / 2 - 1 / 5 + 1 / 48, abs=0.012)
    assert (boxes.min(), boxes.max()) == (0, 1024)
    # It reaches each border with the probability s / 2, whose mean is 1/3.
    assert (boxes == [0, 1024, 0, 1024]).mean(0) == pytest.approx([1 / 3] * 4, abs=0.025)


def test_with_both_chance_decides_for_each_image():
    both = mixing(mixup=1.0, cutmix=1.0)
    changes = both.draw(CHANCE.random((2000, MIXING_DRAWS)), 32)
    mixed, cut = changes[:, 8] < 1, changes[:, 4] < changes[:, 5]
    assert abs(mixed.float().mean() - 0.5) < 0.05
    assert not (mixed & cut).any()


@pytest.mark.parametrize("keys", [{"mixup": 0.2}, {"cutmix": 1.0, "erase": 0.5}])
def test_a_batch_is_changed_without_waiting_for_the_device(keys):
    every = mixing(**keys)
    changes = every.draw(UNIFORM, 16).to("meta")  # a device without values: what asks for one fails
    images, targets = every.mix(IMAGES.float().to("meta"), CLASSES.to("meta"), changes)
    assert images.shape == (40, 3, 16, 16)
    assert targets.shape == (40, 5)
