"""The configuration of a run: frozen dataclasses, loaded from YAML and checked before any rank starts.

``loading.py`` reads the file, applies ``--KEY VALUE`` overrides and validates the result as a ``run_config.Config``,
whose keys are defined in ``sections/``. ``checks/`` then tests the keys against each other, the data and the machine.

The package imports neither torch nor MPI, so a login node can check a thousand configurations in seconds.
"""
