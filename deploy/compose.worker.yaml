# Workers beside the nodes of compose.yaml: docs/operations/workers.md
services:
  worker:
    image: tallystick-worker:local
    pull_policy: never
    command: [work, "${WORKFLOWS:-flows}", --grace=30, --health-host=127.0.0.1, --health-port=7423]
    # Keep this 30 seconds above --grace, so that the worker can hand its runs back.
    stop_grace_period: 60s
    # Compose then stops the workers before the nodes.
    depends_on: [node-a, node-b, node-c]
    environment:
      TALLYSTICK_ENDPOINTS: node-a:7420,node-b:7420,node-c:7420
    restart: unless-stopped
    init: true
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - |
          import http.client, sys
          connection = http.client.HTTPConnection("127.0.0.1:7423")
          connection.request("GET", "/readyz")
          sys.exit(connection.getresponse().status != 200)
      interval: 5s
      timeout: 5s
      start_period: 10m
