//! The node's settings that the flags of an import write.

use super::ImportError;
use super::existing::insert_below;
use super::toml_text::toml_line;
use toml::de::DeTable;
use toml::{Table, Value};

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

        let edition_end = DeTable::parse(text)?.get_ref().get("edition").map(|edition| edition.span().end);
        // Editors look for `#:schema` on the first line.
        match edition_end.or(text.starts_with("#:").then_some(0)) {
            Some(offset) => insert_below(text, offset, &lines),
            None => text.insert_str(0, &lines),
        }
        Ok(())
    }

    /// Removes the commented-out examples of these settings from a newly imported configuration.
    pub fn without_examples(&self, text: &str) -> String {
        let examples: Vec<_> = self.values().map(|(key, _)| format!("# {key} = ")).collect();
        text.split_inclusive('\n')
            .filter(|line| !examples.iter().any(|start| line.starts_with(start)))
            .collect()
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
