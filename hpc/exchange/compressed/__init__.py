"""Local SGD, gossip and the asynchronous mean, which send compressed changes of the weights, with error feedback.

``local_sgd.py``, ``gossip.py`` and ``async_mean.py`` decide what is sent and applied, and when. ``codecs.py`` turns
numbers into bytes, and ``rounds.py`` has the arithmetic of a round, for CPUs and GPUs alike.
All three get ``correction.py`` for data that differ between the ranks, through ``corrected_exchange.py``.
"""
