# Three nodes on one machine, without TLS: docs/operations/containers.md
name: tallystick

x-settings: &settings
  TALLYSTICK_CLUSTER_ID: ${CLUSTER_ID:-tallystick}
  # A restored cluster has a new id, and so a folder beside the old data.
  TALLYSTICK_DATA_FOLDER: /var/lib/tallystick/${CLUSTER_ID:-tallystick}
  TALLYSTICK_MEMBERS: a=node-a:7421,node-a:7420 b=node-b:7421,node-b:7420 c=node-c:7421,node-c:7420
  TALLYSTICK_AUTO_JOIN: "true"
  # Without TLS, any other container in the network could join.
  TALLYSTICK_AUTO_JOIN_LISTED_ONLY: "true"
  TALLYSTICK_INSECURE: "true"
  TALLYSTICK_CLIENT_ADDRESS: 0.0.0.0:7420
  TALLYSTICK_PEER_ADDRESS: 0.0.0.0:7421
  TALLYSTICK_HTTP_ADDRESS: 0.0.0.0:7422
  TALLYSTICK_HEALTH_ADDRESS: 0.0.0.0:7423
  TALLYSTICK_CLIENT_FRAMES_ADDRESS: 0.0.0.0:7424
  TALLYSTICK_PEER_FRAMES_ADDRESS: 0.0.0.0:7425
  # For the command line inside the containers.
  TALLYSTICK_ENDPOINTS: node-a:7420,node-b:7420,node-c:7420

x-node: &node
  image: tallystick:local
  pull_policy: never
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  # Each client needs up to two open files, and many engines allow only 1,024.
  ulimits:
    nofile: {soft: 65536, hard: 65536}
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

services:
  node-a:
    <<: *node
    environment:
      <<: *settings
      TALLYSTICK_NODE_ID: a
    ports: ["127.0.0.1:7420:7420"]
    volumes: ["data-a:/var/lib/tallystick", "backups:/var/backups/tallystick"]
  node-b:
    <<: *node
    environment:
      <<: *settings
      TALLYSTICK_NODE_ID: b
    ports: ["127.0.0.1:7430:7420"]
    volumes: ["data-b:/var/lib/tallystick", "backups:/var/backups/tallystick"]
  node-c:
    <<: *node
    environment:
      <<: *settings
      TALLYSTICK_NODE_ID: c
    ports: ["127.0.0.1:7440:7420"]
    volumes: ["data-c:/var/lib/tallystick", "backups:/var/backups/tallystick"]

volumes:
  data-a:
  data-b:
  data-c:
  backups:
