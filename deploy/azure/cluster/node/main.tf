# The app of one node. An update of this module ends only when the node's new revision serves.

terraform {
  required_providers {
    azurerm = { source = "hashicorp/azurerm" }
    azapi   = { source = "Azure/azapi", version = "~> 2.0" }
  }
}

variable "name" { type = string }

variable "cluster" {
  description = "The values that all nodes share"
  type = object({
    apps                  = object({ nodes = map(map(string)), grace_seconds = number, probe_path = string, turn_seconds = number })
    cpu                   = number
    environment_id        = string
    image                 = string
    origin                = string
    registries            = list(object({ server = string, identity = string }))
    resource_group_name   = string
    secrets               = map(string)
    workload_profile_name = string
  })
}

resource "azurerm_container_app" "node" {
  name                         = var.name
  resource_group_name          = var.cluster.resource_group_name
  container_app_environment_id = var.cluster.environment_id
  workload_profile_name        = var.cluster.workload_profile_name
  revision_mode                = "Single"

  ingress {
    external_enabled = false
    transport        = "tcp"
    target_port      = 7400
    exposed_port     = 7400
    traffic_weight {
      latest_revision = true
      percentage      = 100
    }
  }

  dynamic "secret" {
    for_each = nonsensitive(keys(var.cluster.secrets))
    content {
      name  = secret.value
      value = var.cluster.secrets[secret.value]
    }
  }

  template {
    min_replicas                     = 1
    max_replicas                     = 1
    termination_grace_period_seconds = var.cluster.apps.grace_seconds

    dynamic "volume" {
      for_each = { secrets = "Secret", state = "EmptyDir" }
      content {
        name         = volume.key
        storage_type = volume.value
      }
    }

    container {
      name   = "ringway"
      image  = var.cluster.image
      args   = ["node"]
      cpu    = var.cluster.cpu
      memory = "${2 * var.cluster.cpu}Gi"

      dynamic "volume_mounts" {
        for_each = { secrets = "/run/ringway", state = "/var/lib/ringway" }
        content {
          name = volume_mounts.key
          path = volume_mounts.value
        }
      }
      dynamic "env" {
        for_each = var.cluster.apps.nodes[var.name]
        content {
          name  = env.key
          value = env.value
        }
      }
      # Azure starts a new revision for a changed variable, but not for a changed secret.
      env {
        name  = "SECRETS_SHA256"
        value = sha256(jsonencode(var.cluster.secrets))
      }

      startup_probe {
        transport               = "HTTP"
        port                    = 9400
        path                    = var.cluster.apps.probe_path
        failure_count_threshold = 240
        interval_seconds        = ceil(var.cluster.apps.turn_seconds / 240)
      }
      readiness_probe {
        transport        = "HTTP"
        port             = 9400
        path             = var.cluster.apps.probe_path
        interval_seconds = 2
      }
      liveness_probe {
        transport = "HTTP"
        port      = 9400
        path      = "/livez"
      }
    }
  }

  dynamic "registry" {
    for_each = var.cluster.registries
    content {
      server   = registry.value.server
      identity = registry.value.identity
    }
  }

  dynamic "identity" {
    for_each = length(var.cluster.registries) > 0 ? [1] : []
    content {
      type         = "UserAssigned"
      identity_ids = var.cluster.registries[*].identity
    }
  }
}

resource "terraform_data" "first_revision" {
  input = azurerm_container_app.node.latest_revision_name

  lifecycle {
    ignore_changes       = [input]
    replace_triggered_by = [azurerm_container_app.node.id]
  }
}

resource "terraform_data" "ready" {
  depends_on = [azapi_resource_action.ports]

  lifecycle {
    replace_triggered_by = [azurerm_container_app.node]
  }

  provisioner "local-exec" {
    # A first revision replaces no node, and the balancer does not know it yet.
    command = (
      azurerm_container_app.node.latest_revision_name == terraform_data.first_revision.output ? "exit 0" :
      "sh wait-until-ready ${var.cluster.origin}/.ringway/ready/${var.name} ${var.cluster.apps.grace_seconds + 20} ${azurerm_container_app.node.latest_revision_name}"
    )
    working_dir = path.module
  }
}

output "revision" {
  value = azurerm_container_app.node.latest_revision_name
}

output "first_revision" {
  value = terraform_data.first_revision.output
}
