"""The worn keys of test_upgrade.py: old clients wear them out, they heal, and an old client uses them again."""

import sys
import time

import quorumcache

#: More than a version vector holds.
CLIENTS = 90


def main(cluster: str, step: str) -> None:
    for number in range(CLIENTS if step == "wear" else 1):
        with quorumcache.SyncClient(cluster, key=f"{cluster}/keys/writer-default.key") as client:
            counter, table, cart = client.counter("worn"), client.map_("worn"), client.siblings("worn")
            cart.write(step.encode(), cart.read().context)
            if step == "wear":
                counter.add()
                table.set(str(number), b"")
                table.remove(str(number - 1))
            elif step == "heal":
                for amount in (1, -1) * 8:  # New nodes then continue an old checkpoint.
                    with quorumcache.SyncClient(cluster, key=f"{cluster}/keys/writer-default.key") as other:
                        other.counter("worn").add(amount)
                # If the old nodes have made checkpoints, too little waste for another one may be left.
                limits = ((counter, 16), (table, 16), (cart, 1))
                while any(len(each._run(each._twin._fields())) > most for each, most in limits):
                    time.sleep(1)
            else:
                counter.add()
                assert (counter.value(), table.names(), cart.values()) == (CLIENTS + 1, [str(CLIENTS - 1)], [b"use"])


if __name__ == "__main__":
    main(*sys.argv[1:])
