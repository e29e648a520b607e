# Three nodes in front of an MCP server. Build the image with deploy/package, then run:
#
#   export RINGWAY_SECRET=$(docker run --rm ringway:0.9.0 secret)
#   docker compose -f deploy/compose.yaml up --scale ringway=3
#
# Other containers use http://ringway:8080/mcp, which resolves to all nodes. `docker compose ps` shows each node's port on
# the host. `--scale ringway=5` adds two nodes. Scaling down drains the removed nodes, and their sessions move to the others.
#
# DRAIN_MINUTES, a whole number, is how long a stopping node may wait for its calls. It also sets the grace period.

services:
  ringway:
    image: ringway:0.9.0
    environment:
      RINGWAY_SECRET: ${RINGWAY_SECRET:?see the head of this file}
      RINGWAY_DRAIN_TIMEOUT: ${DRAIN_MINUTES:-1}m
      RINGWAY_SEEDS: ringway:7400
      RINGWAY_UPSTREAM: ${RINGWAY_UPSTREAM:-http://mcp:3001/mcp}
    ports:
      - "8080"
    volumes:
      - /var/lib/ringway      # saved state, until `docker compose down`; compose-state.yaml keeps it longer
    read_only: true
    stop_grace_period: ${DRAIN_MINUTES:-1}m10s

  # Your MCP server in place of the demo's.
  mcp:
    image: ringway:0.9.0
    command: ["mcp-demo", "--http", "0.0.0.0:3001"]
    healthcheck:
      disable: true
