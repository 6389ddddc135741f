"""Local SGD and gossip that send compressed changes of the weights, with error feedback.

``codecs.py`` turns numbers into bytes. ``local_sgd.py`` averages the changes with ``compressed_mean.py``, and
``gossip.py`` swaps them between the ``neighbors.py`` of a fixed graph.
"""
