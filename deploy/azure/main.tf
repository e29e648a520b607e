# A new Container Apps environment with an MCP server, and the module `gateway` in front of it.
# See docs/deployment.md#isolated-nodes-on-azure for the commands. This example is validated, and has not been run on Azure.
#
# Ringway gets a public HTTPS address and requires an API key. The MCP server is reachable only inside the environment.
# Terraform's state contains the cluster secret and the admin token, so keep the state private.

terraform {
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.74" }
    azapi   = { source = "Azure/azapi", version = "~> 2.0" }
    random  = { source = "hashicorp/random", version = "~> 3.6" }
  }
}

provider "azurerm" {
  subscription_id = var.subscription_id
  # A new subscription lacks Microsoft.App, and the provider does not register it by default.
  resource_providers_to_register = ["Microsoft.App"]
  features {}
}

provider "azapi" {
  subscription_id = var.subscription_id
}

resource "azurerm_resource_group" "this" {
  name     = var.name
  location = var.location
}

resource "azurerm_log_analytics_workspace" "this" {
  name                = var.name
  location            = var.location
  resource_group_name = azurerm_resource_group.this.name
  retention_in_days   = 30
}

resource "azurerm_container_app_environment" "this" {
  name                       = var.name
  location                   = var.location
  resource_group_name        = azurerm_resource_group.this.name
  logs_destination           = "log-analytics"
  log_analytics_workspace_id = azurerm_log_analytics_workspace.this.id

  workload_profile {
    name                  = "Consumption"
    workload_profile_type = "Consumption"
  }
}

# Both apps pull private images with this identity, so no registry password is needed.
resource "azurerm_user_assigned_identity" "pull" {
  name                = "${var.name}-pull"
  location            = var.location
  resource_group_name = azurerm_resource_group.this.name
}

data "azurerm_container_registry" "this" {
  count               = var.registry == null ? 0 : 1
  name                = var.registry.name
  resource_group_name = var.registry.resource_group
}

resource "azurerm_role_assignment" "pull" {
  count                = var.registry == null ? 0 : 1
  scope                = data.azurerm_container_registry.this[0].id
  role_definition_name = "AcrPull"
  principal_id         = azurerm_user_assigned_identity.pull.principal_id
  principal_type       = "ServicePrincipal"
}

locals {
  registries = [
    for registry in data.azurerm_container_registry.this :
    { server = registry.login_server, identity = azurerm_user_assigned_identity.pull.id }
  ]
}

module "gateway" {
  source = "./gateway"

  name                = var.name
  resource_group_name = azurerm_resource_group.this.name
  environment_id      = azurerm_container_app_environment.this.id
  image               = var.ringway_image
  registries          = local.registries
  upstream            = "https://${local.server_host}${var.server_path}"
  api_keys            = var.api_keys
  allowed_networks    = var.allowed_networks
  drain_seconds       = var.drain_seconds
  settings            = var.settings
}

output "url" {
  value = module.gateway.url
}

# A state that has these resources outside the module keeps its app and its secrets.
moved {
  from = azurerm_container_app.ringway
  to   = module.gateway.azurerm_container_app.ringway
}

moved {
  from = random_bytes.cluster_secret
  to   = module.gateway.random_bytes.cluster_secret
}

moved {
  from = random_password.admin_token
  to   = module.gateway.random_password.admin_token
}
