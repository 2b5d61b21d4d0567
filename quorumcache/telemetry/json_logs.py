"""Formats log records as JSON, one object a line."""

import json
import logging
from datetime import UTC, datetime
from typing import Final

#: The attributes of every record. All others come from `extra=`.
_STANDARD_ATTRIBUTES: Final = frozenset((*vars(logging.makeLogRecord({})), "message", "asctime"))


class JsonFormatter(logging.Formatter):
    """Writes time, level, logger and message, then the fields that the caller gave as `extra=`."""

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        line |= {name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRIBUTES}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)
