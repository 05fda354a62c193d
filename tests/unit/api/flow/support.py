"""Callers, requests and a flow control whose clock a test moves."""

import asyncio

from controlplane.api.flow.control import FlowControl
from controlplane.api.flow.schemas import Configuration
from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.users import Attributes, UserInfo, user_named
from controlplane.pb.k8s.flowcontrol_v1_pb2 import FlowSchema, PriorityLevelConfiguration

ADMIN = UserInfo("admin", ("system:masters", "system:authenticated"))
NOISY, POLITE = (user_named(f"system:serviceaccount:apps:{name}") for name in ("noisy", "polite"))
LIST = Attributes("list", resource="pods")
GET = Attributes("get", resource="pods", namespace="apps", name="web")
PATCH = GET._replace(verb="patch")
RENEW = Attributes("update", "coordination.k8s.io", "leases", namespace="apps", name="leader")


def read(message, name, spec):
    MessageReader().read({"metadata": {"name": name, "uid": f"uid-{name}"}, "spec": spec}, message)
    return message


def schema(name, level, subject, precedence=1000, **rule):
    resources = {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": True}
    spec = {
        "priorityLevelConfiguration": {"name": level},
        "matchingPrecedence": precedence,
        "distinguisherMethod": {"type": "ByUser"},
        "rules": [{"subjects": [subject], "resourceRules": [resources], **rule}],
    }
    return read(FlowSchema(), name, spec)


def slowed_down(**limited):
    """A configuration that gives the noisy account a priority level of its own."""
    account = {"kind": "ServiceAccount", "serviceAccount": {"namespace": "apps", "name": "noisy"}}
    level = read(PriorityLevelConfiguration(), "slow", {"type": "Limited", "limited": limited})
    urls = [{"verbs": ["*"], "nonResourceURLs": ["*"]}]
    return Configuration([schema("noisy", "slow", account, nonResourceRules=urls)], [level])


class Replica:
    """Sends requests, which execute until the test ends them."""

    def __init__(self):
        self.clock = ManualClock()
        self.history_grows_too_fast = False
        self.flow = FlowControl(self.clock, SeededRand(1), lambda: self.history_grows_too_fast)
        self.requests = []

    def send(self, user, operation, count=1, body_bytes=0, timeout_s=None):
        request_class = self.flow.classify(user, operation)
        sent = [asyncio.create_task(self.flow.enter(request_class, body_bytes, timeout_s)) for _ in range(count)]
        self.requests += sent
        return sent

    async def settle(self, iterations=400):
        for _ in range(iterations):
            await asyncio.sleep(0)

    async def close(self):
        for request in self.requests:
            request.cancel()
        for result in await asyncio.gather(*self.requests, return_exceptions=True):
            if not isinstance(result, BaseException):
                result.close()


def started(requests):
    return [one.result() for one in requests if one.done() and not one.cancelled() and one.exception() is None]


def refused(requests):
    return [one.exception() for one in requests if one.done() and not one.cancelled() and one.exception() is not None]
