# Renders the settings of the nodes and the balancer. Needs no provider, so that a test can run the same settings.
# ../variables.tf describes the variables.

variable "name" { type = string }
variable "upstream" { type = string }
variable "drain_seconds" { type = number }
variable "settings" { type = map(string) }

variable "backup" {
  type    = object({ account_name = string, container = string })
  default = null
}

locals {
  nodes = [for letter in ["a", "b", "c"] : "${var.name}-${letter}"]

  shared = {
    RINGWAY_EDITION            = "2027.1"
    RINGWAY_LISTEN             = "0.0.0.0:8080"
    RINGWAY_PEER               = "0.0.0.0:7400"
    RINGWAY_ADMIN              = "0.0.0.0:9400"
    RINGWAY_PEERS_BEHIND_PROXY = "true"
    # Outlasts a short outage of the ingress between the nodes.
    RINGWAY_TAKEOVER_AFTER   = "5s"
    RINGWAY_DRAIN_TIMEOUT    = "${var.drain_seconds}s"
    RINGWAY_UPSTREAM         = var.upstream
    RINGWAY_AUTH             = "{ api_keys = \"/run/ringway/api-keys\" }"
    RINGWAY_SECRET_FILE      = "/run/ringway/cluster-secret"
    RINGWAY_ADMIN_TOKEN_FILE = "/run/ringway/admin-token"
    RINGWAY_LOG_FORMAT       = "json"
    # Azure's reserved networks in an environment with workload profiles.
    RINGWAY_TRUSTED_PROXIES = "100.100.0.0/17,100.100.128.0/19,100.100.160.0/19,100.100.192.0/19"
  }

  backup = var.backup == null ? {} : {
    RINGWAY_BACKUP = format(
      "{ url = %q, key = %q, options = { account_name = %q, access_key = %q } }",
      "az://${var.backup.container}/${var.name}", "$${file:/run/ringway/backup-key}",
      var.backup.account_name, "$${file:/run/ringway/storage-key}",
    )
  }
}

output "apps" {
  value = {
    nodes = { for node in local.nodes : node => merge(local.shared, local.backup, var.settings, {
      RINGWAY_NAME      = node
      RINGWAY_ADVERTISE = "${node}:7400"
      RINGWAY_SEEDS     = join(",", [for other in local.nodes : "${other}:7400" if other != node])
    }) }
    balancer      = templatefile("${path.module}/haproxy.cfg.tftpl", { nodes = local.nodes, drain_seconds = var.drain_seconds })
    grace_seconds = var.drain_seconds + 10
    # Not /readyz: a new revision joins only after the old one has left, and Azure stops the old one only after the new
    # one has passed its probe.
    probe_path = "/livez"
  }
}
