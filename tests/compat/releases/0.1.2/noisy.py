"""A user's data set of pairs, with a random augmentation."""

import torch


class Noisy(torch.utils.data.Dataset):
    def __init__(self):
        self.x = torch.rand(400, 6, generator=torch.Generator().manual_seed(0)) - 0.5  # the last bits of randn depend on the CPU

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + (torch.rand(6) - 0.5) / 4, int(self.x[index].sum() > 0)
