# Renders the settings of the nodes and the balancer. Needs no provider, so that a test can run the same settings.
# ../variables.tf describes the variables.

variable "name" { type = string }
variable "image" { type = string }
variable "upstream" { type = string }
variable "drain_seconds" { type = number }
variable "settings" { type = map(string) }

variable "cpu" {
  type    = number
  default = 0.5
}

variable "backup" {
  type    = object({ account_name = string, container = string })
  default = null
}

locals {
  nodes = [for letter in ["a", "b", "c"] : "${var.name}-${letter}"]

  # Azure's ephemeral storage for a replica of this size.
  disk_gib      = var.cpu <= 0.25 ? 1 : var.cpu <= 0.5 ? 2 : var.cpu <= 1 ? 4 : 8
  grace_seconds = var.drain_seconds + 10

  # Ringway 0.8.0 has unsafe defaults without this edition. Only the name and tag of an image can rule out that version.
  is_after_0_8 = can(regex("^ringway(-runtimes)?:v?(0\\.(9|\\d\\d+)|[1-9]\\d*\\.\\d+)\\.", basename(var.image)))
  edition      = local.is_after_0_8 ? {} : { RINGWAY_EDITION = "2027.3" }

  shared = {
    RINGWAY_LISTEN             = "0.0.0.0:8080"
    RINGWAY_PEER               = "0.0.0.0:7400"
    RINGWAY_ADMIN              = "0.0.0.0:9400"
    RINGWAY_PEERS_BEHIND_PROXY = "true"
    # Azure's maintenance may start new replicas of all apps at once.
    RINGWAY_REPLACE_IN_TURNS = "true"
    # A state takes up to three times its size, plus its working folder and its history.
    RINGWAY_MAX_STATE_BYTES = tostring(floor(local.disk_gib * pow(2, 30) / 5))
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
    nodes = { for node in local.nodes : node => merge(local.edition, local.shared, local.backup, var.settings, {
      RINGWAY_NAME      = node
      RINGWAY_ADVERTISE = "${node}:7400"
      RINGWAY_SEEDS     = join(",", [for other in local.nodes : "${other}:7400" if other != node])
    }) }
    balancer      = templatefile("${path.module}/haproxy.cfg.tftpl", { name = var.name, nodes = local.nodes, drain_seconds = var.drain_seconds })
    grace_seconds = local.grace_seconds
    # Azure keeps the ingress at the old replica until the new one has passed this probe. Not /readyz: a node needs the
    # ingress to become ready.
    probe_path = "/livez?turn=1"
    # The longest wait for a turn: two other nodes each drain, and then get 330 s to become ready.
    turn_seconds = 2 * (local.grace_seconds + 330)
  }
}
