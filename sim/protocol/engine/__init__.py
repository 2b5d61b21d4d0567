"""The parts of one simulated run: its plan, its cluster, its faults and its final phase."""
