# A module that puts Ringway in front of an MCP server, in an existing Container Apps environment.
# docs/deployment.md#isolated-nodes-on-azure has an example. The module is validated, and has not been run on Azure.
#
# Terraform's state contains the cluster secret and the admin token, so keep the state private.

terraform {
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.74" }
    azapi   = { source = "Azure/azapi", version = "~> 2.0" }
    random  = { source = "hashicorp/random", version = "~> 3.6" }
  }
}

resource "random_bytes" "cluster_secret" {
  length = 32
}

resource "random_password" "admin_token" {
  length  = 40
  special = false
}

locals {
  api_keys = join("\n", var.api_keys)
  # The format of `ringway secret`: base64url without padding.
  cluster_secret = "rwsec1.${replace(replace(trimsuffix(random_bytes.cluster_secret.base64, "="), "+", "-"), "/", "_")}"

  # Ringway 0.8.0 has unsafe defaults without this edition. Only the name and tag of an image can rule out that version.
  is_after_0_8 = can(regex("^ringway(-runtimes)?:v?(0\\.(9|\\d\\d+)|[1-9]\\d*\\.\\d+)\\.", basename(var.image)))
  edition      = local.is_after_0_8 ? {} : { RINGWAY_EDITION = "2027.3" }

  settings = {
    # The replicas of an app can't reach each other, so each node serves any session from its id.
    RINGWAY_ISOLATED = "true"
    RINGWAY_UPSTREAM = var.upstream
    RINGWAY_AUTH     = "{ api_keys = \"/run/ringway/api-keys\" }"
    # The networks that Azure reserves for an environment with workload profiles, and so for its ingress.
    RINGWAY_TRUSTED_PROXIES = "100.100.0.0/17,100.100.128.0/19,100.100.160.0/19,100.100.192.0/19"
    # For the probes. The ingress does not expose this port, and its other paths need the admin token.
    RINGWAY_ADMIN      = "0.0.0.0:9400"
    RINGWAY_LOG_FORMAT = "json"
    # The replicas' grace period follows from the same variable.
    RINGWAY_DRAIN_TIMEOUT = "${var.drain_seconds}s"
    # Ringway ignores this variable. A changed secret does not start a new revision, but a changed variable does.
    API_KEYS_SHA256 = sha256(local.api_keys)
  }
}

resource "azurerm_container_app" "ringway" {
  name                         = var.name
  resource_group_name          = var.resource_group_name
  container_app_environment_id = var.environment_id
  workload_profile_name        = var.workload_profile_name
  revision_mode                = "Single"

  dynamic "identity" {
    for_each = length(var.registries) > 0 ? [1] : []
    content {
      type         = "UserAssigned"
      identity_ids = var.registries[*].identity
    }
  }

  dynamic "registry" {
    for_each = var.registries
    content {
      server   = registry.value.server
      identity = registry.value.identity
    }
  }

  ingress {
    external_enabled = true
    target_port      = 8080
    traffic_weight {
      latest_revision = true
      percentage      = 100
    }
    dynamic "ip_security_restriction" {
      for_each = var.allowed_networks
      content {
        name             = "allowed-${ip_security_restriction.key}"
        action           = "Allow"
        ip_address_range = ip_security_restriction.value
      }
    }
  }

  secret {
    name  = "cluster-secret"
    value = local.cluster_secret
  }
  secret {
    name  = "admin-token"
    value = random_password.admin_token.result
  }
  secret {
    name  = "api-keys"
    value = local.api_keys
  }

  template {
    min_replicas                     = var.replicas.min
    max_replicas                     = var.replicas.max
    termination_grace_period_seconds = var.drain_seconds + 10

    # Has one file for each secret.
    volume {
      name         = "secrets"
      storage_type = "Secret"
    }

    container {
      name   = "ringway"
      image  = var.image
      args   = ["node"]
      cpu    = 0.5
      memory = "1Gi"

      volume_mounts {
        name = "secrets"
        path = "/run/ringway"
      }
      env {
        name        = "RINGWAY_SECRET"
        secret_name = "cluster-secret"
      }
      env {
        name        = "RINGWAY_ADMIN_TOKEN"
        secret_name = "admin-token"
      }
      dynamic "env" {
        for_each = merge(local.edition, local.settings, var.settings)
        content {
          name  = env.key
          value = env.value
        }
      }

      readiness_probe {
        transport        = "HTTP"
        port             = 9400
        path             = "/readyz"
        interval_seconds = 2
      }
      liveness_probe {
        transport = "HTTP"
        port      = 9400
        path      = "/livez"
      }
    }
  }
}

output "url" {
  description = "The address for MCP clients"
  value       = "https://${azurerm_container_app.ringway.ingress[0].fqdn}/mcp"
}
