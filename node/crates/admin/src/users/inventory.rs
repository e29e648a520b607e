//! Collects what the cluster has of one user.

use crate::node_queries::GetBelongings;
use crate::{Admin, callers};
use proto::id::{Nonce, Principal};
use proto::wire::{SessionReport, StateContent, StateId};
use ringway_admin_api::{Belonging, User};
use ringway_auth::named::is_principal_of;
use ringway_config::{Auth, redacted};
use ringway_state::listing::Listing;

pub(super) struct Inventory {
    pub(super) caller: Principal,
    pub(super) user: User,
    pub(super) sessions: Vec<SessionReport>,
    /// Includes the saved records of sessions, from which a session could be resumed.
    pub(super) states: Vec<StateId>,
}

impl Inventory {
    pub(super) async fn take(admin: &Admin, caller: Principal) -> Self {
        let mut this = Self {
            caller,
            user: User {
                caller: caller.to_string(),
                blocked: admin.blocks.is_blocked(caller),
                ..User::default()
            },
            sessions: Vec::new(),
            states: Vec::new(),
        };
        let ((answers, silent), page, saved_subject, names) = tokio::join!(
            async { admin.ask_all(GetBelongings(caller)).await.into_parts() },
            admin.queries.query_sessions(Nonce([0; 12]), usize::MAX),
            this.add_states(admin),
            callers::find_names(admin, std::slice::from_ref(&caller)),
        );
        let user = &mut this.user;
        for (_, local) in answers {
            user.servers.extend(local.servers);
            user.homes.extend(local.homes);
            user.keys.extend(local.keys);
        }
        for (owner, session) in
            page.sessions.into_iter().filter(|(_, session)| session.birth.principal == caller)
        {
            user.sessions.push(Belonging {
                id: admin.cluster.seal_keys().short_id(session.nonce),
                node: Some(admin.cluster.name_of(owner)),
                route: admin.backends.route_path(session.birth.route),
                bytes: None,
            });
            this.sessions.push(session);
        }

        let stopped = crate::membership::stopped_nodes(admin);
        let missed = admin.states.missed_nodes();
        user.absent.extend(
            stopped.iter().chain(&missed).chain(&silent).chain(&page.unreachable).map(ToString::to_string),
        );
        if user.absent.is_empty() && crate::status::has_missing_seeds(admin) {
            user.absent.push("the node of a seed that `ringway members` shows".to_owned());
        }
        user.absent.sort();
        user.absent.dedup();

        user.caller_name = admin.callers.names.shown_name(caller).or(user.caller_name.take());
        let subject = names.get(&caller).map(|known| known.name.clone()).or(saved_subject);
        user.admitted_by = subject.and_then(|subject| outside_authority(admin, &subject, caller));
        this
    }

    /// Also returns the name from which the caller's hash derives, if a state has it.
    async fn add_states(&mut self, admin: &Admin) -> Option<String> {
        let (mut listing, mut subject) = (Listing::new(&admin.states), None);
        while let Some(page) = listing.next_page().await {
            let heads = page.iter().filter_map(|(id, survey)| Some((id, survey.newest()?)));
            for (id, head) in
                heads.filter(|(_, head)| head.root.is_some() && head.label.caller == Some(self.caller))
            {
                match head.label.account_route().map(str::to_owned) {
                    None => self.states.push(*id),
                    route => self.user.accounts.push(Belonging {
                        id: id.to_string(),
                        route,
                        ..Belonging::default()
                    }),
                }
                if head.label.content != StateContent::RecordOnly {
                    let route = Some(head.label.route.clone());
                    self.user.states.push(Belonging {
                        id: id.to_string(),
                        node: None,
                        route,
                        bytes: Some(head.len),
                    });
                }
                if head.label.caller_name.is_some() {
                    subject.clone_from(&head.label.caller_name);
                    self.user.caller_name = head.label.readable_caller_name().map(str::to_owned);
                }
            }
        }
        self.user.absent.extend(listing.missing_nodes().iter().map(ToString::to_string));
        subject
    }
}

/// Describes who admits the caller, unless a file of API keys does.
fn outside_authority(admin: &Admin, subject: &str, caller: Principal) -> Option<String> {
    admin.backends.served_routes().iter().find_map(|route| match route.auth.as_deref()? {
        auth @ Auth::Header(name) => {
            is_principal_of(auth, subject, caller).then(|| format!("the proxy that sets {name}"))
        }
        Auth::Jwt(jwt) | Auth::ApiKeys(_, Some(jwt)) => {
            is_principal_of(&Auth::Jwt(jwt.clone()), subject, caller)
                .then(|| format!("the issuer {}", redacted(&jwt.issuer)))
        }
        Auth::ApiKeys(_, None) => None,
    })
}
