# Three nodes and a gateway on one host, without passwords: docker compose up --build --wait
# RAFTQ_ALLOW_OPEN is safe only while the ports are published on loopback, and no other container joins the network.
name: raftq

x-container: &container
  image: raftq:0.10.0
  pull_policy: never
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  ulimits:
    nofile: 65536
    # A core dump would hold keys and passwords.
    core: 0

x-node: &node
  <<: *container
  command:
    - node
    - --seeds=n1,n2,n3
    - --data=/var/lib/raftq/data
    - --listen=0.0.0.0:7400
    - --admin-listen=0.0.0.0:7600
    - --election-timeout=1s
  # No node may depend on another's health: they become ready together.
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7600/health/ready')"]
    interval: 5s
    timeout: 5s
    start_period: 10m

services:
  n1:
    <<: *node
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    environment: {RAFTQ_NAME: n1, RAFTQ_ALLOW_OPEN: "1"}
    volumes: ["n1:/var/lib/raftq"]
    ports: ["127.0.0.1:7400:7400"]
  n2:
    <<: *node
    environment: {RAFTQ_NAME: n2, RAFTQ_ALLOW_OPEN: "1"}
    volumes: ["n2:/var/lib/raftq"]
    ports: ["127.0.0.1:7401:7400"]
  n3:
    <<: *node
    environment: {RAFTQ_NAME: n3, RAFTQ_ALLOW_OPEN: "1"}
    volumes: ["n3:/var/lib/raftq"]
    ports: ["127.0.0.1:7402:7400"]
  gateway:
    <<: *container
    command: [gateway, "--listen=0.0.0.0:9324"]
    environment:
      RAFTQ_URL: raftq://n1,n2,n3
      RAFTQ_ALLOW_OPEN: "1"
    depends_on:
      n1: {condition: service_healthy}
    ports: ["127.0.0.1:9324:9324"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9324/health/ready')"]
      interval: 5s
      timeout: 5s
      start_period: 10m

volumes:
  n1:
  n2:
  n3:
