# Three containers, each with its own volume; see docs/containers.md.
# Set IOTDB_ADMIN_PASSWORD and IOTDB_CLUSTER_SECRET in deploy/.env, then:
#   docker compose -f deploy/compose.yaml up -d --build
#   docker compose -f deploy/compose.yaml exec node1 iotdb nodetool status
# All ports are published on the host's loopback interface only. Read docs/security.md before you change that.
# Give clients all three client ports, 55560 to 55562. The nodes do not announce their names, which only Compose resolves.
name: iotdb

x-node: &node
  # Compose gives each service its own image. With a shared tag, its parallel builds could collide.
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  # Docker cannot exempt an exit code from restarts, so a removed node idles instead (--idle-if-refused).
  restart: unless-stopped
  environment:
    IOTDB_ADMIN_PASSWORD: ${IOTDB_ADMIN_PASSWORD:?put the password of root into deploy/.env, see docs/containers.md}
    IOTDB_CLUSTER_SECRET: ${IOTDB_CLUSTER_SECRET:?put a random text into deploy/.env, see docs/containers.md}
  stop_grace_period: 1m
  mem_limit: ${IOTDB_MEMORY:-2g}
  ulimits:
    nofile: 65535

# Each node uses its service name as its address. All nodes have the same seed list.
x-seeds: &seeds node1:9003:40010:55560,node2:9003:40010:55560,node3:9003:40010:55560

# Nodes per container, a number or auto. They share its published ports and its memory; allow 1 GiB for each.
x-processes: &processes ${IOTDB_PROCESSES:-1}

services:
  node1:
    <<: *node
    hostname: node1
    command: [node, -cluster_rpc_ip, node1, -default_replica_num, "3", -seed_nodes, *seeds, --processes, *processes,
              --idle-if-refused]
    ports: ["127.0.0.1:55560:55560", "127.0.0.1:18080:18080", "127.0.0.1:11883:1883", "127.0.0.1:18086:8086",
            "127.0.0.1:15432:5432"]
    volumes: ["node1:/var/lib/iotdb"]
  node2:
    <<: *node
    hostname: node2
    command: [node, -cluster_rpc_ip, node2, -default_replica_num, "3", -seed_nodes, *seeds, --processes, *processes,
              --idle-if-refused]
    ports: ["127.0.0.1:55561:55560", "127.0.0.1:18081:18080", "127.0.0.1:11884:1883", "127.0.0.1:18087:8086",
            "127.0.0.1:15433:5432"]
    volumes: ["node2:/var/lib/iotdb"]
  node3:
    <<: *node
    hostname: node3
    command: [node, -cluster_rpc_ip, node3, -default_replica_num, "3", -seed_nodes, *seeds, --processes, *processes,
              --idle-if-refused]
    ports: ["127.0.0.1:55562:55560", "127.0.0.1:18082:18080", "127.0.0.1:11885:1883", "127.0.0.1:18088:8086",
            "127.0.0.1:15434:5432"]
    volumes: ["node3:/var/lib/iotdb"]

volumes:
  node1:
  node2:
  node3:
