"""Tells systemd that a service has started, as sd_notify(3) describes."""

import logging
import os
import socket
import sys
from typing import Final

SEND_S_MAX: Final = 5.0


def report_started() -> None:
    """Let `systemctl start` return. Do nothing unless a unit with `Type=notify` runs this process."""
    if sys.platform != "win32" and (address := os.environ.get("NOTIFY_SOCKET")):
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
                manager.settimeout(SEND_S_MAX)
                manager.sendto(b"READY=1", f"\0{address[1:]}" if address.startswith("@") else address)
        except OSError as problem:
            logging.getLogger("quorumcache").warning("systemd cannot be told of the start: %s: %s", address, problem)
