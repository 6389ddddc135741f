"""The trial cut where a device computes in a shorter type, as GPUs do with TF32."""

import pytest
import torch
from torch import nn

from structlearn.structure import verify


class Short(nn.Conv2d):
    """A convolution that rounds to ten bits where that is allowed and its sizes suit it."""

    def forward(self, x):
        y = super().forward(x)
        short = torch.backends.cudnn.enabled and torch.backends.cudnn.allow_tf32 and self.weight.shape[0] % 8 == 0
        return y.half().float() * (1 + 4e-3) if short else y


def test_a_sound_network_is_not_refused_for_the_device_s_rounding():
    torch.manual_seed(0)
    net = nn.Sequential(Short(3, 8, 3), nn.ReLU(), Short(8, 16, 3), nn.ReLU(), nn.Flatten(), nn.Linear(256, 4))
    before = torch.backends.cudnn.allow_tf32, torch.get_float32_matmul_precision()
    with torch.backends.cudnn.flags(None, None, None, None, allow_tf32=True):
        verify(net, torch.randn(2, 3, 8, 8))
        assert torch.backends.cudnn.allow_tf32
    assert before == (torch.backends.cudnn.allow_tf32, torch.get_float32_matmul_precision())


def test_a_size_that_is_written_down_is_still_found():
    class Fixed(nn.Module):
        def __init__(self):
            super().__init__()
            self.one, self.other = nn.Conv2d(3, 8, 3), nn.Linear(288, 4)

        def forward(self, x):
            return self.other(self.one(x).view(-1, 288))

    with pytest.raises(ValueError, match="cannot be cut"):
        verify(Fixed(), torch.randn(2, 3, 8, 8))
