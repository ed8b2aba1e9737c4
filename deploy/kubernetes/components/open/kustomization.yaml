# Removes TLS, and with it the access rules: every pod that the NetworkPolicy lets in can read and change all data.
# List this after all other components.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: tallystick
    behavior: merge
    literals: [TALLYSTICK_INSECURE=true]
patches:
  - target: {kind: Certificate, name: tallystick-(nodes|backup|operator|worker)}
    patch: |
      apiVersion: cert-manager.io/v1
      kind: Certificate
      metadata: {name: any}
      $patch: delete
  - target: {kind: StatefulSet, name: tallystick}
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: tallystick}
      spec:
        template:
          spec:
            containers:
              - name: tallystick
                env:
                  - {name: TALLYSTICK_TLS_CA, $patch: delete}
                  - {name: TALLYSTICK_TLS_CERT, $patch: delete}
                  - {name: TALLYSTICK_TLS_KEY, $patch: delete}
                volumeMounts: [{mountPath: /etc/tallystick, $patch: delete}]
            volumes: [{name: tls, $patch: delete}]
  - target: {kind: CronJob, name: tallystick-backup}
    patch: |
      apiVersion: batch/v1
      kind: CronJob
      metadata: {name: tallystick-backup}
      spec:
        jobTemplate:
          spec:
            template:
              spec:
                containers:
                  - name: tallystick
                    env:
                      - {name: TALLYSTICK_TLS_CA, $patch: delete}
                      - {name: TALLYSTICK_TLS_CERT, $patch: delete}
                      - {name: TALLYSTICK_TLS_KEY, $patch: delete}
                    volumeMounts: [{mountPath: /etc/tallystick, $patch: delete}]
                volumes: [{name: tls, $patch: delete}]
  - target: {kind: Job, name: tallystick-restore}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata: {name: tallystick-restore}
      spec:
        template:
          spec:
            containers:
              - name: tallystick
                env:
                  - {name: TALLYSTICK_TLS_CA, $patch: delete}
                  - {name: TALLYSTICK_TLS_CERT, $patch: delete}
                  - {name: TALLYSTICK_TLS_KEY, $patch: delete}
                volumeMounts: [{mountPath: /etc/tallystick, $patch: delete}]
            volumes: [{name: tls, $patch: delete}]
  - target: {kind: Deployment, name: tallystick-worker}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: tallystick-worker}
      spec:
        template:
          spec:
            containers:
              - name: worker
                env:
                  - {name: TALLYSTICK_TLS_CA, $patch: delete}
                  - {name: TALLYSTICK_TLS_CERT, $patch: delete}
                  - {name: TALLYSTICK_TLS_KEY, $patch: delete}
                volumeMounts: [{mountPath: /etc/tallystick, $patch: delete}]
            volumes: [{name: tls, $patch: delete}]
