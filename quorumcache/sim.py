"""`import quorumcache.sim` gives the simulator, the package `sim`. No other module here may import it."""

import sys
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from quorumcache.moved import install_alias

if TYPE_CHECKING:
    from sim import *  # noqa: F403
else:
    _found = find_spec("sim")
    if _found and _found.origin and Path(_found.origin).resolve().parents[1] != Path(__file__).resolve().parents[1]:
        raise ImportError(f"{_found.origin} hides the simulator, whose package is called sim too: rename it")
    if __name__ == "__main__":
        from sim.__main__ import main

        sys.exit(main(sys.argv[1:], "quorumcache sim"))

    import sim

    install_alias(__name__, sim.__name__)
    sys.modules[__name__] = sim
