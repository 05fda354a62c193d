"""Objects in the store: their keys, their encoding, lists and watches.

Start with ``objects``, which reads an object and commits a transaction.

    storage              the key and the bytes of an object
    versions             one record for each version of an object, with its encodings
    conversion           the conversion of custom resources by their webhook
    encrypted_store      a store that encrypts its values; ``encryption_at_rest`` has the ciphers and the configuration
    listing, watching    lists in pages, and watches; ``changes`` has the events of watches
    unreadable           what lists and watches do with values that cannot be decrypted or decoded
    selectors            label and field selectors
    selector_index       lists that read only the matching objects; ``postings`` is its inverted index
    shared_watches       one watch of the store for many watches of clients
    places, relocation   objects under the keys of earlier releases, and their move to Kubernetes' keys
"""
