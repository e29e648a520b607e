variable "name" {
  type        = string
  description = "Name of Ringway's app"
  default     = "ringway"
}

variable "resource_group_name" {
  type        = string
  description = "The existing resource group that gets the app"
}

variable "environment_id" {
  type        = string
  description = "The id of an existing Container Apps environment"
}

variable "workload_profile_name" {
  type        = string
  description = "A workload profile of the environment; null if it has none"
  default     = "Consumption"
}

variable "upstream" {
  type        = string
  description = "The URL of an MCP server that speaks Streamable HTTP. With several replicas, it needs sticky sessions"

  validation {
    condition     = can(regex("^https?://[^/\\s]+", var.upstream))
    error_message = "Give a URL, such as https://my-app.example/mcp."
  }
}

variable "image" {
  type        = string
  description = "The image of Ringway 0.8.0 or later"

  validation {
    condition     = !can(regex("^ringway(-runtimes)?:v?0\\.[0-7]\\.", basename(var.image)))
    error_message = "The image is older than 0.8.0. Upgrade to 0.8.0 first. See docs/azure.md#edition."
  }
}

variable "registries" {
  type        = list(object({ server = string, identity = string }))
  description = "Private registries, each with the id of a user-assigned identity that may pull from it"
  default     = []
}

variable "replicas" {
  type        = object({ min = number, max = number })
  description = "The number of Ringway's replicas"
  default     = { min = 2, max = 5 }

  validation {
    condition     = 1 <= var.replicas.min && var.replicas.min <= var.replicas.max
    error_message = "min must be at least 1, and not above max."
  }
}

variable "settings" {
  type        = map(string)
  description = "More RINGWAY_ variables, which take precedence over the module's"
  default     = {}
  nullable    = false

  validation {
    condition     = lookup(var.settings, "RINGWAY_EDITION", "2027.3") == "2027.3"
    error_message = "That RINGWAY_EDITION was removed. With Ringway 0.8.0, move all nodes to edition 2027.3, then upgrade. See docs/azure.md#edition."
  }
}

variable "api_keys" {
  type        = list(string)
  description = "The callers: one line from `ringway api-key NAME` for each"
  nullable    = false

  validation {
    condition     = length(var.api_keys) > 0 && alltrue([for line in var.api_keys : can(regex("^\\S+ sha256:[0-9a-f]{64}$", line))])
    error_message = "Give at least one line of the form \"NAME sha256:DIGEST\", as `ringway api-key NAME` prints it on stdout."
  }
}

variable "allowed_networks" {
  type        = list(string)
  description = "IPv4 networks that may connect, such as 203.0.113.0/24; if empty, the whole internet may"
  default     = []

  validation {
    condition     = alltrue([for network in var.allowed_networks : can(cidrnetmask(network))])
    error_message = "Write each network as an IPv4 address with a prefix length, such as 203.0.113.7/32."
  }
}

variable "drain_seconds" {
  type        = number
  description = "How long a stopping replica may wait for its calls; its grace period is 10 s longer"
  default     = 30
  nullable    = false

  validation {
    condition     = contains(range(1, 591), var.drain_seconds)
    error_message = "Give a whole number from 1 to 590, because the longest grace period is 600 s."
  }
}
