"""Several processes edit one text, while a node lies."""

import multiprocessing
import sys
import tempfile
from functools import partial
from pathlib import Path

from pycrdt import Doc, Text, merge_updates

from quorumcache import SyncClient
from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster

WORDS = {name: [f"{name}{number}" for number in range(10)] for name in ("ada", "bob", "eve")}


def merge(updates: list[bytes]) -> bytes:
    return merge_updates(*updates)


def opened(update: bytes | None) -> tuple[Doc, Text]:
    document = Doc()
    if update:
        document.apply_update(update)
    return document, document.get("text", type=Text)


def append(word: str, update: bytes | None) -> bytes:
    document, text = opened(update)
    text += f"{word} "
    return document.get_update()


def edit(directory: Path, name: str) -> None:
    with SyncClient(directory, key=directory / f"{name}.key") as cache:
        page = cache.siblings("page", merge=merge)
        for word in WORDS[name]:
            page.update(partial(append, word))


def main() -> None:
    print("Starting four nodes, of which one lies, and three editors ...", flush=True)
    with LocalCluster(writers=tuple(WORDS), byzantine={3: "stale"}) as cluster, tempfile.TemporaryDirectory() as place:
        directory = Path(place)
        (directory / "cluster.toml").write_text(to_toml(cluster.signed), encoding="utf-8")
        for name in WORDS:
            write_key_file(directory / f"{name}.key", cluster.writers[name], role="writer")
        with multiprocessing.get_context("spawn").Pool(len(WORDS)) as editors:
            editors.map(partial(edit, directory), WORDS)
        text = str(opened(cluster.sync_client(None).siblings("page", merge=merge).value())[1])
        lies = cluster.run(cluster.lies_told())
    print(text)
    if sorted(text.split()) != sorted(word for words in WORDS.values() for word in words):
        sys.exit("A word is missing, or there twice.")
    print(f"Every word is there, despite {lies} lies.")


if __name__ == "__main__":
    main()
