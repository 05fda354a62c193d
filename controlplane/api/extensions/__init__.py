"""The rules for users' extensions of the API: custom resources, webhooks and admission policies.

Start with ``custom_resources``, which derives the served kinds from a CustomResourceDefinition.

- Custom resources: ``custom_schema`` validates a definition's schema, ``custom_objects`` the objects, and
  ``custom_rules`` has their CEL rules. ``conversion_review`` has the messages of conversion webhooks.
- Admission: ``admission_match`` matches webhooks and has their messages, and ``admission_policy`` evaluates policies.
- ``webhook_client`` has the parts that both kinds of webhooks share.

The calls are made in ``api.admission`` and ``api.stored.conversion``.
"""
