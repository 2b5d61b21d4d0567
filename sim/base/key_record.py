"""The record beside a simulated node's key (§9). It survives crashes and the loss of all other data."""

from collections.abc import Callable

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.proofs.seals import Step
from quorumcache.errors import ConfigurationError


class SealMemory:
    """Implements the core's `KeyRecord` in memory. It calls `on_seal` after `remember`, and `on_step` after `began`."""

    def __init__(
        self, on_seal: Callable[[Configuration], None], on_step: Callable[[Configuration, Step], None]
    ) -> None:
        self._on_seal = on_seal
        self._on_step = on_step
        # All keys are digests of configurations.
        self.sealed: dict[bytes, SignedConfiguration] = {}
        self._steps: dict[bytes, Step] = {}
        self._known: dict[bytes, Configuration] = {}
        self._joined: set[bytes] = set()
        self._served: set[bytes] = set()

    def know(self, configuration: Configuration) -> None:
        self._known[configuration.digest] = configuration

    def remember(self, before: Configuration, successor: SignedConfiguration) -> None:
        if self.sealed.setdefault(before.digest, successor).configuration.digest != successor.configuration.digest:
            raise ConfigurationError("this key sealed the epoch for another successor")
        self._on_seal(before)

    def remembered(self, before: Configuration) -> SignedConfiguration | None:
        return self.sealed.get(before.digest)

    def began(self, before: Configuration, step: Step) -> None:
        self._steps.setdefault(before.digest, step)
        self._on_step(before, step)

    def steps_from(self, trusted: Configuration) -> tuple[Step, ...]:
        step = self._steps.get(trusted.digest)
        return () if step is None else (step, *self.steps_from(step.successor.configuration))

    def past(self, configuration: Configuration) -> tuple[list[Configuration], list[Step]]:
        before = self._known.get(configuration.previous or b"")
        if before is None:
            return [], []
        known, steps = self.past(before)
        step = self._steps.get(before.digest)
        return [*known, before], [] if step is None else [*steps, step]

    def serves(self, configuration: Configuration) -> None:
        self._served.add(configuration.digest)

    def has_served(self, configuration: Configuration) -> bool:
        return configuration.digest in self._served

    def joined(self, before: Configuration) -> None:
        self._joined.add(before.digest)

    def has_joined(self, before: Configuration) -> bool:
        return before.digest in self._joined
