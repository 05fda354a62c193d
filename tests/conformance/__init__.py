"""Our own tests of some conformance behaviours, for CI, which has no time to build Kubernetes' suite.

``python -m tests.conformance`` runs them. Each test is written from the published description of its behaviour
(``test/conformance/testdata/conformance.yaml`` in kubernetes/kubernetes) and contains none of Kubernetes' test code.
The first paragraph of a test's docstring is the behaviour's name, without tags such as ``[Slow]``. A test of several
behaviours has their names as the IDs of its parameters.
"""
