"""Fuzzes our own parsers of network input with atheris, in one process and without a network: ``make fuzz``.

Each target is a module with valid inputs in ``SEEDS``, and a function ``check(data)`` that raises if the product fails.

- ``h2_server``, ``h2_client``, ``spdy``, ``dns``, ``peer_frames``, ``address_frames``, ``image_layers``,
  ``ingress_answers``: the targets.
- ``support``: a transport and an event loop for them.
- ``__main__``: runs atheris.
- ``test_targets``: runs the seeds without atheris. An input that has failed becomes a unit test of its parser.
"""

TARGETS = ("h2_server", "h2_client", "spdy", "dns", "peer_frames", "address_frames", "image_layers", "ingress_answers")
