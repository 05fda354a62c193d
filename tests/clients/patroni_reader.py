"""Reads a key with Patroni's own client, which refuses a member whose term is older than one that it has seen.

Usage: python patroni_reader.py KEY LAST-VALUE CURRENT-MEMBER OTHER-MEMBER

The program reads from the other member, prints "connected", and waits for a line. It then learns the term from the
current member, and prints "ready". After that it asks the other member until that answers with the last value. It
prints each value that Patroni accepted, and "refused" for each other answer.
"""

import base64
import logging
import sys

import etcd
from patroni.dcs.etcd import DnsCachingResolver
from patroni.dcs.etcd3 import Etcd3Client

key, last, current, other = sys.argv[1:]
logging.disable()
hosts = [f"http://{other}", f"http://{current}"]
settings = {"hosts": hosts, "use_proxies": True, "protocol": "http", "retry_timeout": 30}
client = Etcd3Client(settings, DnsCachingResolver())
client.set_base_uri(f"http://{other}")
client.range(key)
print("connected", flush=True)
input()
client.set_base_uri(f"http://{current}")
client.range(key)
print("ready", flush=True)
value = None
while value != last:
    client.set_base_uri(f"http://{other}")
    try:
        value = base64.b64decode(client.range(key)["kvs"][0]["value"]).decode()
        print(value)
    except etcd.EtcdException:
        print("refused")
