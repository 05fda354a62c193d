"""Conversions between the forms of an object: YAML and JSON text, plain values, and protobuf messages.

Start with ``documents``, which parses text into plain values, and ``jsonpb``, which converts these to messages.

- Plain values: ``values``, ``json_path``, ``column_path``. Settings files: ``config_file``. ``yaml_limits``
  refuses deep nesting and many aliases.
- Typed messages: ``answers`` writes them as Kubernetes does, ``presence`` compares them, and ``utf8`` checks their
  strings. ``answer_texts``, ``answer_messages`` and ``field_sets`` write answers quickly, from the encoded message.
- Objects that are stored as JSON: ``unstructured``; their protobuf form: ``messages``, ``originals``, ``envelope``.
- Schemas: ``schema`` reads them, and ``structural`` and ``formats`` apply them. Kubernetes' own are in the archive
  kubernetes.zip.
"""
