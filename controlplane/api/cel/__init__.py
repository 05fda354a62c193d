"""The Common Expression Language, for validation rules, admission policies and device selectors.

Start with ``program``, which checks and runs an expression. ``syntax`` parses it, ``types`` has its types and values,
and ``evaluation`` evaluates its parts.

- Functions: ``functions`` declares them; ``operators``, ``library``, ``kubernetes`` and ``authorizer`` implement them.
- Objects: ``schemas`` converts those with a schema, and ``objects`` builds the results of mutations.
- Checks before an expression is stored: ``cost`` estimates the worst case, and ``devices`` checks device selectors.
"""
