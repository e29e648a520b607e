# Ringway on Azure Container Apps: an MCP server with several replicas, and in front of it Ringway with several
# replicas, so that clients that drop cookies stay at their replica of the server.
#
#   terraform init
#   terraform apply -var server_image=REGISTRY/my-mcp-server:1.0 -var ringway_image=REGISTRY/ringway:0.3.0
#
# Replicas of an app can't reach each other there, so the nodes are isolated: each serves any session from its id. For
# the same reason the server has to speak Streamable HTTP.
#
# Checked without Azure: the syntax, and the names of all properties against those of the service's SDK.

terraform {
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.0" }
    azapi   = { source = "Azure/azapi", version = "~> 2.0" } # azurerm can't switch sticky sessions on
    random  = { source = "hashicorp/random", version = "~> 3.0" }
  }
}

provider "azurerm" {
  features {}
}

variable "ringway_image" {
  type        = string
  description = "As deploy/package builds it, in a registry that the apps may read"
}

variable "server_image" {
  type        = string
  description = "An MCP server that speaks Streamable HTTP"
}

variable "server_port" {
  type    = number
  default = 3001
}

variable "server_path" {
  type    = string
  default = "/mcp"
}

variable "location" {
  type    = string
  default = "westeurope"
}

resource "azurerm_resource_group" "ringway" {
  name     = "ringway"
  location = var.location
}

resource "azurerm_container_app_environment" "ringway" {
  name                = "ringway"
  location            = azurerm_resource_group.ringway.location
  resource_group_name = azurerm_resource_group.ringway.name
}

# The same for all nodes. Whoever has it can make session ids.
resource "random_id" "secret" {
  byte_length = 32
}

resource "random_password" "admin_token" {
  length  = 40
  special = false
}

resource "azapi_resource" "server" {
  type      = "Microsoft.App/containerApps@2024-03-01"
  name      = "mcp-server"
  parent_id = azurerm_resource_group.ringway.id
  location  = azurerm_resource_group.ringway.location
  body = {
    properties = {
      environmentId = azurerm_container_app_environment.ringway.id
      configuration = {
        activeRevisionsMode = "Single" # sticky sessions need it
        ingress = {
          external       = false
          targetPort     = var.server_port
          stickySessions = { affinity = "sticky" }
        }
      }
      template = {
        containers = [{
          name      = "server"
          image     = var.server_image
          resources = { cpu = 0.5, memory = "1Gi" }
        }]
        scale = { minReplicas = 3, maxReplicas = 3 }
      }
    }
  }
  response_export_values = ["properties.configuration.ingress.fqdn"]
}

resource "azapi_resource" "ringway" {
  type      = "Microsoft.App/containerApps@2024-03-01"
  name      = "ringway"
  parent_id = azurerm_resource_group.ringway.id
  location  = azurerm_resource_group.ringway.location
  body = {
    properties = {
      environmentId = azurerm_container_app_environment.ringway.id
      configuration = {
        activeRevisionsMode = "Single"
        ingress             = { external = true, targetPort = 8080 }
        secrets = [
          { name = "cluster-secret", value = "rwsec1.${random_id.secret.b64_url}" },
          { name = "admin-token", value = random_password.admin_token.result },
        ]
      }
      template = {
        terminationGracePeriodSeconds = 35
        containers = [{
          name      = "ringway"
          image     = var.ringway_image
          args      = ["node"]
          resources = { cpu = 0.5, memory = "1Gi" }
          env = [
            { name = "RINGWAY_ISOLATED", value = "true" },
            { name = "RINGWAY_SECRET", secretRef = "cluster-secret" },
            { name = "RINGWAY_UPSTREAM", value = "https://${azapi_resource.server.output.properties.configuration.ingress.fqdn}${var.server_path}" },
            # The platform's probes ask here; the token protects the rest.
            { name = "RINGWAY_ADMIN", value = "0.0.0.0:9400" },
            { name = "RINGWAY_ADMIN_TOKEN", secretRef = "admin-token" },
            { name = "RINGWAY_LOG_FORMAT", value = "json" },
          ]
          probes = [
            { type = "Readiness", httpGet = { path = "/readyz", port = 9400 }, periodSeconds = 2 },
            { type = "Liveness", httpGet = { path = "/livez", port = 9400 }, periodSeconds = 10 },
          ]
        }]
        scale = { minReplicas = 2, maxReplicas = 5 }
      }
    }
  }
  response_export_values = ["properties.configuration.ingress.fqdn"]
}

output "url" {
  value = "https://${azapi_resource.ringway.output.properties.configuration.ingress.fqdn}/mcp"
}
