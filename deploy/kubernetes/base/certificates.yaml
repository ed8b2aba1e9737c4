# All pods of a StatefulSet mount the same Secret, so one certificate names all nodes.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tallystick-nodes
spec:
  secretName: tallystick-nodes-tls
  issuerRef: {kind: Issuer, name: tallystick}
  commonName: tallystick-nodes
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - tallystick-0.node.tallystick
    - tallystick-1.node.tallystick
    - tallystick-2.node.tallystick
    - tallystick-3.node.tallystick
    - tallystick-4.node.tallystick
    - tallystick-5.node.tallystick
    - tallystick-6.node.tallystick
    - tallystick
    # For kubectl port-forward.
    - localhost
    # These contain the namespace, before "svc".
    - tallystick.tallystick.svc
    - "*.tallystick-nodes.tallystick.svc"
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tallystick-backup
spec:
  secretName: tallystick-backup-tls
  issuerRef: {kind: Issuer, name: tallystick}
  commonName: tallystick-backup
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, client auth]
  dnsNames:
    - backup.client.tallystick
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tallystick-operator
spec:
  secretName: tallystick-operator-tls
  issuerRef: {kind: Issuer, name: tallystick}
  commonName: tallystick-operator
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, client auth]
  dnsNames:
    - operator.client.tallystick
