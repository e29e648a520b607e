# Like compose.yaml, for stdio servers with durable state:
#
#   docker compose -f deploy/compose-state.yaml up
#
# A node finds its saved state by its name, so each has a fixed host name and a volume. To add a node, copy a service and its
# volume instead of using `--scale`. `docker compose down` keeps the state; `down --volumes` deletes it.

x-node: &node
  image: ringway:0.5.0
  environment:
    RINGWAY_SECRET: ${RINGWAY_SECRET:?see compose.yaml; use the same secret each time}
    RINGWAY_DRAIN_TIMEOUT: ${DRAIN_MINUTES:-1}m
    RINGWAY_SEEDS: ringway:7400
    RINGWAY_UPSTREAM: ${RINGWAY_UPSTREAM:-http://mcp:3001/mcp}
  networks:
    default:
      aliases: [ringway]
  ports:
    - "8080"
  read_only: true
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

  # Your MCP server in place of the demo's.
  mcp:
    image: ringway:0.5.0
    command: ["mcp-demo", "--http", "0.0.0.0:3001"]
    healthcheck:
      disable: true

networks:
  default:

volumes:
  state-a:
  state-b:
  state-c:
