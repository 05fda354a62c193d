"""``make calibrate REAL=1``: measures the verdicts of ``qd chaos app`` on programs from Debian's packages.

``programs`` has a fragile and a sound configuration of each. ``truth`` finds out without the judge what each fault does
to them, and ``truth.json`` has its findings. ``__main__`` compares the judge's verdicts with that file.
"""
