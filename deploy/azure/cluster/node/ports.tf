# The balancer needs the client port and the admin port too. azurerm knows only one port for each app.
resource "azapi_resource_action" "ports" {
  type        = "Microsoft.App/containerApps@2024-03-01"
  resource_id = azurerm_container_app.node.id
  method      = "PATCH"
  body = {
    location = azurerm_container_app.node.location
    properties = { configuration = { ingress = {
      additionalPortMappings = [for port in [8080, 9400] : { external = false, targetPort = port, exposedPort = port }]
    } } }
  }

  lifecycle {
    replace_triggered_by = [azurerm_container_app.node]
  }
}
