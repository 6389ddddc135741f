"""The reference: the textbook loop, alone or under DistributedDataParallel. It must not import structlearn."""

from copy import deepcopy
from functools import partial

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import default_collate

SGD_OPTIONS = {"lr": 0.05, "momentum": 0.8}


class ModelWithLoss(nn.Module):
    """One module, so that modes, the optimizer and DDP reach the parameters of a loss, too."""

    def __init__(self, program):
        super().__init__()
        self.model, self.loss = program.model, program.build_loss()

    def forward(self, batch, model=None):
        outputs = call_model(model or self.model, batch)
        return outputs["loss"] if self.loss is None else self.loss(outputs, batch[1])


def call_model(model, batch):
    return model(**batch) if isinstance(batch, dict) else model(batch[0])


def whole_split(program, split):
    dataset = program.data[split]
    return default_collate([dataset[row] for row in range(len(dataset))])


def train_plainly(program, order):
    """Return the weights, the losses and the test outputs after each epoch.

    Args:
        program: it is trained in place, under DDP if this process is in a process group.
        order: ``order[epoch][step]`` lists this rank's batches, each as its rows. Their gradients are averaged.
    """
    module, dataset = ModelWithLoss(program), program.data["train"]
    is_distributed = distributed.is_initialized()
    has_loss_parameters = len([*module.parameters()]) > len([*module.model.parameters()])
    wrapped = module
    if is_distributed and has_loss_parameters:
        wrapped = DistributedDataParallel(module)
    elif is_distributed:  # as usual, DDP gets the model alone, so the buffers of a loss stay on their rank
        wrapped = partial(module, model=DistributedDataParallel(module.model))
    optimizer = torch.optim.SGD(module.parameters(), **SGD_OPTIONS)
    history = []
    for epoch, steps in enumerate(order):
        if hasattr(dataset, "set_epoch"):
            dataset.set_epoch(epoch)
        module.train()
        for batches in steps:
            optimizer.zero_grad()
            for rows in batches:
                (wrapped(default_collate([dataset[row] for row in rows])) / len(batches)).backward()
            optimizer.step()
            if is_distributed:
                _average_running_statistics(module)
        history.append(_evaluate(module, program))
    return history


def _average_running_statistics(module):
    """A declared exception: a run takes the ranks' mean of these, where DDP keeps those of rank 0."""
    for layer in module.modules():
        if isinstance(layer, nn.BatchNorm1d):
            for statistic in (layer.running_mean, layer.running_var):
                distributed.all_reduce(statistic.div_(distributed.get_world_size()))


@torch.no_grad()
def _evaluate(module, program):
    """Score each split as one batch, which no division into batches may change."""
    module.eval()
    return {
        "weights": deepcopy(module.model.state_dict()),
        "losses": {f"{split}_loss": module(whole_split(program, split)) for split in ("valid", "test")},
        "outputs": call_model(module.model, whole_split(program, "test")),
    }
