"""Reads tests/costly.txt, the list of tests that count as `thorough` without a mark of their own."""

from __future__ import annotations

from pathlib import Path


def costly_tests() -> set[str]:
    """Return the listed files, test functions and single cases, as pytest names them."""
    lines = (Path(__file__).parents[1] / "costly.txt").read_text(encoding="utf-8").splitlines()
    return {line for line in lines if line and not line.startswith("#")}
