"""Runs the programs of users against a simulated cluster. Start at check.py (docs/simulator/your-program.md)."""
