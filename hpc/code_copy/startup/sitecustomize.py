"""Python imports this file as it starts. It installs the overlay of a run, also where structlearn is not installed."""

import os
import sys
from importlib import import_module, util


def _start() -> None:
    here = os.path.dirname(__file__)
    sys.path[:] = [folder for folder in sys.path if not folder.endswith(os.path.join("code_copy", "startup"))]
    package = os.path.join(os.path.dirname(here), "overlay", "__init__.py")
    spec = util.spec_from_file_location("_structlearn_overlay", package)
    assert spec is not None
    assert spec.loader is not None
    overlay = util.module_from_spec(spec)
    sys.modules[spec.name] = overlay  # torch.compile imports the module of each function that it traces
    spec.loader.exec_module(overlay)
    overlay.install_from_environment()

    # This file hides the environment's own.
    this = sys.modules.pop(__name__)
    if util.find_spec(__name__):
        import_module(__name__)
    else:
        sys.modules[__name__] = this


if __name__ == "sitecustomize":
    _start()
