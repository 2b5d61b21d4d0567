"""An agent's address: a Unix socket, and a description beside it. The simulator has a subclass."""

import asyncio
import errno
import os
import socket
from pathlib import Path
from typing import Final

import msgspec

from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN, Failed
from quorumcache.driver.worker.messages import WRITES, Description
from quorumcache.errors import ConfigurationError, Misuse, Unavailable
from quorumcache.wire.keys import SigningKey

_DESCRIPTION_BYTES_MAX: Final = 16 << 20
_NO_ACCESS: Final = "run as the agent's user, or start the agent with --group"


class AgentAddress(os.PathLike[str]):
    """The path of an agent's socket."""

    #: The agent's key, if the worker has it too.
    key: SigningKey | None = None

    def __init__(self, path: object) -> None:
        if not hasattr(socket, "AF_UNIX"):
            raise Misuse("an agent needs Unix sockets, which this system lacks: give the client a cluster and a key")
        if not isinstance(path, str | os.PathLike) or not os.fspath(path) or "\0" in os.fspath(path):
            raise Misuse(f"agent={path!r:.80} is not the path of a socket")
        self.path = Path(path).expanduser().absolute()  # The process may change its directory.

    @property
    def description_path(self) -> Path:
        """The file beside the socket. A link to that may appear later."""
        return Path(f"{os.path.realpath(self.path)}.json")

    def __fspath__(self) -> str:
        return str(self.path)

    def description(self) -> Description:
        """Return the description, which stays while the agent is down. Raises Unavailable and ConfigurationError."""
        try:
            with self.description_path.open("rb") as file:
                return msgspec.json.decode(file.read(_DESCRIPTION_BYTES_MAX), type=Description)
        except FileNotFoundError, NotADirectoryError:
            raise Unavailable(
                f"nothing was sent: no agent has run at {self.path}, because {self.description_path.name} is not "
                "beside it. Check the path, and start the agent: quorumcache agent --socket PATH"
            ) from None
        except OSError as error:
            raise ConfigurationError(f"{self.description_path}: {error.strerror}: {_NO_ACCESS}") from None
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise ConfigurationError(
                f"{self.description_path} does not describe an agent ({error}): restart the agent, which writes it"
            ) from None

    def follow(self, description: Description) -> None:
        """Take the description that the agent has sent last. Only a worker that starts its agent needs it."""

    def open(self) -> socket.socket:
        """Return a connected socket that does not block. Raises OSError, also if the agent's backlog is full."""
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.setblocking(False)
            connection.connect(str(self.path))
        except BaseException:
            connection.close()
            raise
        return connection

    async def start_if_gone(self) -> None:
        """Do nothing, because somebody else starts this agent. A subclass raises OSError if its start fails."""

    async def connect(self, protocol: asyncio.Protocol) -> None:
        """Connect `protocol`. Raises OSError."""
        await asyncio.get_running_loop().create_unix_connection(lambda: protocol, sock=self.open())

    def unreachable(self, error: OSError) -> Failed:
        """Return the outcome of requests that wait while a connection fails."""
        remedy = _NO_ACCESS if error.errno == errno.EACCES else "check that `quorumcache agent` runs, and try again"
        why = error.strerror or str(error) or "no answer"
        return Failed(
            UNAVAILABLE, f"nothing was sent: the agent at {self.path} is out of reach ({why}): {remedy}", True
        )

    def lost(self, message: object) -> Failed:
        """Return the outcome of a request whose connection has ended. It must not be sent again."""
        if isinstance(message, WRITES):
            return Failed(UNKNOWN, f"the agent at {self.path} did not confirm the write: it may take effect or not")
        return Failed(UNAVAILABLE, f"the agent at {self.path} did not answer: check that it runs, and try again", True)
