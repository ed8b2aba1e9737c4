apiVersion: batch/v1
kind: Job
metadata:
  name: tallystick-restore
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tallystick
        app.kubernetes.io/component: restore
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
          args:
            - restore
            - $(SOURCE)
            - --node-id=$(POD)
            - --member=$(POD)=$(POD).$(DOMAIN):7421,$(POD).$(DOMAIN):7420
            - --data-folder=/var/lib/tallystick/$(TALLYSTICK_CLUSTER_ID)
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          envFrom:
            - configMapRef: {name: tallystick}
            - secretRef: {name: tallystick-s3, optional: true}
          env:
            # The newest backup. Or name one backup, or the old data folder on the pod's volume.
            - {name: SOURCE, value: $(BACKUP_TARGET)}
            # One of the first three pods. The claim below must be that of the same pod.
            - {name: POD, value: tallystick-0}
            # As on the nodes, so that a backup without access rules gets those of a new cluster.
            - {name: TALLYSTICK_TLS_CA, value: /etc/tallystick/ca.crt}
            - {name: TALLYSTICK_TLS_CERT, value: /etc/tallystick/tls.crt}
            - {name: TALLYSTICK_TLS_KEY, value: /etc/tallystick/tls.key}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: tallystick-nodes.$(NAMESPACE).svc
          resources:
            requests: {cpu: 500m, memory: 256Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tallystick}
            - {name: backups, mountPath: /var/backups/tallystick}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/tallystick, readOnly: true}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data-tallystick-0}}
        - {name: backups, persistentVolumeClaim: {claimName: tallystick-backups}}
        - {name: tmp, emptyDir: {}}
        - {name: tls, secret: {secretName: tallystick-nodes-tls}}
