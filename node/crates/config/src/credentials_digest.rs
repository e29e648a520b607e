//! Tells whether two nodes would send a server the same credentials, without revealing them.

use crate::server_settings::{HeaderTemplate, ServerSettings};
use crate::template::{Segment, ValueSource};
use crate::upstream::ChildCommand;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

impl ServerSettings {
    /// Returns a digest of all settings that decide which secrets a server gets. Nodes of different versions compare it.
    ///
    /// A file counts by its path, since a running node also follows a file's changes. A variable counts by its value.
    pub fn credentials_digest(&self) -> [u8; 32] {
        let headers = self.headers.iter().map(|(name, value)| json!([name.as_str(), template_json(value)]));
        let all = json!([
            headers.collect::<Value>(),
            self.headers_command.as_deref().map(command_json),
            self.account.as_ref().map(|scope| &scope.server),
            self.passes_authorization,
            self.identity.as_ref().map(|files| files.cert.to_string_lossy()),
            self.ca.as_ref().map(|file| file.to_string_lossy()),
            self.tls_name,
        ]);
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, all.to_string().as_bytes()).as_ref());
        bytes
    }
}

fn template_json(HeaderTemplate(template): &HeaderTemplate) -> Value {
    let segment_json = |segment: &Segment| match segment {
        Segment::Text(text) => json!(text),
        Segment::Reference(source, default) => json!([source_json(source), default]),
    };
    template.0.iter().map(segment_json).collect()
}

fn command_json(command: &ChildCommand) -> Value {
    let sources: Value = command.sources().iter().map(source_json).collect();
    json!([command.program, command.arguments, command.env, command.cwd, sources])
}

fn source_json(source: &ValueSource) -> Value {
    let value = if let ValueSource::Env(name) = source { std::env::var_os(name) } else { None };
    json!([source.key(), value.as_ref().map(|value| value.to_string_lossy())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::template::Template;
    use hyper::header::AUTHORIZATION;
    use std::collections::BTreeSet;
    use std::path::Path;

    fn with_token(text: &str) -> ServerSettings {
        let template = HeaderTemplate(Template::parse(text, Path::new("/")));
        ServerSettings { headers: vec![(AUTHORIZATION, template)], ..ServerSettings::default() }
    }

    #[test]
    fn only_credentials_change_the_digest() {
        let plain = ServerSettings::default;
        let different = [
            plain(),
            with_token("one"),
            with_token("two"),
            with_token("${file:one}"),
            with_token("${file:two}"),
            ServerSettings { passes_authorization: false, ..plain() },
            ServerSettings { headers_command: Some(ChildCommand::default().into()), ..plain() },
        ];
        let digests = BTreeSet::from_iter(different.iter().map(ServerSettings::credentials_digest));
        assert_eq!(digests.len(), different.len());

        let tuned = ServerSettings { weight: 1, health_check: Some("/healthz".into()), ..plain() };
        assert_eq!(tuned.credentials_digest(), plain().credentials_digest());
    }

    #[test]
    fn variable_counts_by_its_value() {
        let path = std::env::var("PATH").expect("tests have a PATH");
        assert_eq!(source_json(&ValueSource::Env("PATH".into()))[1], path);
    }
}
