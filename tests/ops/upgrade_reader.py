"""A client of test_upgrade.py. For each exact key on standard input, it prints what a get and a get_many find.

In between, it counts in a key of its own, and ends at a wrong count.
"""

import contextlib
import select
import sys

import quorumcache


def main(cluster: str, name: str) -> None:
    def found(key: str) -> str:
        values = client.get(key), client.get_many([key, "other"]).get(key)
        return " ".join("none" if value is None else value.decode() for value in values)

    least = most = 0
    with quorumcache.SyncClient(cluster, key=f"{cluster}/keys/writer-default.key", namespace="exact") as client:
        while True:
            is_asked = bool(select.select([sys.stdin], [], [], 0.05)[0])
            key = input() if is_asked else ""
            try:
                most += 1
                with contextlib.suppress(quorumcache.OutcomeUnknown):  # A revocation can leave a write undecided.
                    count = client.incr(name)
                    assert least < count <= most, f"the {name} client counted {count} after {least}"
                    least = most = count
                answer = found(key) if is_asked else ""
            except quorumcache.QuorumCacheError as error:
                answer = repr(error)
            if is_asked:
                print(answer, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
