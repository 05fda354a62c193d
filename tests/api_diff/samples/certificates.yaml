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
