"""Runs random guest operations on real nodes, and compares all data with a model. See README.md."""
