"""Fuzzes our own parsers with atheris, in one process and without a network: ``make fuzz``.

Each target is a module with valid inputs in ``SEEDS``, and a function ``check(data)`` that raises if the product fails.
It may list ``WORDS`` of its syntax, which atheris inserts into inputs.

- ``h2_server``, ``h2_client``, ``spdy``, ``dns``, ``peer_frames``, ``address_frames``, ``ingress_answers``: protocols.
- ``regex``, ``cel``, ``jsonpath``, ``cron``: the languages in objects.
- ``image_layers``, ``age``, ``bbolt``: formats of files.
- ``support``: what the targets share.
- ``__main__``: runs atheris.
- ``test_targets``: runs the seeds without atheris. An input that has failed becomes a unit test of its parser.
"""

TARGETS = (
    *("h2_server", "h2_client", "spdy", "dns", "peer_frames", "address_frames", "ingress_answers"),
    *("regex", "cel", "jsonpath", "cron"),
    *("image_layers", "age", "bbolt"),
)
