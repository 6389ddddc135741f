"""Python imports this file when it starts, in the subprocesses of ``pytest --device cuda``."""

import device_startup

device_startup.prepare_process()
