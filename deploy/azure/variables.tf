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
  description = "The Ringway image, such as NAME.azurecr.io/ringway:0.9.0"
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

variable "server_args" {
  type        = list(string)
  description = "The server's arguments; null for those of its image"
  default     = null
}

variable "server_env" {
  type        = map(string)
  description = "The server's environment variables"
  default     = {}
}

variable "server_secrets" {
  type        = map(string)
  description = "More variables, stored as secrets of the app. Restart the app after changing one"
  default     = {}
  sensitive   = true
}

variable "server_replicas" {
  type        = object({ min = number, max = number })
  description = "The number of the server's replicas. A replica that is removed loses its sessions"
  default     = { min = 3, max = 3 }
}

# gateway/variables.tf describes and validates the rest.

variable "api_keys" {
  type = list(string)
}

variable "allowed_networks" {
  type    = list(string)
  default = []
}

variable "drain_seconds" {
  type    = number
  default = 30
}

variable "settings" {
  type    = map(string)
  default = {}
}
