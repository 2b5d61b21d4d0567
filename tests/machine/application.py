"""The application in the pods. Each round writes two values, adds to a counter, and reads them back.

It prints a line for each round, and exits at the first call that fails. With the arguments POD=ROUNDS, it checks those
rounds instead, and prints the counter.
"""

import itertools
import random
import signal
import socket
import sys
import threading

from quorumcache import SyncClient

AGENT = "/run/quorumcache/agent.sock"


def check(clients: list[SyncClient], keys: list[str]) -> None:
    for cache in clients:
        found = cache.get_many(keys)
        lost = [key for key in keys if found.get(key) != key.encode()]
        assert not lost, f"lost: {lost}"


def write(clients: list[SyncClient]) -> None:
    end = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: end.set())
    pod, counter, count = socket.gethostname(), clients[0].counter("rounds"), 0
    choice = random.Random(pod)
    for number in itertools.count():
        key = f"{pod}:{number}"
        for cache in clients:
            cache.set(key, key.encode())
        counter.add()
        print("confirmed", flush=True)
        check(clients, [key, f"{pod}:{choice.randint(0, number)}"])
        before, count = count, counter.value()
        assert count > before, f"the counter went from {before} to {count}"
        if end.wait(5):
            break
    print("stopped", flush=True)


def main() -> None:
    with SyncClient(agent=AGENT) as registers, SyncClient(agent=AGENT, namespace="exact") as exact:
        if not sys.argv[1:]:
            write([registers, exact])
            return
        for pod, rounds in (each.split("=") for each in sys.argv[1:]):
            for numbers in itertools.batched(range(int(rounds)), 50, strict=False):
                check([registers, exact], [f"{pod}:{number}" for number in numbers])
        print(registers.counter("rounds").value())


if __name__ == "__main__":
    main()
