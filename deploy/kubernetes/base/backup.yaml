apiVersion: batch/v1
kind: CronJob
metadata:
  name: tallystick-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job that hangs would prevent all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            app.kubernetes.io/name: tallystick
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: tallystick
              image: tallystick:local
              args: [backup, $(BACKUP_TARGET), --remove-older-than, $(BACKUP_MAX_AGE)]
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              envFrom:
                - configMapRef: {name: tallystick}
              env:
                - {name: TALLYSTICK_ENDPOINTS, value: "tallystick:7420"}
                - {name: TALLYSTICK_TLS_CA, value: /etc/tallystick/ca.crt}
                - {name: TALLYSTICK_TLS_CERT, value: /etc/tallystick/tls.crt}
                - {name: TALLYSTICK_TLS_KEY, value: /etc/tallystick/tls.key}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
              volumeMounts:
                - {name: backups, mountPath: /var/backups/tallystick}
                - {name: tmp, mountPath: /tmp}
                - {name: tls, mountPath: /etc/tallystick, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: tallystick-backups}}
            - {name: tmp, emptyDir: {}}
            - {name: tls, secret: {secretName: tallystick-backup-tls}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: tallystick-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 50Gi}
