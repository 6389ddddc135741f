"""What only programs and stored files of earlier releases need. ``docs/compatibility.md`` states the promise.

- Old names: the tables in ``old_names``, which ``_structlearn_aliases`` and ``old_methods`` apply.
- Old behavior that begun trainings keep: ``auto`` and ``data``; ``earlier_layers`` for a model's layers.
- Old configurations: ``identity_keys`` and ``shadowed_options``. Changed defaults are in ``hpc.config.default_sets``.
- Upgrades of stored state: ``method_states``, ``run_states`` and ``record_settings``.

When a stored layout changes, add an upgrade here and call it where the state is loaded. The code behind that call then
knows one layout. Upgrades import only the standard library, because ``jobs`` and ``analysis`` use them without torch.
Importing this package loads nothing.
"""
