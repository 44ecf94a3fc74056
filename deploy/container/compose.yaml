# A demonstration on one machine: three nodes with the starter policy, HAProxy, a sink for all mail, and Prometheus. Do not use
# it for mail that matters, because all copies are on one disk. In this directory, run:
#
#   docker compose up --build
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
    # The node runs. Whether it can take mail, which needs a majority, is the balancer's question.
    test: ["CMD", "ppswd", "health"]
    interval: 10s
    timeout: 5s
    retries: 6
    start_period: 30s
  depends_on: [sink]
  networks: [mail]

x-environment: &environment
  PPSW_PEER: ppsw-1 ppsw-2 ppsw-3
  # Only if all peers say that they have no cluster. So a node that has lost its volume joins the others again.
  PPSW_FOUND: "yes"
  PPSW_CONFIG: /usr/share/doc/ppswitch/examples/starter
  PPSW_PROXY_FROM: 172.30.25.10/32
  PPSW_LOG_STDOUT: text

services:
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
    volumes: ["data-1:/var/lib/ppswd", "credentials:/run/ppswd", "./ppswd.toml:/etc/ppswd/ppswd.toml:ro,z"]

  ppsw-2:
    <<: *node
    environment:
      <<: *environment
      PPSW_NAME: ppsw-2.example.org
    volumes: ["data-2:/var/lib/ppswd", "credentials:/run/ppswd", "./ppswd.toml:/etc/ppswd/ppswd.toml:ro,z"]

  ppsw-3:
    <<: *node
    environment:
      <<: *environment
      PPSW_NAME: ppsw-3.example.org
    volumes: ["data-3:/var/lib/ppswd", "credentials:/run/ppswd", "./ppswd.toml:/etc/ppswd/ppswd.toml:ro,z"]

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
    networks: [mail]

networks:
  mail:
    ipam:
      config:
        # The nodes must know the addresses of their balancer and their resolver. All other containers get one from ip_range.
        - subnet: 172.30.25.0/24
          ip_range: 172.30.25.128/25

volumes:
  data-1: {}
  data-2: {}
  data-3: {}
  credentials: {}
  prometheus: {}
