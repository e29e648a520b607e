# Three nodes that run a stdio server at /memory, and keep a knowledge graph for each user. Build the image with
# deploy/package, then run:
#
#   echo "RINGWAY_SECRET=$(docker run --rm ringway:0.9.0 secret)" > deploy/.env
#   docker run --rm ringway:0.9.0 api-key ann >> deploy/api-keys      # shows Ann's key once
#   docker compose -f deploy/compose-state.yaml up
#
# The servers' sandbox needs Linux 6.7 or later with Landlock. compose.yaml explains the ports and DRAIN_MINUTES.
#
# A node finds its saved state by its name, so each has a fixed host name and a volume. To add a node, copy a service and its
# volume instead of using `--scale`. `docker compose down` keeps the state; `down --volumes` deletes it.

x-node: &node
  image: ringway-runtimes:0.9.0
  environment:
    RINGWAY_SECRET: ${RINGWAY_SECRET:?see the head of this file; use the same secret each time}
    RINGWAY_DRAIN_TIMEOUT: ${DRAIN_MINUTES:-1}m
    RINGWAY_SEEDS: ringway:7400
    RINGWAY_UPSTREAM: ${RINGWAY_UPSTREAM:-}     # an optional HTTP server at /mcp
    RINGWAY_AUTH: '{ api_keys = "/run/secrets/api-keys" }'
    RINGWAY_ROUTE: >-
      [{ path = "/memory",
      command = ["npx", "-y", "@modelcontextprotocol/server-memory"],
      env = { MEMORY_FILE_PATH = "{state}/graph.jsonl" },
      state = "caller",
      serial_calls = true }]
  secrets: [api-keys]
  networks:
    default:
      aliases: [ringway]
  ports:
    - "8080"
  read_only: true
  tmpfs: ["/tmp:exec,mode=1777"]      # for npm's cache
  stop_grace_period: ${DRAIN_MINUTES:-1}m10s

services:
  ringway-a:
    <<: *node
    hostname: ringway-a
    volumes: ["state-a:/var/lib/ringway"]
  ringway-b:
    <<: *node
    hostname: ringway-b
    volumes: ["state-b:/var/lib/ringway"]
  ringway-c:
    <<: *node
    hostname: ringway-c
    volumes: ["state-c:/var/lib/ringway"]

secrets:
  api-keys:
    file: ./api-keys

networks:
  default:

volumes:
  state-a:
  state-b:
  state-c:
