"""Build a pruned model again from its class, without pickle and without an example batch.

- ``pruned_shape.py`` describes how a model differs from a new one, as plain data, and gives a new one that shape.
- ``stock_model.py`` turns a pruned model of transformers into one that its configuration describes, and
  makes up for scales that depend on it. ``config_search.py`` finds the configuration.
- ``block_deletion.py`` deletes removed blocks from their lists.
- ``layer_description.py`` builds a model of common layers and operations without its class.

:func:`structlearn.save_pruned` and :func:`structlearn.load_pruned` write and read the files.
"""
