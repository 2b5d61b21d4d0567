"""Names a slow link in the failures that it has probably caused. The core sees only that answers are missing."""

from __future__ import annotations  # noqa: TID251

from collections.abc import Collection
from typing import TYPE_CHECKING

import msgspec

from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN, Failed, Reason
from quorumcache.core.config import Configuration

if TYPE_CHECKING:  # The worker of an agent must not load the network code.
    from quorumcache.net.dialing.link import Link


def with_slow_link(failed: Failed, value_bytes: int, links: Collection[Link], configuration: Configuration) -> Failed:
    """Return `failed`, with a further sentence if long messages held up more than f `links` of one group.

    `value_bytes` is the size of the values that the operation had to send.
    """
    if failed.kind not in (UNKNOWN, UNAVAILABLE):
        return failed
    f = configuration.f
    transfers = {link.node.index: link.transfers for link in links if not link.is_away}
    groups = [[transfers[x] for x in group.members if x in transfers] for group in configuration.groups.values()]
    limit = f"op_time ({configuration.op_time_us / 1e6:g} s)"
    if value_bytes and any(sum(each.is_upload_slow for each in group) > f for group in groups):
        cause = f"A slow link is a likely cause: {value_bytes:,} bytes have to reach {2 * f + 1} nodes within {limit}"
    elif any(sum(each.is_download_slow for each in group) > f for group in groups):
        cause = f"A slow link is the likely cause: replies were still arriving, and a call has only {limit}"
        if failed.reason is Reason.OTHER:
            failed = msgspec.structs.replace(failed, reason=Reason.SLOW_DOWNLOAD)
    else:
        return failed
    return msgspec.structs.replace(failed, detail=f"{failed.detail}. {cause}. Use smaller values, or a faster link")
