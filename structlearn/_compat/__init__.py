"""What only programs and stored files of earlier releases need. ``docs/compatibility.md`` states the promise.

- Old names: the tables in ``old_names``, which ``_structlearn_aliases`` and ``old_methods`` apply.
- Old behavior that begun trainings keep: ``auto``, ``data``, ``earlier_layers`` and ``unguarded_strength``.
- Old leniency and protection: ``outside_calls`` and ``settings_in_code``.
- Old configurations: ``identity_keys``, ``shadowed_options``, ``unnumbered_runs`` and ``unnumbered_sweeps``. Changed
  defaults are in ``hpc.config.default_sets``.
- Upgrades of stored state: ``auto_features``, ``method_states``, ``trainer_state``, ``run_states``,
  ``edge_sentences``, ``run_labels``, ``record_settings`` and ``unmarked_records``.

When a stored layout changes, add an upgrade here and call it where the state is loaded. The code behind that call then
knows one layout. The modules that ``jobs`` and ``analysis`` use must not import torch.
Importing this package loads nothing.
"""
