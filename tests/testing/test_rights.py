"""A user's test can give writers their own rights, and a denial says what is missing."""

import subprocess
import sys

import pytest

import sim
from quorumcache import Client, Misuse, PermissionDenied, SyncClient
from quorumcache.client import DataKeys
from quorumcache.core.config import NamespaceInfo, RightInfo
from quorumcache.testing import LocalCluster
from quorumcache.testing.redirect import Redirect

RIGHTS = {"acme": ["write:stock/acme/"], "zeta": ["write+delete:stock/zeta/", "write:exact/zeta/"]}
SUBPROCESS = "from quorumcache import SyncClient; print(SyncClient(key='writer-zeta.key').writer.hex())"


def test_a_redirected_client_signs_as_the_writer_that_its_key_file_names(monkeypatch):
    with LocalCluster(rights=RIGHTS, tls=False) as cluster:
        redirect = Redirect(cluster.signed, cluster.writers).begin()
        try:
            for key, name in (("keys/writer-zeta.key", "zeta"), ("writer-eve.key", "default"), (None, "default")):
                assert SyncClient(key=key).writer == cluster.writers[name].public
            said = subprocess.check_output([sys.executable, "-c", SUBPROCESS], text=True)
            assert said.strip() == cluster.writers["zeta"].public.hex()
            with monkeypatch.context() as patch:
                patch.setenv("QUORUMCACHE_KEY", "writer-acme.key")
                assert SyncClient().writer == cluster.writers["acme"].public
        finally:
            redirect.end()


async def test_a_denial_names_the_writer_the_key_and_the_rights():
    async with LocalCluster(rights=RIGHTS, tls=False) as cluster:
        stock = await cluster.client("zeta", namespace="stock")
        exact = stock.namespace("exact")

        def set_both(transaction):
            transaction.set("zeta/tea", b"1")
            transaction.set("acme/tea", b"0")

        await stock.set("zeta/tea", b"3")
        assert await stock.get("zeta/tea") == b"3"
        in_stock = "namespace stock for the key 'acme/tea'. Its rights there: read:stock, write+delete:stock/zeta/"
        in_exact = "namespace exact for the key 'acme/tea'. Its rights there: read:exact, write:exact/zeta/"
        for call, words in (
            (lambda: stock.set("acme/tea", b"0"), f"write in {in_stock}"),
            (lambda: stock.delete("acme/tea"), f"delete in {in_stock}"),
            (lambda: exact.incr("acme/tea"), f"write in {in_exact}"),
            (lambda: exact.set("acme/tea", b"0"), f"write in {in_exact}"),
            (lambda: exact.transact(set_both), f"write in {in_exact}"),
        ):
            with pytest.raises(PermissionDenied) as denied:
                await call()
            assert f"zeta has no right to {words}" in str(denied.value)


async def test_a_denial_of_a_collection_or_a_read_names_its_key():
    async with LocalCluster(rights={"zeta": ["read+write:maps/zeta/", "write:counters/zeta/"]}, tls=False) as cluster:
        zeta = await cluster.client("zeta")
        await zeta.map_("zeta/m").set("tea", b"1")
        assert await zeta.map_("zeta/m").items() == {"tea": b"1"}
        for call in (lambda: zeta.map_("k").set("tea", b"1"), zeta.map_("k").items, zeta.counter("k").add):
            with pytest.raises(PermissionDenied, match="for the key 'k'"):
                await call()


async def test_a_denial_does_not_pass_a_long_or_binary_key_off_as_another():
    async with LocalCluster(rights=RIGHTS, tls=False) as cluster:
        stock = await cluster.client("zeta", namespace="stock")
        for key, shown in (("x" * 900, f"'{'x' * 100}'..."), (b"\xff", r"b'\xff'")):
            with pytest.raises(PermissionDenied) as denied:
                await stock.set(key, b"")
            assert f"for the key {shown}. Its" in str(denied.value)


async def test_a_denial_does_not_show_the_hash_of_a_hidden_key():
    private = NamespaceInfo("private", writers=(), encryption="client", hide_keys=True)
    async with LocalCluster(namespaces=[private], tls=False) as cluster:
        client = await cluster.client(namespace="private", data_keys=DataKeys([bytes(32)], names=bytes(32)))
        with pytest.raises(PermissionDenied, match=r"in namespace private\. Its rights there: read:private"):
            await client.set("secret", b"")


def test_rights_close_only_what_they_name_and_the_user_has_not_described():
    def spaces(**options):
        return {space.name: space for space in LocalCluster(**options).configuration.namespaces}

    given = NamespaceInfo("open")
    found = spaces(namespaces=[given], rights={"ada+bob": "read:default/a/", "*": ["write:open/a/", "delete:new"]})
    assert (found["default"].readers, found["default"].writers) == ((), ("*",))
    assert (found["new"].readers, found["new"].writers) == (("anyone",), ())
    assert found["open"] == given
    assert spaces(rights=[RightInfo(("default",), "exact", ("write",), "a/")]) == spaces()


def test_rights_from_a_generator_are_kept():
    right = RightInfo(("default",), "exact", ("write",), "a/")
    assert LocalCluster(rights=iter([right])).configuration.rights == (right,)


@pytest.mark.parametrize("rights", [["zeta:write:stock"], {"zeta": ["write"]}, {"zeta": ["eat:stock"]}, {"zeta": 7}])
def test_a_wrong_right_is_refused(rights):
    with pytest.raises(Misuse, match=r"write|eat"):
        LocalCluster(rights=rights)


async def _zeta_writes(cluster):
    stock = await cluster.client("zeta", namespace="stock")
    await stock.set("zeta/tea", b"3")
    with pytest.raises(PermissionDenied, match="for the key 'acme/tea'"):
        await Client(key="keys/writer-zeta.key", namespace="stock").set("acme/tea", b"0")
    await Client(key="keys/writer-acme.key", namespace="stock").set("acme/tea", b"4")
    return await stock.get("acme/tea")


def test_the_simulator_takes_the_same_rights():
    assert sim.check(_zeta_writes, [0], faults=0, rights=RIGHTS) == [b"4"]
    run = sim.run(program=_zeta_writes, faults=0, rights=RIGHTS)
    assert sim.SimConfig().but(program=_zeta_writes, rights=run.recipe.settings["rights"]).rights == run.config.rights
    for wrong in ({"zeta": ["write"]}, {"zeta": ["eat:stock"]}):
        with pytest.raises((sim.BadSetting, Misuse), match=r"write|eat"):
            sim.check(_zeta_writes, [0], rights=wrong)
