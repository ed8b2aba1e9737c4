apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tallystick
spec:
  replicas: 3
  serviceName: tallystick-nodes
  # No pod is ready before a majority runs.
  podManagementPolicy: Parallel
  # A margin beyond readiness, which waits until the other nodes reach a restarted pod. Kubernetes 1.33 ignores it.
  minReadySeconds: 35
  selector:
    matchLabels:
      app.kubernetes.io/name: tallystick
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tallystick
        app.kubernetes.io/component: node
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: tallystick
                  app.kubernetes.io/component: node
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: tallystick
              app.kubernetes.io/component: node
      containers:
        - name: tallystick
          image: tallystick:local
          args: [serve]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          envFrom:
            - configMapRef: {name: tallystick}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: tallystick-nodes.$(NAMESPACE).svc
            - name: TALLYSTICK_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # A restored cluster has a new id, and so a folder beside the old data.
            - name: TALLYSTICK_DATA_FOLDER
              value: /var/lib/tallystick/$(TALLYSTICK_CLUSTER_ID)
            # These form the cluster. Further pods join it.
            - name: TALLYSTICK_MEMBERS
              value: >-
                tallystick-0=tallystick-0.$(DOMAIN):7421,tallystick-0.$(DOMAIN):7420
                tallystick-1=tallystick-1.$(DOMAIN):7421,tallystick-1.$(DOMAIN):7420
                tallystick-2=tallystick-2.$(DOMAIN):7421,tallystick-2.$(DOMAIN):7420
            - {name: TALLYSTICK_AUTO_JOIN, value: "true"}
            - {name: TALLYSTICK_ADVERTISE_CLIENT, value: "$(TALLYSTICK_NODE_ID).$(DOMAIN):7420"}
            - {name: TALLYSTICK_ADVERTISE_PEER, value: "$(TALLYSTICK_NODE_ID).$(DOMAIN):7421"}
            - {name: TALLYSTICK_CLIENT_ADDRESS, value: "0.0.0.0:7420"}
            - {name: TALLYSTICK_PEER_ADDRESS, value: "0.0.0.0:7421"}
            - {name: TALLYSTICK_HTTP_ADDRESS, value: "0.0.0.0:7422"}
            - {name: TALLYSTICK_HEALTH_ADDRESS, value: "0.0.0.0:7423"}
            - {name: TALLYSTICK_CLIENT_FRAMES_ADDRESS, value: "0.0.0.0:7424"}
            - {name: TALLYSTICK_PEER_FRAMES_ADDRESS, value: "0.0.0.0:7425"}
            - {name: TALLYSTICK_TLS_CA, value: /etc/tallystick/ca.crt}
            - {name: TALLYSTICK_TLS_CERT, value: /etc/tallystick/tls.crt}
            - {name: TALLYSTICK_TLS_KEY, value: /etc/tallystick/tls.key}
            # Through the Service, a client's second connection could reach another pod.
            - {name: TALLYSTICK_ADVERTISE_CLIENT_FRAMES, value: "$(TALLYSTICK_NODE_ID).$(DOMAIN):7424"}
            # For the command line inside the pod.
            - name: TALLYSTICK_ENDPOINTS
              value: tallystick-0.$(DOMAIN):7420,tallystick-1.$(DOMAIN):7420,tallystick-2.$(DOMAIN):7420
          ports:
            - {name: client, containerPort: 7420}
            - {name: peer, containerPort: 7421}
            - {name: http, containerPort: 7422}
            - {name: health, containerPort: 7423}
            - {name: client-frames, containerPort: 7424}
            - {name: peer-frames, containerPort: 7425}
          # A node doesn't answer while it opens its data, which takes longest when it converts a format.
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, 'tallystick member transfer-leadership --from "$TALLYSTICK_NODE_ID"']
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tallystick}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/tallystick, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: tls, secret: {secretName: tallystick-nodes-tls}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
