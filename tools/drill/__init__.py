"""Disaster drills: they destroy or damage data on purpose, restore them with one command, and compare the result with
the original data."""
