# A demonstration on one machine: three nodes with the starter policy, HAProxy, a sink for all mail, and Prometheus. Do not use
# it for mail that matters, because all copies are on one disk. In this directory, run:
#
#   docker compose up --build      (or podman-compose up --build)
#   swaks --server 127.0.0.1:2525 --from you@example.net --to anna@example.edu
#
# The sink prints the message. docs/guides/containers.md#try-it-with-compose lists all ports.
name: ppswitch

x-node: &node
  image: ppswitch
  build:
    context: ../..
    dockerfile: deploy/container/Containerfile
  restart: on-failure
  # Time for a drain, if it is asked for: docker compose exec ppsw-1 /usr/lib/ppswitch/ppswd-drain stop
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]
  ulimits:
    nofile: 65536
  healthcheck:
    # Started and part of the cluster; readiness is the balancer's question. There is no curl in the image.
    test: ["CMD-SHELL", "ppswctl --address $$PPSW_ADDRESS:2590 --credentials /run/ppswd/viewer --json status >/dev/null"]
    interval: 10s
    timeout: 5s
    retries: 6
    start_period: 30s

x-environment: &environment
  PPSW_CONFIG: /usr/share/doc/ppswitch/examples/starter
  PPSW_PROXY_FROM: 172.30.25.10/32
  PPSW_PEER: 172.30.25.11:2590
  CREDENTIALS: /run/ppswd/admin

services:
  # The credentials' volume belongs to root when it is new; the nodes are not root.
  permissions:
    image: ppswitch
    user: "0:0"
    network_mode: none
    entrypoint: ["chown", "2525:2525", "/run/ppswd"]
    volumes: ["credentials:/run/ppswd"]

  # Stands in for the DNS, the mail store and the Internet. It borrows the nodes' image, which has Perl.
  sink:
    image: ppswitch
    entrypoint: ["perl", "/usr/local/bin/sink"]
    restart: on-failure
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    sysctls:
      net.ipv4.ip_unprivileged_port_start: 0
    environment:
      SINK_ADDRESS: 172.30.25.20
    volumes: ["./sink:/usr/local/bin/sink:ro,z"]
    networks:
      mail: { ipv4_address: 172.30.25.20 }

  ppsw-1:
    <<: *node
    environment:
      <<: *environment
      PPSW_NAME: ppsw-1.example.org
      PPSW_ADDRESS: 172.30.25.11
      PPSW_FOUND: "yes"
    volumes: ["data-1:/var/lib/ppswd", "credentials:/run/ppswd", "./ppswd.toml:/etc/ppswd/ppswd.toml:ro,z"]
    depends_on:
      permissions: { condition: service_completed_successfully }
      sink: { condition: service_started }
    networks:
      mail: { ipv4_address: 172.30.25.11 }

  ppsw-2:
    <<: *node
    environment:
      <<: *environment
      PPSW_NAME: ppsw-2.example.org
      PPSW_ADDRESS: 172.30.25.12
    volumes: ["data-2:/var/lib/ppswd", "credentials:/run/ppswd", "./ppswd.toml:/etc/ppswd/ppswd.toml:ro,z"]
    depends_on:
      ppsw-1: { condition: service_healthy }
    networks:
      mail: { ipv4_address: 172.30.25.12 }

  ppsw-3:
    <<: *node
    environment:
      <<: *environment
      PPSW_NAME: ppsw-3.example.org
      PPSW_ADDRESS: 172.30.25.13
    volumes: ["data-3:/var/lib/ppswd", "credentials:/run/ppswd", "./ppswd.toml:/etc/ppswd/ppswd.toml:ro,z"]
    depends_on:
      ppsw-1: { condition: service_healthy }
    networks:
      mail: { ipv4_address: 172.30.25.13 }

  haproxy:
    image: docker.io/library/haproxy:2.8
    restart: on-failure
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro,z"]
    ports:
      - 127.0.0.1:2525:2525
      - 127.0.0.1:2526:2526
      - 127.0.0.1:2587:2587
      - 127.0.0.1:8404:8404
    networks:
      mail: { ipv4_address: 172.30.25.10 }

  prometheus:
    image: docker.io/prom/prometheus:v2.53.0
    restart: on-failure
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ../prometheus/rules.yml:/etc/prometheus/ppswitch.yml:ro,z
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]
    networks:
      mail: { ipv4_address: 172.30.25.30 }

networks:
  mail:
    ipam:
      config:
        # ppswd's addresses are fixed: they are in the state of the cluster.
        - subnet: 172.30.25.0/24

volumes:
  data-1: {}
  data-2: {}
  data-3: {}
  credentials: {}
  prometheus: {}
