"""Messages that are no warnings, but that a script shows even if it has not set up `logging`."""

import logging

from structlearn.interfaces.rate_control import NOTICE

__all__ = ["NOTICE", "log_message"]


def log_message(level: int, text: str) -> None:
    """Log to the logger `structlearn`. A notice that only the default level hides goes where unhandled warnings go."""
    logger = logging.getLogger("structlearn")
    if level != NOTICE:
        logger.log(level, text)
    elif logger.isEnabledFor(logging.INFO) and logger.hasHandlers():
        logger.info(text)
    elif logger.level <= logging.INFO and logger.isEnabledFor(logging.WARNING) and logging.lastResort is not None:
        logging.lastResort.handle(logger.makeRecord(logger.name, logging.INFO, "", 0, f"structlearn: {text}", (), None))
