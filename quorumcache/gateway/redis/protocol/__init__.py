"""The Redis protocol: requests, replies and numbers."""

from typing import Final

#: The version of Redis that the gateway reports. Libraries choose their commands by it.
REDIS_VERSION: Final = "7.4.0"
