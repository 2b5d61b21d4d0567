"""Several editors type into one text and see each other's words as they come, while a node lies."""

import asyncio
import sys

from pycrdt import Doc, Text, merge_updates

from quorumcache import Client
from quorumcache.client import Values, Watch, WatchEvent
from quorumcache.testing import LocalCluster

NAMES = ("ada", "bob", "eve")
WORDS = {name: [f"{name}{number}" for number in range(10)] for name in NAMES}
ALL_WORDS = sorted(word for words in WORDS.values() for word in words)


def merge(updates: list[bytes]) -> bytes:
    return merge_updates(*updates)


class Editor:
    def __init__(self, name: str, cache: Client) -> None:
        self.name, self.cache = name, cache
        self.page = cache.siblings("page", merge=merge)
        self.document = Doc()
        self.text = self.document.get("text", type=Text)

    async def edit(self) -> None:
        async with self.cache.watch(key="page", values=True) as watch, asyncio.TaskGroup() as tasks:
            self.show(await self.page.values())  # Read after the watch has begun, so that nothing falls in between.
            tasks.create_task(self.follow(watch))
            for word in WORDS[self.name]:
                await self.type(word)
                await asyncio.sleep(0.05)

    async def type(self, word: str) -> None:
        before = self.document.get_state()
        self.text += f"{word} "
        await self.page.write(self.document.get_update(before))  # Only the change.

    async def follow(self, watch: Watch) -> None:
        async for change in watch:
            # After a gap, or a read that too few nodes answered, the change has no values.
            has_values = isinstance(change, WatchEvent) and change.value is not None
            self.show(change.value if has_values else await self.page.values())
            if len(self.words()) == len(ALL_WORDS):
                return

    def show(self, updates: Values) -> None:
        before = set(self.words())
        for update in updates:
            self.document.apply_update(update)  # An update that the document has already changes nothing.
        if new := [word for word in self.words() if word not in before]:
            print(f"{self.name} sees {' '.join(new)}", flush=True)

    def words(self) -> list[str]:
        return str(self.text).split()


async def main() -> None:
    print("Starting four nodes, of which one lies, and three editors ...", flush=True)
    async with LocalCluster(writers=NAMES, byzantine={3: "stale"}) as cluster:
        editors = [Editor(name, await cluster.client(name, namespace="siblings")) for name in NAMES]
        await asyncio.gather(*(editor.edit() for editor in editors))
        lies = await cluster.lies_told()
    print(editors[0].text)
    if sorted(editors[0].words()) != ALL_WORDS or len({str(editor.text) for editor in editors}) > 1:
        sys.exit("A word is missing or there twice, or the editors see different texts.")
    print(f"Every word is there for every editor, despite {lies} lies.")


if __name__ == "__main__":
    asyncio.run(main())
