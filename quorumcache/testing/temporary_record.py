"""The record of a node's key in a `LocalCluster`."""

from pathlib import Path

from quorumcache.files.sealrecord import SealRecord


class TemporaryRecord(SealRecord):
    """A record that outlasts a killed process, but no power cut. Waits for the disk would slow down each start."""

    def _write(self, file: Path, text: str) -> bool:
        if file.exists():
            return False
        self.directory.mkdir(exist_ok=True)
        unfinished = self.directory / "unfinished"
        unfinished.write_bytes(text.encode())
        unfinished.replace(file)
        return True
