# Three nodes with TLS and enforced access rules, and a daily backup: docs/operations/kubernetes.md
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: tallystick
resources:
  - statefulset.yaml
  - certificates.yaml
  - services.yaml
  - disruption-budget.yaml
  - network-policy.yaml
  - backup.yaml
configMapGenerator:
  - name: tallystick
    literals:
      - TALLYSTICK_CLUSTER_ID=tallystick
      - TALLYSTICK_ACCESS_ADMINS=operator
      - BACKUP_TARGET=/var/backups/tallystick
      - BACKUP_MAX_AGE=14d
