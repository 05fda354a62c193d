"""A year of a replica's life in minutes: ``python -m tests.ageing``. No container, metric or folder may keep growing.

``week`` has the work of one week, and ``census`` counts what it leaves behind.
"""
