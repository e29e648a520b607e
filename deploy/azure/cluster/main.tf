# A module that puts a cluster of three Ringway nodes in front of an MCP server, in an existing Container Apps environment.
# See docs/azure.md. The module is validated, and has not been run on Azure.
#
# Terraform's state contains every secret, so keep the state private.

terraform {
  required_version = ">= 1.7"
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.74" }
    random  = { source = "hashicorp/random", version = "~> 3.6" }
  }
}

data "azurerm_container_app_environment" "this" {
  name                = basename(var.environment_id)
  resource_group_name = split("/", var.environment_id)[4]
}

resource "random_bytes" "secret" {
  for_each = toset(["cluster", "admin"])
  length   = 32
}

module "layout" {
  source = "./layout"

  name          = var.name
  image         = var.image
  upstream      = var.upstream
  drain_seconds = var.drain_seconds
  settings      = var.settings
  backup        = local.backup
  cpu           = var.cpu
}

locals {
  apps = module.layout.apps
  # Not read from the balancer, which depends on the nodes.
  origin = "https://${var.name}.${data.azurerm_container_app_environment.this.default_domain}"

  has_backup = nonsensitive(var.backup != null)
  backup = local.has_backup ? {
    account_name = nonsensitive(var.backup.account_name)
    container    = nonsensitive(var.backup.container)
  } : null

  base64url_secret = replace(replace(trimsuffix(random_bytes.secret["cluster"].base64, "="), "+", "-"), "/", "_")
  secrets = merge(
    {
      cluster-secret = "rwsec1.${local.base64url_secret}"
      admin-token    = random_bytes.secret["admin"].hex
      api-keys       = join("\n", var.api_keys)
    },
    local.has_backup ? { backup-key = var.backup.key, storage-key = var.backup.access_key } : {},
  )

  # By the suffix of the app's name.
  revisions = {
    ""   = azurerm_container_app.balancer.latest_revision_name
    "-a" = module.a.revision
    "-b" = module.b.revision
    "-c" = module.c.revision
  }

  cluster = {
    apps                  = local.apps
    cpu                   = var.cpu
    environment_id        = var.environment_id
    image                 = var.image
    origin                = local.origin
    registries            = var.registries
    resource_group_name   = var.resource_group_name
    secrets               = local.secrets
    workload_profile_name = var.workload_profile_name
  }
}

# Terraform would update the instances of a `for_each` together, so each node depends on the previous one instead.
module "a" {
  source  = "./node"
  name    = "${var.name}-a"
  cluster = local.cluster
}

module "b" {
  source     = "./node"
  name       = "${var.name}-b"
  cluster    = local.cluster
  depends_on = [module.a]
}

module "c" {
  source     = "./node"
  name       = "${var.name}-c"
  cluster    = local.cluster
  depends_on = [module.b]
}

# Covers what the nodes' own waits can't: their first revisions, and the balancer's revisions.
resource "terraform_data" "serving" {
  for_each = toset(["", "-a", "-b", "-c"])

  lifecycle {
    replace_triggered_by = [azurerm_container_app.balancer]
  }

  provisioner "local-exec" {
    command     = "sh wait-until-ready ${local.origin}/.ringway/ready/${var.name}${each.key} 3 ${local.revisions[each.key]}"
    working_dir = "${path.module}/node"
  }
}

output "url" {
  description = "The address for MCP clients"
  value       = "https://${azurerm_container_app.balancer.ingress[0].fqdn}/mcp"
}
