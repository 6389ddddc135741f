"""Local SGD and gossip that send compressed changes of the weights, with error feedback.

``codecs.py`` turns numbers into bytes. ``local_sgd.py`` averages the changes, and
``gossip.py`` swaps them between the neighbors of a fixed graph.
"""
