"""``make calibrate``: measures the verdicts of ``qd chaos app`` on applications whose truth is known.

``cases`` turns a seed into manifests, ``images`` builds the servers in ``programs/``, and ``scores`` compares the
verdicts with the truth. ``__main__`` runs the command as a user would; its input never names the planted defect.
"""
