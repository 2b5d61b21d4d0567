"""The ports of the servers that `up` starts. They stay the same, because users put them into settings and bookmarks."""

import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec

from quorumcache.cli.output import say
from quorumcache.errors import Misuse
from quorumcache.files.disk import lock, replace_file
from quorumcache.files.text_file import decode_text
from quorumcache.net.serving.http_server import free_ports


def claim_directory(directory: Path) -> BinaryIO:
    """Return a file that keeps another `up` from the directory and its ports, until it is closed. Raises Misuse."""
    try:
        with ExitStack() as stack:
            lock((file := stack.enter_context((directory / "up.lock").open("ab"))).fileno())
            stack.pop_all()
    except BlockingIOError:
        raise Misuse(
            f"another `quorumcache up` already runs the cluster in {directory}. Use that cluster with the file env.sh "
            "there, stop it with Ctrl-C, or name another --directory"
        ) from None
    except OSError as error:
        raise Misuse(f"{directory} cannot be locked: {error.strerror}. Name another --directory") from None
    return file


def ports_for(servers: list[str], file: Path, first: int | None) -> dict[str, int]:
    """Return a port for each server: from `first` on, or else the one in `file` if it is free. Keep them there."""
    kept = _read(file)
    spare = [port for port in free_ports(len(servers) + len(kept)) if port not in kept.values()]
    for number, name in enumerate(servers):
        if first is not None:
            kept[name] = first + number
        elif name not in kept or not is_free(kept[name]):
            if name in kept:
                say(f"Port {kept[name]} is taken, so {name} gets another one.", fg="yellow", err=True)
            kept[name] = spare.pop()
    replace_file(file, msgspec.json.encode(kept).decode())
    return {name: kept[name] for name in servers}


def _read(file: Path) -> dict[str, int]:
    try:
        text = decode_text(file.read_bytes())
        ports = msgspec.json.decode(text, type=dict[str, Annotated[int, msgspec.Meta(ge=1, le=65535)]])
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, msgspec.DecodeError) as error:
        say(f"{file} cannot be read ({error}), so the servers get new ports.", fg="yellow", err=True)
        return {}
    return {name: port for name, port in ports.items() if name.isascii()}


def is_free(port: int) -> bool:
    """Return whether a server could listen on `port`."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True
