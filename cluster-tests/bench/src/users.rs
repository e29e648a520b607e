//! The users of a gateway, each with a session and perhaps a token.

use std::sync::Arc;

use anyhow::{Context as _, bail};

use super::guards::Guards;
use super::load::{self, AnyClient};
use cluster_tests::real::Cluster;

/// A node passes some new sessions to less loaded nodes.
const ATTEMPTS_MAX: usize = 1_000;

#[derive(Debug, Clone)]
pub(super) struct User {
    pub(super) token: Option<String>,
    pub(super) session: String,
}

impl User {
    /// Opens a session at the node `owner` for each of `count` users.
    pub(super) async fn open_all(
        cluster: &Cluster,
        owner: &str,
        guards: Guards<'_>,
        count: usize,
    ) -> anyhow::Result<Vec<User>> {
        let at = cluster.listen(owner);
        let mut client = load::connect(at, guards.tls_client().as_ref()).await?;
        let mut users = Vec::new();
        for index in 0..count {
            let mut user = User { token: guards.token(index).map(str::to_owned), session: String::new() };
            user.session = open_at(owner, &mut client, &user.authorize(&load::initialize(at))).await?;
            users.push(user);
        }
        Ok(users)
    }

    /// Adds the user's token to a request.
    pub(super) fn authorize(&self, request: &Arc<[u8]>) -> Arc<[u8]> {
        let Some(token) = &self.token else { return request.clone() };
        let header = format!("\r\nauthorization: Bearer {token}\r\n\r\n");
        String::from_utf8_lossy(request).replacen("\r\n\r\n", &header, 1).as_bytes().into()
    }
}

async fn open_at(owner: &str, client: &mut AnyClient, initialize: &[u8]) -> anyhow::Result<String> {
    for _ in 0..ATTEMPTS_MAX {
        let response = client.exchange(initialize).await?;
        let session =
            response.header("mcp-session-id").with_context(|| format!("no session: {}", response.head))?;
        if response.header("ringway-node") == Some(owner) {
            return Ok(session.to_owned());
        }
    }
    bail!("{owner} accepts no session")
}
