# An HTTP+SSE client must stay at one node. azurerm can't turn on sticky sessions, and may reset them in an update.
resource "azapi_resource_action" "sticky" {
  type        = "Microsoft.App/containerApps@2024-03-01"
  resource_id = azurerm_container_app.ringway.id
  method      = "PATCH"
  body = {
    location   = azurerm_container_app.ringway.location
    properties = { configuration = { ingress = { stickySessions = { affinity = "sticky" } } } }
  }

  lifecycle {
    replace_triggered_by = [azurerm_container_app.ringway]
  }
}
