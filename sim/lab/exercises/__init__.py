"""Graders for the notebooks' tasks. Each tries a student's code on all short runs of a small model."""
