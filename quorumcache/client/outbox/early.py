"""Changes of a worker whose agent has not started. Their namespace is `EARLY`, and any name that the client has."""

from quorumcache.client.outbox.changes import EARLY, Target
from quorumcache.core.config import Configuration


def placed(target: Target, configuration: Configuration) -> Target:
    """Return `target` in the namespace that `of_type` would have chosen. If there is none, a delivery refuses it."""
    name = target.namespace.removeprefix(EARLY) or configuration.namespaces[0].name
    if (info := configuration.namespace(name.encode())) is not None and info.type != target.type:
        name = configuration.first_of_type.get(target.type, name)
    return target._replace(namespace=name)
