//! Collects the queries that this node answers, and the tables that it holds.

use super::clients::ClientService;
use super::components::Components;
use ringway_admin::Admin;
use ringway_cluster::Services;
use std::sync::Arc;

pub(super) fn of_node(components: &Components, clients: &ClientService, admin: &Arc<Admin>) -> Services {
    let mut services = Services::default();
    services.add(&components.cluster);
    services.add(&components.callers);
    services.add(&components.failures);
    components.blocks.offer(&mut services);
    components.host.offer(&mut services);
    components.backends.offer(&mut services);
    components.sessions.offer(&mut services);
    components.web.offer(&mut services);
    components.queries.offer(&mut services);
    components.call_limits.offer(&mut services);

    services.add(&clients.account_changes);
    services.add(&clients.late_lists);
    services.add(&clients.late_refusals);
    services.add(&clients.list_copies);
    admin.offer(&mut services);
    services
}
