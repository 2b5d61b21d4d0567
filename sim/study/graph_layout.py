"""Gives the places of a large graph positions at which their boxes do not cover each other."""

from collections.abc import Mapping
from itertools import combinations
from typing import Any, Final

import networkx as nx
import numpy as np

_STEPS_MAX: Final = 300


def by_hops(graph: nx.Graph) -> dict[str, Any]:
    """Return points whose distances follow the numbers of hops. `nx.kamada_kawai_layout` would need SciPy."""
    hops = nx.floyd_warshall_numpy(graph, weight=None)
    squares = hops**2 - (hops**2).mean(axis=0)
    values, vectors = np.linalg.eigh((squares.mean(axis=1, keepdims=True) - squares) / 2)
    # Multidimensional scaling gives the rough shape. Noise parts the places that have the same neighbours.
    points = (vectors * np.sqrt(abs(values)))[:, :-3:-1] + np.random.default_rng(0).normal(0, 0.1, (len(hops), 2))
    weights = ((hops > 0) / np.maximum(hops, 1) ** 2)[..., None]
    for _ in range(_STEPS_MAX):
        gaps = points[:, None] - points
        wanted = points + gaps * (hops / np.maximum(np.linalg.norm(gaps, axis=2), 1e-9))[..., None]
        points = (weights * wanted).sum(axis=1) / weights.sum(axis=1)
    return dict(zip(graph, points, strict=True))


def moved_apart(positions: Mapping[str, Any], sizes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the positions within a unit square, moved until boxes of these widths and heights have room."""
    points = np.array([positions[place] for place in sizes], dtype=float)
    halves = np.array(list(sizes.values())) / 2
    points = halves + (1 - 2 * halves) * (points - points.min(axis=0)) / np.maximum(np.ptp(points, axis=0), 1e-9)
    for _ in range(_STEPS_MAX):
        has_moved = False
        for one, other in combinations(range(len(points)), 2):
            gap = points[one] - points[other]
            if (overlap := halves[one] + halves[other] - abs(gap)).min() > 0:
                axis = overlap.argmin()
                has_moved = True
                step = np.copysign(overlap[axis] / 2 + 0.002, gap[axis])
                points[one, axis] += step
                points[other, axis] -= step
        if not has_moved:
            break
        points = points.clip(halves, 1 - halves)
    return dict(zip(sizes, points, strict=True))
