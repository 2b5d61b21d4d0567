"""Checks that evidence is valid and convicts only the adversary's writers and nodes (§5.7)."""

from quorumcache.core.model import Malformed
from quorumcache.core.proofs.evidence import proves
from sim.protocol.checkers.base import Checker


class NoFalseAccusation(Checker):
    """Checks the proofs that correct nodes have collected by the end of the run."""

    name = "no false accusation"

    def finished(self) -> None:
        """Verify each proof, and check whom it convicts."""
        evil_nodes = {p.key.public for p in self.view.nodes if p.is_byzantine}
        for process in self.view.nodes:
            if process.is_byzantine:
                continue
            for proof in process.node.evidence:
                try:
                    verdict = proves(proof, process.node.verifier)
                except Malformed as error:
                    self.fail(f"node {process.number} keeps a proof that proves nothing: {error}")
                    return
                if verdict.key not in (self.view.evil_writers if verdict.role == "writer" else evil_nodes):
                    key = verdict.key.hex()[:16]
                    self.fail(f"node {process.number} has proof against the correct {verdict.role} {key}")
                    return
