"""Writes `cluster.trusted`, the anchor of a directory, and the files that link a later cluster file to it.

Only commands write these files. `read_cluster_file` in files/founding.py checks them.
"""

from pathlib import Path

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.parties import parties_in
from quorumcache.files.founding import anchor_file, read_anchor, read_cluster_file
from quorumcache.files.signing import write_draft


def lacks_anchor(cluster_file: Path, config: Configuration) -> bool:
    """Return whether a cluster file belongs to a party, and has no anchor. `config` is the file's content."""
    # A forged file need not name any parties, so the directory counts too.
    is_of_party = bool(parties_in(config)) or any(cluster_file.parent.glob("*.party"))
    return is_of_party and read_anchor(cluster_file) is None


def write_anchor(cluster_file: Path, signed: SignedConfiguration) -> None:
    """Make `signed` the anchor of a cluster file. Raises ConfigurationError."""
    write_draft(anchor_file(cluster_file), signed)


def keep_link(cluster_file: Path) -> None:
    """Keep a copy of a cluster file that is ahead of its anchor, so that its successor descends from the anchor too.

    The copy's name has its digest, because this epoch may never run. Raises ConfigurationError.
    """
    signed = read_cluster_file(cluster_file)
    config = signed.configuration
    anchor = read_anchor(cluster_file)
    if anchor is not None and anchor.configuration != config:
        stem = f"{cluster_file.stem}-epoch-{config.epoch}-{config.digest.hex()[:8]}"
        write_draft(cluster_file.with_stem(stem), signed)
