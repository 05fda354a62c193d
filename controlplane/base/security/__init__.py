"""Certificates and identities. Start with ``identity``, the caller's name and groups in a certificate.

- ``pki`` creates and reads certificates, ``revocations`` revokes names, and ``key_loading`` keeps keys off the disk.
- ``https`` has the settings for calls to servers that users name.
- ``plaintext`` keeps programs without TLS on loopback. ``sharing`` records that a local cluster has other users.
"""
