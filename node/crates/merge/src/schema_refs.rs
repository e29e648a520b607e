//! Resolves the `$ref` keywords within one JSON Schema document.

use percent_encoding::percent_decode_str;
use serde_json::Value;
use std::collections::HashMap;
use url::Url;

/// The only external schema that the TypeScript SDK knows.
const META_SCHEMA: &str = "http://json-schema.org/draft-07/schema";
/// Bounds the memory of each identifier and reference, which repeats its base URI.
const URI_LEN_MAX: usize = 1_024;

#[derive(Default)]
pub(crate) struct SchemaRefs<'a> {
    /// The subschemas that have an `$id` or an anchor.
    by_uri: HashMap<Url, &'a Value>,
    /// The absolute `$ref` of each subschema, by the subschema's address.
    references: HashMap<*const Value, Url>,
}

impl<'a> SchemaRefs<'a> {
    pub(crate) fn new(root: &'a Value) -> Self {
        let [base, meta_schema] = ["schema:/", META_SCHEMA].map(|uri| Url::parse(uri).expect("a valid URI"));
        let mut refs = Self::default();
        refs.by_uri.extend([(base.clone(), root), (meta_schema, &Value::Bool(true))]);
        refs.index(root, &base);
        refs
    }

    /// Returns the target of a subschema's `$ref`.
    pub(crate) fn target_of(&self, schema: &Value) -> Option<&'a Value> {
        let uri = self.references.get(&std::ptr::from_ref(schema))?;
        self.by_uri.get(uri).copied().or_else(|| {
            let pointer = percent_decode_str(uri.fragment()?).decode_utf8().ok()?;
            self.by_uri.get(&resolve(uri, "#")?)?.pointer(&pointer)
        })
    }

    fn index(&mut self, value: &'a Value, base: &Url) {
        let id = value["$id"].as_str().and_then(|id| resolve(base, id));
        let base = id.as_ref().unwrap_or(base);
        let anchors =
            ["$anchor", "$dynamicAnchor"].map(|key| resolve(base, &format!("#{}", value[key].as_str()?)));
        for uri in anchors.into_iter().flatten().chain(id.clone()) {
            self.by_uri.entry(uri).or_insert(value);
        }
        if let Some(uri) = value["$ref"].as_str().and_then(|target| resolve(base, target)) {
            self.references.insert(value, uri);
        }

        let fields = value.as_object().into_iter().flat_map(|fields| fields.values());
        for child in fields.chain(value.as_array().into_iter().flatten()) {
            self.index(child, base);
        }
    }
}

/// Makes a URI absolute, and removes a fragment that names the whole document.
fn resolve(base: &Url, reference: &str) -> Option<Url> {
    let mut uri = base.join(reference).ok().filter(|uri| uri.as_str().len() <= URI_LEN_MAX)?;
    if matches!(uri.fragment(), Some("" | "/")) {
        uri.set_fragment(None);
    }
    Some(uri)
}
