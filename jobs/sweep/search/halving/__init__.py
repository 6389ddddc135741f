"""Successive halving. It has no process of its own.

A job that brings a run to a rung becomes free just when another run may be promoted. So it copies that run's scores
into the state (``state.py``), applies the rule (``promotion.py``), and takes the run that goes to the highest rung.
Promotions then do not wait in the scheduler's queue.

Ranks learn their rung from an environment variable, so it is not part of a run's identity.
"""
