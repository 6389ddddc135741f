"""Run a script, mark structlearn's messages, and record the weights and buffers used in evaluation mode.

Usage: python watch.py SCRIPT [ARGUMENTS].
`evaluated.json` then maps each tensor's checksum to the time of its first use.
"""

import json
import logging
import runpy
import sys
import time
import traceback
import warnings
import zlib
from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn

RECORD: Final = "evaluated.json"
MARK: Final = "structlearn says:"


def checksum(tensor: Tensor) -> str:
    return str(zlib.crc32(tensor.detach().numpy().tobytes()))


def mark_messages() -> None:
    """Print each of structlearn's warnings and log records once more, after `MARK`."""
    format_warning, make_record = warnings.formatwarning, logging.getLogRecordFactory()

    def mark_warning(message: Warning | str, *args: Any, **kwargs: Any) -> str:
        # A warning names the script's line, so only the stack shows where it is from.
        modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe())]  # noqa: SLF001
        if any(module.startswith("structlearn") for module in modules):
            print(MARK, message)
        return format_warning(message, *args, **kwargs)

    def mark_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        if record.name and record.name.startswith("structlearn"):  # makeLogRecord gives no name
            print(MARK, record.getMessage())
        return record

    def mark_notice(record: logging.LogRecord) -> bool:
        # If the script has not set up logging, notices go straight to the last resort.
        if record.getMessage().startswith("structlearn: "):
            print(MARK, record.getMessage().removeprefix("structlearn: "))
        return True

    assert logging.lastResort is not None
    logging.lastResort.addFilter(mark_notice)
    warnings.formatwarning = mark_warning
    logging.setLogRecordFactory(mark_record)


def main() -> None:
    first_use: dict[str, float] = {}

    def record(layer: nn.Module, _inputs: object, _output: object) -> None:
        if layer.training:
            return
        trained = [parameter for parameter in layer.parameters(recurse=False) if parameter.requires_grad]
        for tensor in (*trained, *layer.buffers(recurse=False)):
            if tensor.is_floating_point():
                first_use.setdefault(checksum(tensor), time.time())

    nn.modules.module.register_module_forward_hook(record)
    mark_messages()
    sys.argv = sys.argv[1:]
    sys.path[0] = str(Path.cwd())
    runpy.run_path(sys.argv[0], run_name="__main__")
    Path(RECORD).write_text(json.dumps(first_use))


if __name__ == "__main__":
    main()
