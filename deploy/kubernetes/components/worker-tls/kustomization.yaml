# A certificate with the name `worker`. List this after the components `tls` and `worker`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [certificate.yaml]
patches:
  - path: deployment.yaml
