variable "name" {
  description = "Name of the balancer's app. The nodes' apps are NAME-a, NAME-b and NAME-c"
  type        = string
  default     = "ringway"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,28}[a-z0-9]$", var.name))
    error_message = "Use 2 to 30 lower-case letters, digits and hyphens."
  }
}

variable "resource_group_name" {
  description = "The existing resource group that gets the four apps"
  type        = string
}

variable "environment_id" {
  description = "The id of the Container Apps environment of your MCP server"
  type        = string
}

variable "workload_profile_name" {
  description = "The apps' workload profile; null in an environment without profiles"
  type        = string
  default     = "Consumption"
}

variable "upstream" {
  description = "The URL of the MCP server for the route /mcp. With several replicas, the server needs sticky sessions"
  type        = string
}

variable "image" {
  description = "The image of Ringway 0.8.0 or later"
  type        = string

  validation {
    condition     = !can(regex("^ringway(-runtimes)?:v?0\\.[0-7]\\.", basename(var.image)))
    error_message = "The image is older than 0.8.0. Upgrade to 0.8.0 first. See docs/azure.md#edition."
  }
}

variable "balancer_image" {
  description = "An image with a shell and HAProxy 2.6 or later"
  type        = string
  default     = "docker.io/library/haproxy:2.6"
}

variable "registries" {
  description = "The images' private registries, each with the id of a user-assigned identity that may pull"
  type        = list(object({ server = string, identity = string }))
  default     = []
}

variable "cpu" {
  description = "The cores of each node, in steps of 0.25. A node gets 2 GiB of memory for each core, and a disk of 1 to 8 GiB"
  type        = number
  default     = 0.5
}

variable "api_keys" {
  description = "For each caller, the line that `ringway api-key NAME` prints on stdout"
  type        = list(string)

  validation {
    condition     = can(regex("^(\\S+ sha256:[0-9a-f]{64}\n)+$", "${join("\n", var.api_keys)}\n"))
    error_message = "Give one or more lines of the form \"NAME sha256:DIGEST\"."
  }
}

variable "allowed_networks" {
  description = "The IPv4 networks of the clients and of the machine that runs Terraform; if empty, everyone may connect"
  type        = list(string)
  default     = []
}

variable "settings" {
  description = "More variables for the nodes, such as RINGWAY_ROUTE. They override the module's, except names and seeds"
  type        = map(string)
  default     = {}
  nullable    = false

  validation {
    condition     = lookup(var.settings, "RINGWAY_EDITION", "2027.3") == "2027.3"
    error_message = "That RINGWAY_EDITION was removed. With Ringway 0.8.0, move all nodes to edition 2027.3, then upgrade. See docs/azure.md#edition."
  }
}

variable "drain_seconds" {
  description = "How long a stopping node may wait for its calls. Its grace period is 10 s longer"
  type        = number
  default     = 30

  validation {
    condition     = contains(range(1, 591), var.drain_seconds)
    error_message = "Give a whole number from 1 to 590, because the longest grace period is 600 s."
  }
}

variable "backup" {
  description = "An existing container in Blob Storage, its account's access key, and a backup key from `ringway secret`"
  type        = object({ account_name = string, container = string, access_key = string, key = string })
  default     = null
  sensitive   = true
}
