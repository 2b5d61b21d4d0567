"""`quorumcache keygen`: writes one new key to a file."""

from pathlib import Path
from typing import Annotated

import typer

from quorumcache.cli.output import say


def keygen(
    path: Annotated[Path, typer.Argument(help="The new key file. It must not exist.", show_default=False)],
    role: Annotated[
        str, typer.Option(help="The key's role: writer, node or admin. Or data, for a key that encrypts values.")
    ] = "writer",
) -> None:
    """Make a key file that only its owner can read (mode 0600), and print the public key.

    The public key goes into the cluster's configuration. The file stays with the program or person that uses the key.
    With --role data, every client that has to read or write encrypted values needs the file, and no node may have it.

    Example: [bold]quorumcache keygen alice.key[/bold]
    """
    from quorumcache.errors import KeyFileError
    from quorumcache.files.data_keys import DataKeys, write_data_keys
    from quorumcache.files.key_files import KEY_ROLES, write_key_file
    from quorumcache.files.sealrecord import SealRecord, record_beside
    from quorumcache.wire.keys import SigningKey

    if role == "data":
        keys = DataKeys.generate()
        write_data_keys(path, keys)
        say(
            f"Wrote a data key, and a key that hides the names of keys, to {path} (mode 0600). The data key's id:",
            err=True,
        )
        say(keys.ids[0])
        return
    if role not in KEY_ROLES:
        raise KeyFileError(f"--role {role[:40]}: there is no such role; one of {', '.join(KEY_ROLES)}, data")
    key = SigningKey.generate()
    write_key_file(path, key, role=role)
    if role == "node":
        SealRecord(record_beside(path), key.public).begin(is_new=True)
        say(
            f"The node records its ended epochs in {record_beside(path)}. Always move that directory with the key.",
            err=True,
        )
    say(f"Wrote {'an' if role == 'admin' else 'a'} {role} key to {path} (mode 0600). Its public key:", err=True)
    say(key.public.hex())
