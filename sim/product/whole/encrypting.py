"""An administrator encrypts a namespace that programs use. No node may receive their secrets afterwards."""

import asyncio
from contextlib import suppress
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.errors import PermissionDenied
from quorumcache.wire import codec
from sim.product.whole.action_run import Act, ActionRun
from sim.product.whole.program import Program
from sim.product.whole.records import Family
from sim.product.whole.users import Users

_SPACE: Final = "sessions"
#: In the keys and values of calls that may begin before the change, and of those that begin after it.
_EARLY: Final = b"EARLY"
_LATE: Final = b"LATE"
#: The time in which idle clients learn of the change.
_NOTICE_S: Final = 2.0


class Encrypting:
    """Gives a namespace encryption and hidden keys: in one epoch, or by removing it and adding it again."""

    def __init__(self, users: Users) -> None:
        self._users = users
        self._records = users.records
        self._cluster = users.records.cluster
        self._stage = users.records.stage
        self._family = Family(_SPACE, 0)
        self._draw = self._stage.world.random("encrypting")
        #: The digests of the epochs in which the namespace is not encrypted.
        self._plain_epochs: set[bytes] = set()
        self._is_encrypted = asyncio.Event()

    async def play(self) -> None:
        """Run the change beside a busy program, a slow loader, an idle program and one that has not connected yet."""
        cluster = self._cluster
        users = self._users
        await self._stage.healed()
        await cluster.change(lambda last: amend.add_namespace(last, NamespaceInfo(_SPACE)))
        await asyncio.sleep(_NOTICE_S)
        busy, idle, unconnected = programs = [Program(self._records, "app") for _ in range(3)]
        for program in (busy, idle):
            await users.insist(self._round_trip(b"before"), self._family, program=program)
        await users.insist(_make_client, self._family, program=unconnected)
        calls = [self._stage.spawn(self._keep_calling(act, busy)) for act in (self._write, self._write, self._load)]
        machines = [node.machine for node in cluster.nodes]
        for machine in machines:
            machine.on_request = self._check
        await self._change()
        await asyncio.gather(*calls)
        await asyncio.sleep(_NOTICE_S)
        for program in (unconnected, idle, busy):
            await users.insist(self._round_trip(_LATE), self._family, program=program)
        for machine in machines:
            machine.on_request = None
        for program in programs:
            program.process.kill()

    async def _change(self) -> None:
        cluster = self._cluster
        self._plain_epochs.add(cluster.signed.configuration.digest)
        if self._stage.world.random("encrypting in one epoch").random() < 0.5:
            await cluster.change(lambda last: amend.set_namespace(last, _SPACE, encryption="client", hide_keys=True))
        else:
            await cluster.change(lambda last: amend.remove_namespace(last, _SPACE))
            space = NamespaceInfo(_SPACE, encryption="client", hide_keys=True)
            await cluster.change(lambda last: amend.add_namespace(last, space))
        self._is_encrypted.set()

    def _check(self, request: m.Request) -> None:
        data = codec.encode(request)
        is_leak = _LATE * 2 in data or (_EARLY * 2 in data and request.configuration not in self._plain_epochs)
        self._records.expect(not is_leak, f"a node receives a secret in a {type(request).__name__}", "secrets")

    def _secret(self, marker: bytes) -> bytes:
        """Return a key or value. Some have the length of a hidden key."""
        return (marker * 2 + b"%d" % next(self._records.numbers)).ljust(self._draw.choice((0, 32)), b".")

    def _round_trip(self, marker: bytes) -> Act:
        async def round_trip(run: ActionRun) -> None:
            secret = self._secret(marker)
            await run.client.set(secret, secret)
            found = await run.client.get(secret)
            run.expect(found == secret, f"a get returns {found!r} after a set of {secret!r}")

        return round_trip

    async def _keep_calling(self, act: Act, program: Program) -> None:
        while not self._is_encrypted.is_set():
            await self._users.attempt(act, self._family, self._family.keys[0], program)
            await asyncio.sleep(self._draw.uniform(0, 8 * self._stage.plan.latency_us / 1e6))

    async def _write(self, run: ActionRun) -> None:
        with suppress(PermissionDenied):  # The namespace is removed.
            await run.client.set(secret := self._secret(_EARLY), secret)

    async def _load(self, run: ActionRun) -> None:
        secret = self._secret(_EARLY)

        async def load() -> bytes:
            while not self._is_encrypted.is_set():  # noqa: ASYNC110 - the event belongs to another process
                await asyncio.sleep(0.05)
            await asyncio.sleep(_NOTICE_S / 4)
            return secret

        with suppress(PermissionDenied):
            await run.program.blocking_within(_SPACE)._twin.get_or_set(secret, load, 60)


async def _make_client(run: ActionRun) -> None:
    run.program.blocking_within(_SPACE)
