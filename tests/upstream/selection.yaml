features: [NetworkPolicy]
left out: {}
known failures: {}
