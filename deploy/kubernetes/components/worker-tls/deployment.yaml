apiVersion: apps/v1
kind: Deployment
metadata:
  name: tallystick-worker
spec:
  template:
    spec:
      containers:
        - name: worker
          env:
            - {name: TALLYSTICK_TLS_CA, value: /etc/tallystick/ca.crt}
            - {name: TALLYSTICK_TLS_CERT, value: /etc/tallystick/tls.crt}
            - {name: TALLYSTICK_TLS_KEY, value: /etc/tallystick/tls.key}
          volumeMounts:
            - {name: tls, mountPath: /etc/tallystick, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: tallystick-worker-tls}}
