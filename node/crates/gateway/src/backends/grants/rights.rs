//! The rule that decides whether a grant has narrowed. What this node does not know withdraws nothing.

use foldhash::HashSet;
use proto::id::{Principal, RouteId};
use ringway_config::ServedRoutes;
use ringway_host::stdio::{Grant, Withdrawal};
use ringway_upstream::account::AccountGrant;
use std::sync::Arc;

/// What this node grants at present, apart from accounts.
#[derive(Clone, Debug, Default)]
pub(in crate::backends) struct Rights {
    pub(in crate::backends) routes: Arc<ServedRoutes>,
    pub(super) removed_callers: Arc<HashSet<(RouteId, Principal)>>,
    pub(super) blocked_callers: Arc<HashSet<Principal>>,
}

impl Rights {
    pub(super) fn is_removed(&self, route: RouteId, caller: Principal) -> bool {
        self.removed_callers.contains(&(route, caller)) || self.blocked_callers.contains(&caller)
    }

    /// Returns the part of `grant` that no longer holds. May block on files if the grant has a confinement.
    pub(super) fn withdrawal(
        &self,
        grant: &Grant,
        has_ended: impl FnOnce(&AccountGrant) -> bool,
    ) -> Option<Withdrawal> {
        if grant.caller.is_some_and(|caller| self.is_removed(grant.route, caller)) {
            return Some(Withdrawal::Caller);
        }

        let route = || self.routes.by_id(grant.route);
        if let Some(held) = &grant.account {
            let has_left_route = route()
                .is_some_and(|route| route.account().is_none_or(|scope| !scope.has_accounts_of(&held.scope)));
            if has_left_route || has_ended(held) {
                return Some(Withdrawal::Account);
            }
        }

        let confinement = grant.confinement.as_ref()?;
        confinement.is_wider_than(route()?.command()?).then_some(Withdrawal::Confinement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{AccountScope, Confinement, Flags, Upstream, load};
    use std::time::SystemTime;

    const ANN: Principal = Principal([1; 16]);
    const LINK: &str = "home_files = ['.ssh']\n";

    /// `server` is that of the route's accounts.
    fn rights(server: Option<&str>, settings: &str) -> Rights {
        let text = format!("[[route]]\npath = '/a'\ncommand = ['sh']\nhome = 'private'\n{settings}");
        let mut routes = load(Some(("node.toml".as_ref(), &text)), Flags::default()).expect("valid").routes;
        let route = Arc::make_mut(&mut routes[0]);
        let mut command = route.command().expect("a command").clone();
        Arc::make_mut(&mut command).account = server.map(|server| {
            Arc::new(AccountScope {
                route: route.id,
                path: route.path.clone(),
                server: server.to_owned(),
                oauth: None,
            })
        });
        route.upstreams = vec![Upstream::Stdio(command)];
        Rights { routes: ServedRoutes::default().updated(&routes).into(), ..Rights::default() }
    }

    fn grant() -> Grant {
        let route = rights(Some("git"), LINK).routes[0].clone();
        let command = route.command().expect("a command").clone();
        Grant {
            route: route.id,
            caller: Some(ANN),
            account: route.account().map(|scope| AccountGrant {
                scope: scope.clone(),
                caller: ANN,
                enrollment: 1,
                cache_pin: Arc::new(()),
            }),
            confinement: Some(Confinement { command, sandbox: None, since: SystemTime::now() }.into()),
        }
    }

    #[test]
    fn reload_withdraws_only_what_it_removes() {
        for (server, settings, expected) in [
            (Some("git"), "home_files = ['.ssh', '.npmrc']\nsleep_after = '1m'", None),
            (Some("git"), "", Some(Withdrawal::Confinement)),
            (Some("wiki"), LINK, Some(Withdrawal::Account)),
            (None, LINK, Some(Withdrawal::Account)),
        ] {
            assert_eq!(rights(server, settings).withdrawal(&grant(), |_| false), expected, "{settings}");
        }
    }

    #[test]
    fn unknown_route_leaves_the_account_to_decide() {
        assert_eq!(Rights::default().withdrawal(&grant(), |_| false), None);
        assert_eq!(Rights::default().withdrawal(&grant(), |_| true), Some(Withdrawal::Account));
    }

    #[test]
    fn removal_concerns_one_caller_on_one_route() {
        for (route, caller, expected) in
            [("/a", ANN, Some(Withdrawal::Caller)), ("/b", ANN, None), ("/a", Principal([2; 16]), None)]
        {
            let removed_callers = HashSet::from_iter([(RouteId::from_path(route), caller)]).into();
            let rights = Rights { removed_callers, ..Rights::default() };
            assert_eq!(rights.withdrawal(&grant(), |_| false), expected);
        }
    }
}
