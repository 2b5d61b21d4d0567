"""Makes Python's garbage collector run seldom in processes that run a node or a gateway.

The collector looks for reference cycles. Entries and requests form none, so its runs would find nothing, and all
sessions would wait for them.
"""

import gc
from typing import Final

GC_THRESHOLDS: Final = (100_000, 50, 100)


def collect_seldom() -> None:
    """Raise the thresholds at which the collector runs."""
    gc.set_threshold(*GC_THRESHOLDS)


def freeze_existing_objects() -> None:
    """Collect garbage once, and exclude the remaining objects from all later runs."""
    gc.collect()
    gc.freeze()
