//! Checks the output of `ringway schema` with Python's `jsonschema`.

use std::fs;

use cluster_tests::real::{places, prepared, run_ringway};
use serde_json::json;

use super::{doc_pages, files_below};

/// Prints the list of errors of each TOML text.
const VALIDATOR: &str = "
import json, jsonschema, sys, tomllib
schema, texts = json.load(open(sys.argv[1], 'rb'))
jsonschema.Draft7Validator.check_schema(schema)
validator = jsonschema.Draft7Validator(schema)
print(json.dumps([[error.message for error in validator.iter_errors(tomllib.loads(text))] for text in texts]))
";

const MISTAKES: [&str; 10] = [
    "sedes = []",
    "seeds = [7400]",
    "threads = -1",
    "edition = '2025'",
    "auth.jwt.isuer = 'a'",
    "[route]\npath = '/a'",
    "[[route]]\nstate = 'user'",
    "[[route]]\nenv.PORT = 1",
    "[[route]]\nmerge = ['/a']",
    "[[route]]\ntools = [{ name = 'a', deny = 'yes' }]",
];

async fn validate(texts: &[String]) -> Vec<Vec<String>> {
    let schema = run_ringway(&["schema"]).await.unwrap().assert_code(0).stdout;
    let input = places::scratch("schema").unwrap().join("input.json");
    fs::write(&input, format!("[{schema}, {}]", json!(texts))).unwrap();
    let mut python = tokio::process::Command::new(prepared::python("python").unwrap());
    let output = python.args(["-c", VALIDATOR]).arg(input).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test]
#[ignore = "needs Python"]
async fn schema_accepts_every_example() {
    let pages = doc_pages();
    let mut texts: Vec<_> =
        pages.iter().flat_map(|page| page.blocks("toml")).map(|it| it.code.clone()).collect();
    for folder in ["deploy/examples", "cluster-tests/released"] {
        let mut files = files_below(&places::workspace().join(folder));
        files.retain(|file| file.extension().is_some_and(|it| it == "toml"));
        assert!(!files.is_empty(), "{folder}");
        texts.extend(files.iter().map(|file| fs::read_to_string(file).unwrap()));
    }
    for (text, errors) in texts.iter().zip(validate(&texts).await) {
        assert!(errors.is_empty(), "{text}\n{errors:#?}");
    }
}

#[tokio::test]
#[ignore = "needs Python"]
async fn schema_rejects_mistakes() {
    for (text, errors) in MISTAKES.iter().zip(validate(&MISTAKES.map(str::to_owned)).await) {
        assert_eq!(errors.len(), 1, "{text}\n{errors:#?}");
    }
}
