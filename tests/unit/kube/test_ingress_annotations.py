"""Which annotations of other controllers restrict access, and which redirect to HTTPS."""

from __future__ import annotations

import pytest

from controlplane.kube.ingress_annotations import https_redirect, restriction_of

NGINX, TRAEFIK, ALB = (f"{name}.ingress.kubernetes.io/" for name in ("nginx", "traefik", "alb"))
RESTRICTING = f"""
    {NGINX}auth-type=basic {NGINX}auth-url=http://sso {NGINX}auth-tls-secret=ca {NGINX}enable-modsecurity=true
    {NGINX}whitelist-source-range=10.0.0.0/8 {NGINX}denylist-source-range=0.0.0.0/0 {NGINX}server-snippet=deny
    ingress.kubernetes.io/auth-secret=users custom.example/auth-url=http://sso nginx.org/basic-auth-secret=users
    nginx.com/jwt-key=key nginx.org/location-snippets=deny nginx.org/policies=staff
    {TRAEFIK}router.middlewares=a@file {TRAEFIK}router.entrypoints=internal {TRAEFIK}router.tls.options=mtls@file
    haproxy.org/allow-list=10.0.0.1 haproxy.org/deny-list=10.0.0.1 haproxy.org/client-ca=ca
    haproxy-ingress.github.io/oauth=proxy haproxy-ingress.github.io/config-backend=deny
    haproxy.router.openshift.io/ip_whitelist=10.0.0.1 konghq.com/plugins=key konghq.com/methods=GET
    {ALB}inbound-cidrs=10.0.0.0/8 {ALB}scheme=internal {ALB}security-groups=sg {ALB}mutual-authentication=on
    {ALB}wafv2-acl-arn=arn {ALB}conditions.web=source-ip k8s.apisix.apache.org/blocklist-source-range=10.0.0.1
    ingress.pomerium.io/policy=allow ingress.pomerium.io/allowed_users=a zalando.org/skipper-filter=basicAuth
    appgw.ingress.kubernetes.io/use-private-ip=true {NGINX}limit-rps=5 {NGINX}backend-protocol=HTTPS
    {NGINX}ssl-passthrough=true {NGINX}proxy-ssl-verify=on {NGINX}ssl-ciphers=HIGH haproxy.org/rate-limit-requests=5
"""
HARMLESS = f"""
    {NGINX}rewrite-target=/ {NGINX}enable-global-auth=false {NGINX}whitelist-source-range=0.0.0.0/0,::/0
    {NGINX}cors-allow-headers=Authorization {NGINX}limit-whitelist=10.0.0.1 {NGINX}configuration-snippet=
    {NGINX}proxy-body-size=1m {TRAEFIK}router.entrypoints=web,websecure {ALB}auth-type=none {ALB}ssl-policy=new
    {ALB}scheme=internet-facing cert-manager.io/cluster-issuer=a kubernetes.io/tls-acme=true example.com/author=a
    helm.sh/resource-policy=keep kubectl.kubernetes.io/last-applied-configuration=auth
    kubernetes.io/ingress.allow-http=false {NGINX}backend-protocol=HTTP {NGINX}ssl-passthrough=false
"""


def annotations(text: str) -> dict[str, str]:
    return dict(one.split("=") for one in text.split())


def test_annotations_that_restrict_access_are_recognised() -> None:
    assert [one for one in RESTRICTING.split() if not restriction_of(annotations(one))] == []
    assert [one for one in HARMLESS.split() if restriction_of(annotations(one))] == []


@pytest.mark.parametrize(
    ("text", "with_certificate", "without"),
    [
        (f"{NGINX}ssl-redirect=true", True, False),
        (f"{NGINX}ssl-redirect=false", False, False),
        (f"{NGINX}ssl-redirect=false {NGINX}force-ssl-redirect=true", True, True),
        (f"{NGINX}force-ssl-redirect=true quarterdeck.dev/ssl-redirect=false", False, False),
        (f"{ALB}ssl-redirect=443", True, True),
        (f"{TRAEFIK}router.entrypoints=websecure", True, True),
        (f"{TRAEFIK}router.entrypoints=web,websecure", False, False),
        ("kubernetes.io/ingress.allow-http=false", True, True),
        ("konghq.com/protocols=https", True, True),
    ],
)
def test_common_annotations_redirect_to_https(text: str, with_certificate: bool, without: bool) -> None:
    assert https_redirect(annotations(text), {}) == (with_certificate, without)
