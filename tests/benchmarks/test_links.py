"""The benchmark of slow links has a true bandwidth, and can drive its nodes."""

import asyncio
import sys

import pytest

from bench import links
from bench.delays import Bandwidth


async def test_connections_share_a_bandwidth() -> None:
    bandwidth = Bandwidth(mbit=1)
    began_s = asyncio.get_running_loop().time()
    ends_s = await asyncio.gather(bandwidth.send(125_000), bandwidth.send(250_000))
    assert [end_s - began_s for end_s in ends_s] == pytest.approx([1, 3], abs=0.01)


@pytest.mark.thorough
@pytest.mark.real_time
async def test_a_row_sends_its_value_over_the_link() -> None:
    async def sent_bytes(site: links.Site) -> float:
        await links.ROWS["set"].run(site)
        return site.up.carried_bytes

    assert await links.measure(links.Row("", "client", 1000, sent_bytes), sys.executable) > 9 * links.MB
