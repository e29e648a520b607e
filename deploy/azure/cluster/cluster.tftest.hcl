# Run by ../validate, without Azure.
mock_provider "azurerm" {
  mock_resource "azurerm_container_app" {
    defaults = { latest_revision_name = "first" }
  }
}
mock_provider "azapi" {}

variables {
  resource_group_name = "group"
  environment_id      = "/subscriptions/0/resourceGroups/group/providers/Microsoft.App/managedEnvironments/apps"
  upstream            = "https://server.example/mcp"
  image               = "registry.example/ringway"
  api_keys            = ["alice sha256:0000000000000000000000000000000000000000000000000000000000000000"]
}

run "backup_is_optional" {
  command = plan
  assert {
    condition     = !can(local.apps.nodes.ringway-a.RINGWAY_BACKUP)
    error_message = "A node has a backup."
  }
}

run "unknown_image_gets_the_edition" {
  command = plan
  assert {
    condition     = local.apps.nodes.ringway-a.RINGWAY_EDITION == "2027.3"
    error_message = "An image of 0.8.0 would run with unsafe defaults."
  }
}

run "current_image_gets_no_edition" {
  command = plan
  variables {
    image = "registry.example:5000/ringway-runtimes:0.9.0"
  }
  assert {
    condition     = !can(local.apps.nodes.ringway-a.RINGWAY_EDITION)
    error_message = "A node has an edition."
  }
}

run "older_image_and_edition_are_refused" {
  command = plan
  variables {
    image    = "registry.example/ringway:0.7.0"
    settings = { RINGWAY_EDITION = "2027.1" }
  }
  expect_failures = [var.image, var.settings]
}

run "state_limit_fits_the_disk" {
  command = plan
  variables {
    cpu = 0.75
  }
  assert {
    condition     = local.apps.nodes.ringway-a.RINGWAY_MAX_STATE_BYTES == "858993459"
    error_message = "The limit is not a fifth of 4 GiB."
  }
}

run "backup_keys_stay_out_of_variables" {
  variables {
    backup = { account_name = "acme", container = "states", access_key = "hidden", key = "hidden" }
  }
  assert {
    condition     = strcontains(local.apps.nodes.ringway-c.RINGWAY_BACKUP, "az://states/") && !strcontains(jsonencode(local.apps), "hidden")
    error_message = "The backup is missing, or its keys are visible."
  }
}

run "longest_drain_is_accepted_as_an_update" {
  variables {
    drain_seconds = 590
  }
}
