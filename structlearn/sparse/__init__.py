"""Unstructured pruning: pruning at initialization, and lottery tickets.

In any training loop, with an existing model and optimizer::

    sparsify(net, optimizer, "snip", share=0.99, batches=[(images, labels)])

To combine it with other methods, or to train lottery tickets, pass `snip`, `obd`, `magnitude`, `random` or `ticket`
from :mod:`structlearn.methods` to :func:`structlearn.prepare`.
"""

from structlearn.sparse.lottery_ticket import Ticket
from structlearn.sparse.masks import Masks
from structlearn.sparse.prune_at_init import Given, Scored
from structlearn.sparse.sparsifier import Level, Sparsifier
from structlearn.sparse.standalone import sparsify

__all__ = ["Given", "Level", "Masks", "Scored", "Sparsifier", "Ticket", "sparsify"]
