"""The data keys that an agent lends its workers. They decrypt and hide keys themselves, and the agent encrypts."""

import math
from contextlib import closing

from quorumcache.driver.values.keyring import Keyring
from quorumcache.driver.worker.blocking import BlockingSocket, SocketFailed
from quorumcache.driver.worker.view import AgentView
from quorumcache.errors import Misuse, Unavailable
from quorumcache.files.data_keys import DataKeys


class AgentKeyring(Keyring):
    """Always gives the keys that the agent has sent last."""

    is_given = False

    def __init__(self, view: AgentView) -> None:
        super().__init__(lambda namespace: _LentKeys(view, namespace))


class _LentKeys(DataKeys):
    has_names = True  # The agent has checked that.

    def __init__(self, view: AgentView, namespace: str) -> None:
        self._view = view
        self._namespace = namespace
        self._check()
        #: The keys that the agent has sent last. It sends none once the namespace is no longer encrypted.
        self._last = view.data_keys.get(namespace)

    @property
    def ids(self) -> tuple[str, ...]:
        return self._present().ids

    def hidden_name(self, key: bytes) -> bytes:
        return self._present().hidden_name(key)

    def seal(self, place: bytes, stamp: bytes, value: bytes) -> bytes:
        return self._present().seal(place, stamp, value)

    def open(self, place: bytes, stamp: bytes, sealed: bytes) -> bytes:
        if self._last is not None and self._namespace not in self._view.encrypted:
            return self._last.open(place, stamp, sealed)
        return self._present().open(place, stamp, sealed)

    def __repr__(self) -> str:
        return "the agent's data keys"

    def _present(self) -> DataKeys:
        view = self._view
        if self._namespace not in view.data_keys:  # A hidden key is needed before the first call connects.
            if self._last is not None and view.configuration.namespace(self._namespace.encode()) is None:
                return self._last  # The call has to reach the agent, which knows whether the namespace is back.
            self._check()
            try:
                with closing(BlockingSocket(view)) as connection:
                    connection.greet(math.inf)
            except SocketFailed as error:
                raise Unavailable(str(error)) from None
        if (keys := view.data_keys.get(self._namespace)) is None:
            raise self._lack()
        self._last = keys
        return keys

    def _check(self) -> None:
        """Raise Misuse if the agent lacks the keys. A worker gets no news between its calls, so ask the file too."""
        view = self._view
        if self._namespace not in view.encrypted and self._namespace not in view.address.description().encrypted:
            raise self._lack()

    def _lack(self) -> Misuse:
        return Misuse(
            f"clients encrypt the values of the namespace {self._namespace!r}, and the agent lacks its data keys: "
            "start the agent with --data-keys"
        )
