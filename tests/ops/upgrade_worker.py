"""The load of test_upgrade.py. It runs with the old package and the new one, and ends at any error or wrong value.

For each line on standard input, it does one more round and then prints the path of its package.
"""

import itertools
import select
import sys
from collections.abc import Callable

import quorumcache


def main(cluster: str, name: str) -> None:
    def expect(read: Callable[[], object], wanted: object) -> None:
        found = read()
        assert found == wanted, f"the {name} client read {found} instead of {wanted}"

    def count(number: int) -> None:
        exact, epoch = client.within("exact"), client.configuration.epoch
        try:
            assert exact.incr(name) == number
            if number % 10 == 0:
                exact.set_many({f"{name} together {i}": b"v" for i in range(70)})
                with exact.transaction() as transaction:
                    transaction.set(f"{name} from", b"%d" % -number)
                    transaction.set(f"{name} to", b"%d" % number)
        except quorumcache.OutcomeUnknown:
            assert client.configuration.epoch > epoch, "only the end of an epoch leaves an outcome open"
            exact.set(name, b"%d" % number)

    def work(number: int) -> None:
        value = b"%d" % number
        busy = {f"{name} busy {i}": value for i in range(20)}
        client.set_many(busy)
        expect(lambda: client.get_many([*quiet, *busy]), quiet | busy)
        client.counter(name).add(1)
        expect(client.counter(name).value, number)
        client.map_("shared").set(name, value)
        expect(lambda: client.map_("shared").items().get(name), value)
        client.siblings(name).write(value, client.siblings(name).read().context)
        expect(client.siblings(name).values, [value])
        count(number)

    quiet = {f"{name} quiet {i}": b"%d" % i for i in range(100)}
    with quorumcache.SyncClient(cluster, key=f"{cluster}/keys/writer-default.key") as client:
        client.set_many(quiet)
        for number in itertools.count(1):
            is_asked = bool(select.select([sys.stdin], [], [], 0.1)[0])
            work(number)
            if is_asked:
                if not sys.stdin.readline():
                    return
                print(quorumcache.__file__, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
