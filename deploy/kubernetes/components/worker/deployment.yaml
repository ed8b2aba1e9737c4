apiVersion: apps/v1
kind: Deployment
metadata:
  name: tallystick-worker
spec:
  replicas: 2
  # An old worker stops only when a new one is ready to take its runs.
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: tallystick
      app.kubernetes.io/component: worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tallystick
        app.kubernetes.io/component: worker
    spec:
      # Keep this 30 seconds above --grace, so that the worker can hand its runs back.
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: tallystick-worker:local
          args: [work, $(WORKFLOWS), --grace=30, --health-host=0.0.0.0, --health-port=7423]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          envFrom:
            - configMapRef: {name: tallystick-worker}
            - secretRef: {name: tallystick-worker, optional: true}
          env:
            - {name: TALLYSTICK_ENDPOINTS, value: "tallystick:7420"}
            - {name: TALLYSTICK_TLS_CA, value: /etc/tallystick/ca.crt}
            - {name: TALLYSTICK_TLS_CERT, value: /etc/tallystick/tls.crt}
            - {name: TALLYSTICK_TLS_KEY, value: /etc/tallystick/tls.key}
          ports:
            - {name: health, containerPort: 7423}
          # The port opens once your modules are imported.
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: health}
            timeoutSeconds: 5
            failureThreshold: 12
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/tallystick, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: tls, secret: {secretName: tallystick-worker-tls}}
