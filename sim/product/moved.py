"""Lets programs import the modules of this package by the names that they had in released versions."""

from typing import Final

#: The earlier name of a module -> its present name.
MOVED: Final = {
    "agent_mutants": "mutants.agents",
    "agents": "world.agents",
    "cluster": "world.cluster",
    "crowds": "workloads.crowds",
    "environment": "world.environment",
    "final_phase": "checkers.final_phase",
    "finite_nodes": "world.finite_nodes",
    "gateways": "world.gateways",
    "history": "checkers.history",
    "in_memory": "checkers.in_memory",
    "lasting_mutants": "mutants.lasting",
    "load_mutants": "mutants.load",
    "loader_mutants": "mutants.loaders",
    "model": "checkers.redis_model",
    "network": "world.network",
    "nodes": "world.nodes",
    "operator": "world.operator",
    "outbox_files": "world.outbox_files",
    "outbox_mutants": "mutants.outbox",
    "overload": "checkers.overload",
    "pages": "checkers.pages",
    "process": "world.process",
    "processor": "world.processor",
    "programs": "world.programs",
    "registers": "checkers.registers",
    "stage": "world.stage",
    "stream_model": "checkers.stream_model",
    "verify_mutants": "mutants.verify",
    "wear_mutants": "mutants.checkpoints",
    "whole.turn": "whole.action_run",
}
