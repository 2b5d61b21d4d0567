"""The package's version. This module imports nothing from the package."""

from typing import Final

VERSION: Final = "0.1.0"
#: The latest version of the protocol that this package speaks, and the earliest. docs/upgrade.md lists them.
PROTOCOL: Final = 2
PROTOCOL_MIN: Final = 1
