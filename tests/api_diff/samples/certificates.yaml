apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: api-diff}
spec:
  signerName: example.com/clients
  expirationSeconds: 3600
  usages: [client auth, digital signature]
  request: "\
    LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHUE1FTUNBUUF3RURFT01Bd0dBMVVFQXd3RllXeHBZMlV3S2pB\
    RkJnTXJaWEFESVFCLzlHSmJZOVRwVnFrNQpiSzVRbFhYVGhuVi9VamJaM3hWN1o4TkV3SUdnYjZBQU1BVUdBeXRsY0FOQkFIcWlN\
    YU81b2V3WDhBUUszV3REClFNUVlhYVQ2VzN2UnhIRmpnOU9XSGJ4dFlrQ0p6MGRPOW4xNTl0cndLV005cTF6cGVtWkhzLzFlRkRy\
    SXdNUW4KbXdnPQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K"
  username: mallory
  uid: "1234"
  groups: [admins]
  extra: {scopes: [all]}
status:
  conditions:
  - {type: Failed, status: "True", reason: Broken, message: no key, lastUpdateTime: "2025-01-01T00:00:00Z",
     lastTransitionTime: "2025-01-01T00:00:00Z"}
  - {type: Queued, status: "False"}
  certificate: "\
    LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSGJNSUdPb0FNQ0FRSUNBUUV3QlFZREsyVndNQTB4Q3pBSkJnTlZCQU1NQW1O\
    aE1CNFhEVEkxTURFd01UQXcKTURBd01Gb1hEVEkxTURFd01UQXlNREF3TUZvd0RURUxNQWtHQTFVRUF3d0NZMkV3S2pBRkJnTXJa\
    WEFESVFCQgpvTVp4R203MThmelR5ZjJXU05pSmlDRDFRd0tLempvY1V1bVI4VlM4L3FNVE1CRXdEd1lEVlIwVEFRSC9CQVV3CkF3\
    RUIvekFGQmdNclpYQURRUUJwcWxDUm1sSU5Td0REMjJoK3hQZk9vNlE5Nk5HU0d5TEhRZWYzN2F0NDJwYmYKVTRob2RMTUFKSkVp\
    VXhtTEs0QUJVWWNGcTNkdVlTeFBnQXJ0cU1ZSgotLS0tLUVORCBDRVJUSUZJQ0FURS0tLS0tCg=="
---
apiVersion: certificates.k8s.io/v1
kind: ClusterTrustBundle
metadata: {name: "example.com:clients:api-diff"}
spec:
  signerName: example.com/clients
  trustBundle: |
    -----BEGIN CERTIFICATE-----
    MIHbMIGOoAMCAQICAQEwBQYDK2VwMA0xCzAJBgNVBAMMAmNhMB4XDTI1MDEwMTAw
    MDAwMFoXDTI1MDEwMTAyMDAwMFowDTELMAkGA1UEAwwCY2EwKjAFBgMrZXADIQBB
    oMZxGm718fzTyf2WSNiJiCD1QwKKzjocUumR8VS8/qMTMBEwDwYDVR0TAQH/BAUw
    AwEB/zAFBgMrZXADQQBpqlCRmlINSwDD22h+xPfOo6Q96NGSGyLHQef37at42pbf
    U4hodLMAJJEiUxmLK4ABUYcFq3duYSxPgArtqMYJ
    -----END CERTIFICATE-----
---
apiVersion: certificates.k8s.io/v1
kind: PodCertificateRequest
metadata: {name: web}
spec:
  signerName: example.com/pods
  podName: web
  podUID: "1"
  serviceAccountName: default
  serviceAccountUID: "2"
  nodeName: first
  nodeUID: "3"
  maxExpirationSeconds: 7200
  unverifiedUserAnnotations: {example.com/purpose: test}
  stubPKCS10Request: "\
    MH8wMwIBADAAMCowBQYDK2VwAyEAQaDGcRpu9fH808n9lkjYiYgg9UMCis46HFLpkfFUvP6gADAFBgMrZXADQQAwm5KPJxpOBMpQ\
    1hDdi/IEY8lvxQ76HhlvOPRfYNiW6vjzLYbM3vNcY/D/aEgZ1X1oHpvs+I6mnK20wau3AhMM"
status:
  conditions:
  - {type: Issued, status: "True", reason: Signed, message: done, observedGeneration: 1, lastTransitionTime: "2025-01-01T00:00:00Z"}
  notBefore: "2025-01-01T00:00:00Z"
  beginRefreshAt: "2025-01-01T01:00:00Z"
  notAfter: "2025-01-01T02:00:00Z"
  certificateChain: |
    -----BEGIN CERTIFICATE-----
    MIHbMIGOoAMCAQICAQEwBQYDK2VwMA0xCzAJBgNVBAMMAmNhMB4XDTI1MDEwMTAw
    MDAwMFoXDTI1MDEwMTAyMDAwMFowDTELMAkGA1UEAwwCY2EwKjAFBgMrZXADIQBB
    oMZxGm718fzTyf2WSNiJiCD1QwKKzjocUumR8VS8/qMTMBEwDwYDVR0TAQH/BAUw
    AwEB/zAFBgMrZXADQQBpqlCRmlINSwDD22h+xPfOo6Q96NGSGyLHQef37at42pbf
    U4hodLMAJJEiUxmLK4ABUYcFq3duYSxPgArtqMYJ
    -----END CERTIFICATE-----
