"""Unstructured pruning: pruning at initialization, and lottery tickets.

:func:`sparsify` works in any training loop, with an existing model and optimizer. To combine it with other methods, or
to train lottery tickets, pass `snip`, `obd`, `magnitude`, `random` or `ticket` from :mod:`structlearn.methods` to
:func:`structlearn.prepare`.

Example:
    >>> import torch
    >>> from torch import nn
    >>> from structlearn.sparse import sparsify
    >>> model = nn.Sequential(nn.Linear(20, 50), nn.ReLU(), nn.Linear(50, 4))  # 1,200 weights
    >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    >>> batches = [(torch.randn(40, 20), torch.randint(4, (40,)))]
    >>> sparsifier = sparsify(model, optimizer, "snip", share=0.9, batches=batches)
    >>> sum(sparsifier.levels[0].kept.values())
    120
"""

from structlearn.sparse.lottery_ticket import Ticket
from structlearn.sparse.masks import Masks
from structlearn.sparse.prune_at_init import Given, Scored, sparsify
from structlearn.sparse.sparsifier import Level, Sparsifier

__all__ = ["Given", "Level", "Masks", "Scored", "Sparsifier", "Ticket", "sparsify"]
