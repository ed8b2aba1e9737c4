apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tallystick-worker
spec:
  secretName: tallystick-worker-tls
  issuerRef: {kind: Issuer, name: tallystick}
  commonName: tallystick-worker
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, client auth]
  dnsNames:
    - worker.client.tallystick
