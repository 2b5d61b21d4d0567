"""The state that the connections of an agent share: its engine, and the news for all workers."""

import logging
from collections import Counter
from typing import Final

from quorumcache.agent.requests import Requests
from quorumcache.agent.round_robin import RoundRobin
from quorumcache.core.client.outcome import Failed
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.config.files import to_toml
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.values.encryption import Encryption, encryption_for
from quorumcache.driver.values.keyring import Keyring
from quorumcache.driver.worker import messages as w
from quorumcache.errors import ConfigurationError, Misuse
from quorumcache.files.signing import history_beside

_log: Final = logging.getLogger("quorumcache.agent")


class Shared:
    """The state for one engine. `problem` is the outcome of all requests while the agent takes none."""

    def __init__(self, engine: Engine, keyring: Keyring | None, problem: Failed | None, events: Counter[str]) -> None:
        self.engine = engine
        self.problem = problem
        self.events = events
        self._keyring = keyring
        self.round_robin = RoundRobin(engine)
        #: All connections together hold at most so many bytes. It only grows, until they are counted again.
        self.held_bytes = 0
        #: The tickets for work, by slot.
        self.working: Counter[bytes] = Counter()
        if engine.cluster_file is not None:
            try:
                engine.signed.update((each.configuration.digest, each) for each in history_beside(engine.cluster_file))
            except ConfigurationError as error:
                _log.warning("values of earlier epochs get no proof: %s", error)
        self._describe_epoch()
        self.describe_state()

    def refresh(self) -> None:
        """Bring the news up to date, except for the counts."""
        if self.requests.configuration is not self.engine.configuration:
            self._describe_epoch()
        if self.version != self._version():
            self.describe_state()

    def describe_state(self) -> None:
        """Renew `state_frame`. A worker has to hear of it at once only if `version` has changed."""
        engine = self.engine
        knowledge = self.engine.knowledge
        evidence = list(knowledge.evidence)
        state = w.State(
            self.problem,
            engine.is_lost,
            engine.unreachable,
            knowledge.counts,
            evidence,
            takes_counts=True,
            takes_formats=True,
        )
        self.state_frame, self.version = w.frame_of(state), self._version()

    def _version(self) -> object:
        return self.engine.changes_count, self.engine.is_lost, len(self.engine.knowledge.evidence)

    def _describe_epoch(self) -> None:
        engine = self.engine
        configuration = self.engine.configuration
        keyring = self._keyring
        encryptions: dict[bytes, Encryption] = {}
        secrets = {}
        for info in configuration.namespaces:
            if keyring is None or info.encryption != "client":
                continue
            try:
                if (encryption := encryption_for(configuration, info.name, keyring)) is not None:
                    encryptions[info.name.encode()], secrets[info.name] = encryption, keyring(info.name)._secrets()
            except Misuse as error:
                _log.warning("workers cannot use the namespace %s: %s", info.name, error)
        knowledge = engine.knowledge
        texts = {digest: to_toml(each) for digest, each in engine.signed.items()}
        earlier = [to_toml(SignedConfiguration(each)) for each in knowledge.earlier_configurations]
        self.requests = Requests(configuration, encryptions, engine.guard)
        self.description = w.Description(
            texts.pop(configuration.digest), knowledge.writer, knowledge.verifies, [*secrets]
        )
        self.epoch_frame = w.frame_of(w.Epoch(self.description, [*texts.values()], earlier, secrets))
