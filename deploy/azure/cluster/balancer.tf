# The clients' one address. Azure's own routes choose an app by path, and don't know which node is ready.
resource "azurerm_container_app" "balancer" {
  # HAProxy resolves the nodes' names when it starts.
  depends_on = [module.c]

  name                         = var.name
  revision_mode                = "Single"
  container_app_environment_id = var.environment_id
  resource_group_name          = var.resource_group_name
  workload_profile_name        = var.workload_profile_name

  template {
    min_replicas                     = 2
    max_replicas                     = 2
    termination_grace_period_seconds = local.apps.grace_seconds

    container {
      name   = "haproxy"
      image  = var.balancer_image
      cpu    = 0.25
      memory = "0.5Gi"
      # On SIGTERM, HAProxy would cut its calls. On SIGUSR1, it finishes them.
      command = ["sh", "-c", <<-END
        printenv BALANCER_CONFIG >/tmp/haproxy.cfg
        haproxy -db -f /tmp/haproxy.cfg &
        trap 'kill -USR1 $!; wait' TERM USR1
        wait $!
      END
      ]

      env {
        name  = "BALANCER_CONFIG"
        value = local.apps.balancer
      }
      # Starts a new revision if a node's app was created again, perhaps at another address.
      env {
        name  = "NODE_APPS"
        value = join(",", [module.a.first_revision, module.b.first_revision, module.c.first_revision])
      }
      readiness_probe {
        transport = "TCP"
        port      = 8080
      }
    }
  }

  ingress {
    target_port      = 8080
    external_enabled = true
    dynamic "ip_security_restriction" {
      for_each = var.allowed_networks
      iterator = network
      content {
        name             = "allowed-${network.key}"
        action           = "Allow"
        ip_address_range = network.value
      }
    }
    traffic_weight {
      percentage      = 100
      latest_revision = true
    }
  }

  dynamic "registry" {
    for_each = var.registries
    content {
      server   = registry.value.server
      identity = registry.value.identity
    }
  }

  dynamic "identity" {
    for_each = length(var.registries) > 0 ? [1] : []
    content {
      type         = "UserAssigned"
      identity_ids = var.registries[*].identity
    }
  }
}
