"""The database gets no write that the cache would refuse, because the cache would go on showing the old row."""

import pytest

from quorumcache import PermissionDenied, WriteBehind, WriteThrough
from quorumcache.core.config import RightInfo
from quorumcache.core.config.amend import add_right
from quorumcache.net.epoch_change import move
from quorumcache.testing import LocalCluster
from tests.client.database_workers import Table


@pytest.mark.parametrize("kind", [WriteBehind, WriteThrough])
async def test_a_write_without_its_right_changes_nothing_until_the_right_is_added(kind, tmp_path):
    async with LocalCluster(f=0, tls=False, op_time=30.0, rights={"web": ["admin:default/own:"]}) as cluster:
        rows = {}
        options = {"queue": tmp_path / "queue"} if kind is WriteBehind else {}
        async with kind(await cluster.client("web"), Table(rows), **options) as users:
            with pytest.raises(PermissionDenied, match="user:7"):
                await users.set_many({"own:1": b"refused", "user:7": b"refused"})
            with pytest.raises(PermissionDenied, match="user:8"):
                await users.delete("user:8")
            await users.set("own:2", b"Bob")

            before = cluster.configuration
            after = cluster._sign(add_right(before, RightInfo(("web",), "default", ("write",), "user:")))
            await move(before, after, timeout_s=30, on_progress=lambda _: None)
            await users.set("user:9", b"Ada")
        assert {key: row.value for key, row in rows.items()} == {"own:2": b"Bob", "user:9": b"Ada"}
