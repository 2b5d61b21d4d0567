"""Measures backup, verify and restore with real processes: time, peak memory, and whether transactions stay whole.

    python -m bench backup --keys 20000 --bytes 1000
    python -m bench backup --keys 1000 --tasks 8 --accounts 1000 --repeat 5

With --tasks, that many tasks move money between the accounts in transactions, without a pause.
"""

import argparse
import asyncio
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from quorumcache import Client
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.driver.exact.transaction import Transaction
from quorumcache.errors import TransactionConflict
from quorumcache.files.key_files import write_key_file
from quorumcache.ops.backup_file import open_backup
from quorumcache.testing import LocalCluster


def measure(*words: object) -> None:
    """Run a command of quorumcache, and print its time and peak memory."""
    began_s = time.monotonic()
    with subprocess.Popen([sys.executable, "-m", "quorumcache.cli", *map(str, words)]) as process:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    print(
        f"== {words[0]}: exit {process.returncode}, {time.monotonic() - began_s:.1f} s, "
        f"{usage.ru_utime + usage.ru_stime:.1f} s of CPU, {usage.ru_maxrss / 1024:.0f} MiB",
        flush=True,
    )


def sum_in(file: Path) -> int:
    """Return the sum of the accounts in a backup."""
    with open_backup(file) as backup:
        backup.verify()
        return sum(int(key.value) for key in backup.keys("exact") if b"account" in key.slot)


async def transfer(client: Client, accounts: list[str], done: list[None]) -> None:
    """Move 1 from one account to another, again and again."""

    async def move(transaction: Transaction) -> None:
        pair = random.sample(accounts, 2)
        balances = await transaction.get_many(pair)
        for account, amount in zip(pair, (-1, 1), strict=True):
            transaction.set(account, b"%d" % (int(balances[account]) + amount))

    while True:
        try:
            await client.transact(move)
        except TransactionConflict:
            continue
        done.append(None)


async def main(options: argparse.Namespace, place: Path) -> None:
    """Fill a cluster, and run the commands."""
    spaces = [NamespaceInfo("exact", "exact")]
    async with LocalCluster(processes=True, namespaces=spaces, bytes_max=2 << 30) as cluster:
        (place / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(place / "key", cluster.writers["default"], role="writer")
        client = await cluster.client(namespace="exact")
        filled, step = client.namespace(options.namespace, attempts=5), max(1, min(500, (2 << 20) // options.bytes))
        for at in range(0, options.keys, step):
            await filled.set_many({f"key:{n}": os.urandom(options.bytes) for n in range(at, at + step)})
        accounts = [f"account:{number}" for number in range(options.accounts if options.tasks else 0)]
        await client.set_many(dict.fromkeys(accounts, b"100"))
        done: list[None] = []
        began_s = time.monotonic()
        tasks = [asyncio.create_task(transfer(client, accounts, done)) for _ in range(options.tasks)]
        files = [place / f"{number}.backup" for number in range(options.repeat)]
        for file in files:
            await asyncio.to_thread(measure, "backup", file, "--cluster", place, "--wait", options.wait)
        for task in tasks:
            task.cancel()
        if tasks:
            print(f"{len(done) / (time.monotonic() - began_s):.0f} transactions a second")
            print(f"sums: {list(map(sum_in, files))}, expected {100 * len(accounts)}")
            return
        await asyncio.to_thread(measure, "verify", files[0])
        await asyncio.to_thread(measure, "restore", files[0], "--overwrite", "--cluster", place, "--key", place / "key")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"keys": 20_000, "bytes": 1000, "tasks": 0, "accounts": 10, "repeat": 1, "wait": 120}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--namespace", choices=("exact", "default"), default="exact")
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(parser.parse_args(), Path(directory)))
