"""Converts what earlier releases have stored to today's form. ``docs/compatibility.md`` states the promise.

Each stored format has a module here, which only that format's loader calls. So the code behind a loader knows one
layout, and never asks which version wrote something. A migration takes and returns plain data, and imports nothing
else of structlearn but ``arguments``. ``.importlinter`` lists who may call each one.

Importing this package loads nothing. The modules that ``jobs`` and ``analysis`` use must not import torch.
"""
