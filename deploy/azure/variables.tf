variable "subscription_id" {
  type        = string
  description = "The subscription that gets the resources; see `az account list`"
}

variable "name" {
  type        = string
  description = "Name of the new resource group and of the resources in it"
  default     = "ringway"
}

variable "location" {
  type    = string
  default = "westeurope"
}

variable "registry" {
  type        = object({ name = string, resource_group = string })
  description = "An Azure Container Registry of this subscription that has the images; null for public images"
  default     = null
}

variable "ringway_image" {
  type        = string
  description = "The Ringway image, such as NAME.azurecr.io/ringway:0.5.0"
}

variable "server_image" {
  type        = string
  description = "The image of an MCP server that speaks Streamable HTTP"
}

variable "server_port" {
  type    = number
  default = 3001
}

variable "server_path" {
  type    = string
  default = "/mcp"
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
    condition     = var.drain_seconds >= 1 && floor(var.drain_seconds) == var.drain_seconds
    error_message = "Give a positive whole number."
  }
}
