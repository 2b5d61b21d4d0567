"""The command line, with one module for each command.

`quorumcache --help` imports every command's module. So these modules import what a command needs only when it runs.
"""

import gc
import os
import sys
from typing import Final

#: Scripts call these in loops, and their start takes far longer than their work.
_BRIEF: Final = frozenset(("get", "set", "add", "delete"))
#: Imports leave hardly any garbage, so these commands look for it only after so many new objects.
_GC_THRESHOLD: Final = 200_000


def main() -> int:
    """Run the `quorumcache` command, and return the exit status of the process."""
    if is_brief := not _BRIEF.isdisjoint(sys.argv[1:2]):
        # aiohttp reads all root certificates twice when it is imported. Nodes are checked by their keys instead.
        os.environ["SSL_CERT_FILE"] = os.devnull
        gc.set_threshold(_GC_THRESHOLD)
    try:
        from quorumcache.cli.app import run
    except ModuleNotFoundError as missing:
        if missing.name not in ("typer", "rich"):
            raise
        print(f"quorumcache: the command line needs {missing.name}: pip install 'quorumcache[cli]'", file=sys.stderr)
        return 2
    status = run()
    if is_brief:
        gc.freeze()  # Otherwise Python would search all modules for garbage before it exits.
    return status
