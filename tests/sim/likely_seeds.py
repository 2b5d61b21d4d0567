"""Hunts each mutant and each way of storing an entry, and writes the seeds that the next hunt tries first.

It tries each listed seed, and searches only if that one misses. The exit status is 1 if a search finds nothing.
"""

import argparse
import sys
import tomllib
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Final, NamedTuple

from sim.base.progress import counted, shown
from sim.product.hunt import hunt
from sim.product.mutants import PRODUCT_MUTANTS
from sim.protocol.mutants import MUTANTS
from sim.protocol.mutants.hunt import hunt_one
from tests.sim import ways
from tests.sim.product.scripted import SCRIPTED

COMMAND: Final = "python -m tests.sim.likely_seeds"
_HEAD: Final = f"# The seeds that hunts try first. An outdated seed only costs time. `{COMMAND}` writes them.\n"
_HERE: Final = Path(__file__).parent


class Listing(NamedTuple):
    """The file of one simulator. `find(name, first)` returns a seed that catches a mutant, or None."""

    path: Path
    names: Sequence[str]
    find: Callable[[str, int], int | None]
    #: The first seed of a mutant that the file does not name.
    default: int

    def read(self) -> dict[str, int]:
        """Return the first seed of each mutant."""
        listed = tomllib.loads(self.path.read_text())
        return {name: listed.get(name, self.default) for name in self.names}


def _find_in_protocol(name: str, first: int) -> int | None:
    found = hunt_one(name, 400, first=first, only_aimed=True)
    return found.survived if found.checker else None


def _find_in_product(name: str, first: int) -> int | None:
    found = hunt(name, first, 100)
    return None if found is None else found[1].seed


#: Most seeds of a script catch its mutants, so these need no list. But the seeds of half_written play different cases.
_HUNTED: Final = [name for name, each in MUTANTS.items() if each.aim.get("scenario") in (None, "half_written")]
_HUNTED_IN_PRODUCT: Final = [name for name in PRODUCT_MUTANTS if name not in SCRIPTED]
LISTINGS: Final = {
    "protocol": Listing(_HERE / "likely_seeds.toml", _HUNTED, _find_in_protocol, 1),
    "product": Listing(_HERE / "product" / "likely_seeds.toml", _HUNTED_IN_PRODUCT, _find_in_product, 0),
}


def renew(listing: Listing, names: Sequence[str], pool: Executor) -> list[str]:
    """Renew the seeds of the mutants `names`, and return those without a seed. An interruption loses no result."""
    seeds, missing = listing.read(), []
    hunts = {pool.submit(listing.find, name, seeds[name]): name for name in names}
    for ended in counted(as_completed(hunts), len(hunts), "mutants"):
        name, crash = hunts[ended], ended.exception()
        if crash is not None or (seed := ended.result()) is None:
            print(f"{name}: {'no seed catches it' if crash is None else repr(crash)}", flush=True)
            missing.append(name)
        elif seed != seeds[name]:
            print(f"{name}: {seeds[name]} -> {seed}", flush=True)
            seeds[name] = seed
        lines = (f"{each} = {first}\n" for each, first in sorted(seeds.items()) if first != listing.default)
        listing.path.write_text(_HEAD + "".join(lines))
    return missing


def _renew_ways() -> list[str]:
    with shown("seeds for the ways", None) as tell:
        seeds, missing = ways.search(tell)
    ways.LISTED.write_text(f"{_HEAD}seeds = {seeds}\n")
    return missing


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="protocol, product, ways or a mutant (default: all)")
    parser.add_argument("--jobs", type=int, default=1, help="how many processes hunt mutants (default: 1)")
    options = parser.parse_args(arguments)
    parts = set(options.parts or (*LISTINGS, "ways"))
    if unknown := parts.difference(LISTINGS, ["ways"], *(each.names for each in LISTINGS.values())):
        parser.error(f"{min(unknown)!r} is not protocol, product, ways, or a mutant that needs a seed")
    if options.jobs < 1:
        parser.error("--jobs must be 1 or more")
    missing, pool = [], ProcessPoolExecutor(options.jobs)
    try:
        for part, listing in LISTINGS.items():
            missing += renew(listing, [name for name in listing.names if parts & {part, name}], pool)
    finally:
        pool.shutdown(cancel_futures=True)
    if "ways" in parts:
        missing += _renew_ways()
    print(
        f"no seed for {', '.join(missing)}. See docs/internals/simulator.md" if missing else "the seeds are up to date"
    )
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
