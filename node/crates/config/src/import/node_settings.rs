//! The node's settings that the flags of an import write.

use super::ImportError;
use super::existing::insert_below;
use super::toml_text::toml_line;
use toml::{Table, Value};

const INTRODUCTION: &str = "
# Settings of the node belong here, above the routes. All clients of a route use its server's tokens,
# and share the paths that the route names outside its state.
";
const AUTH: &str = r#"# So set `auth` before other people can reach this node. Each caller's commands then run in a sandbox,
# with their own home and state.
# auth = { api_keys = "api-keys" }  # from `ringway api-key NAME >> api-keys`
"#;
const CLUSTER: &str = r#"#
# For a cluster:
# peer = "0.0.0.0:7400"
# seeds = ["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"]
"#;
const SECRET: &str = "# secret_file = \"secret\"  # from `ringway secret`, the same on all hosts\n";

#[derive(Debug, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Settings to write (files are relative to the configuration)")]
pub struct NodeSettings {
    /// Require one of the keys in this file, from `ringway api-key`
    #[arg(long, value_name = "FILE")]
    pub(super) api_keys: Option<String>,
    /// Address for clients, such as 0.0.0.0:8080; needs --api-keys
    #[arg(long, value_name = "ADDR", requires = "api_keys")]
    pub(super) listen: Option<String>,
    /// The cluster's nodes; repeat the flag, or use commas
    #[arg(long = "seed", value_name = "HOST:PORT", value_delimiter = ',', requires = "secret_file")]
    pub(super) seeds: Vec<String>,
    /// File with the cluster secret
    #[arg(long, value_name = "FILE")]
    pub(super) secret_file: Option<String>,
    /// File with the token that the admin address requires
    #[arg(long, value_name = "FILE")]
    pub(super) admin_token_file: Option<String>,
    /// Certificate chain for clients (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub(super) tls_cert: Option<String>,
    /// The certificate's key (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub(super) tls_key: Option<String>,
}

impl NodeSettings {
    /// Adds the settings that a configuration lacks, and describes each in `changes`. Never replaces a value.
    pub fn add_to(&self, text: &mut String, changes: &mut Vec<String>) -> Result<(), ImportError> {
        let existing: Table = text.parse()?;
        let mut lines = String::new();
        for (key, value) in self.values() {
            match existing.get(key) {
                Some(old) if *old == value => {}
                Some(_) => return Err(ImportError::OtherValue(key)),
                None => {
                    lines += &toml_line(key, Some(value));
                    changes.push(format!("set {key}"));
                }
            }
        }
        if lines.is_empty() {
            return Ok(());
        }

        // Editors look for `#:schema` on the first line.
        if text.starts_with("#:") {
            insert_below(text, 0, &lines);
        } else {
            text.insert_str(0, &lines);
        }
        Ok(())
    }

    /// Removes the advice that these settings have followed from a newly imported configuration.
    pub fn without_examples(&self, text: &str) -> String {
        text.replacen(&Self::default().advice(), &self.advice(), 1)
    }

    /// Returns comments on the settings that are missing.
    pub(super) fn advice(&self) -> String {
        let parts = [
            (true, INTRODUCTION),
            (self.api_keys.is_none(), AUTH),
            (self.listen.is_none(), "# listen = \"0.0.0.0:8080\"\n"),
            (self.seeds.is_empty(), CLUSTER),
            (self.secret_file.is_none(), SECRET),
        ];
        parts.into_iter().filter(|(is_shown, _)| *is_shown).map(|(_, text)| text).collect()
    }

    fn values(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let text = |value: &Option<String>| value.as_deref().map(Value::from);
        let table = |entries: &[(&str, &Option<String>)]| {
            let entries = entries.iter().map(|(key, value)| Some(((*key).to_owned(), text(value)?)));
            entries.collect::<Option<Table>>().map(Value::Table)
        };
        let values = [
            ("auth", table(&[("api_keys", &self.api_keys)])),
            ("listen", text(&self.listen)),
            ("seeds", (!self.seeds.is_empty()).then(|| self.seeds.clone().into())),
            ("secret_file", text(&self.secret_file)),
            ("admin_token_file", text(&self.admin_token_file)),
            ("tls", table(&[("cert", &self.tls_cert), ("key", &self.tls_key)])),
        ];
        values.into_iter().filter_map(|(key, value)| Some((key, value?)))
    }
}
