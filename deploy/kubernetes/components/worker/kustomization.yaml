# Workers for your workflows: docs/operations/workers.md
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [deployment.yaml, certificate.yaml]
configMapGenerator:
  - name: tallystick-worker
    literals: [WORKFLOWS=flows]
