locals {
  server_host = azapi_resource.server.output.properties.configuration.ingress.fqdn
  # A secret's name may have only lower-case letters, digits and hyphens.
  secret_names = { for name in nonsensitive(keys(var.server_secrets)) : name => "env-${substr(sha256(name), 0, 16)}" }
}

# Uses azapi, because azurerm can't turn on sticky sessions.
resource "azapi_resource" "server" {
  type      = "Microsoft.App/containerApps@2024-03-01"
  name      = "mcp-server"
  parent_id = azurerm_resource_group.this.id
  location  = var.location

  identity {
    type         = "UserAssigned"
    identity_ids = [azurerm_user_assigned_identity.pull.id]
  }

  body = {
    properties = {
      environmentId       = azurerm_container_app_environment.this.id
      workloadProfileName = "Consumption"
      configuration = {
        activeRevisionsMode = "Single" # required for sticky sessions
        registries          = local.registries
        secrets             = [for name, secret in local.secret_names : { name = secret, value = var.server_secrets[name] }]
        ingress = {
          external       = false
          targetPort     = var.server_port
          stickySessions = { affinity = "sticky" }
        }
      }
      template = {
        containers = [{
          name  = "server"
          image = var.server_image
          args  = var.server_args
          env = concat(
            [for name, value in var.server_env : { name = name, value = value }],
            [for name, secret in local.secret_names : { name = name, secretRef = secret }],
          )
          resources = { cpu = 0.5, memory = "1Gi" }
        }]
        scale = { minReplicas = var.server_replicas.min, maxReplicas = var.server_replicas.max }
      }
    }
  }
  response_export_values = ["properties.configuration.ingress.fqdn"]
  depends_on             = [azurerm_role_assignment.pull]
}
