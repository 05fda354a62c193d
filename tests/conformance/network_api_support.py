"""Helpers that ``test_network_api`` shares with other test files."""

SERVICE = "kubernetes.io/service-name"


def addresses(objects):
    """(address, port) of Endpoints or EndpointSlices."""
    found = set()
    for one in objects:
        for part in one.get("subsets") or ():
            found |= {(a["ip"], p["port"]) for a in part.get("addresses", ()) for p in part.get("ports", ())}
        found |= {
            (a, p["port"]) for e in one.get("endpoints") or () for a in e["addresses"] for p in one.get("ports") or ()
        }
    return found


def slices(at, name="web"):
    return at.list("endpointslices", f"{SERVICE}={name}")
