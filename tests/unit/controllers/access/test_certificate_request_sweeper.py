"""PodCertificateRequests do not accumulate."""

from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.certificates_v1_pb2 import PodCertificateRequest
from tests.unit.controllers.real_api_support import replica
from tests.unit.rest.certificate_kinds_support import request


async def test_a_request_is_deleted_after_a_quarter_of_an_hour() -> None:
    async with replica() as r:
        await r.client.apply(request())
        for minutes, left in ((0, 1), (14, 1), (1, 0)):
            r.clock.advance(60 * minutes)
            await r.live(0.3)
            assert len((await r.client.list(info_of(PodCertificateRequest).as_type)).items) == left
